//! Helpers for tests that finish jobs one by one.

use super::*;

impl Bench {
    /// What was sent to a subject.
    pub(crate) fn sent_to(&self, subject: &str) -> Vec<String> {
        let mine = self.world.sent.iter().filter(|(to, ..)| to == subject);
        mine.map(|(.., body)| String::from_utf8_lossy(body).into_owned()).collect()
    }

    pub(crate) fn end(&mut self, job: &Job) {
        job.run();
        self.engine.finish(job, self.now, &mut self.world);
        self.settle();
    }
}

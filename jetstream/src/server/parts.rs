//! Work that needs the engine and is too long for one turn. It is done one bounded part at a time, between the turns
//! of consumers.

use super::{JetStream, Outside};
use crate::time::Timestamp;

/// The most consumers that one part starts, stops or deletes.
pub(super) const CONSUMERS_AT_ONCE: usize = 32;

/// The outcome of one part.
pub(super) enum Progress<T> {
    /// The work is finished.
    Done(T),
    /// Another part follows.
    More,
    /// The next part needs the store of this suspended stream, which a task has.
    AwaitsStore(u64),
}

/// Does the next part of unfinished work.
pub(super) type NextPart =
    Box<dyn FnMut(&mut JetStream, Timestamp, &mut dyn Outside) -> Progress<()> + Send>;

impl JetStream {
    /// Calls `part` now, and then once in each turn until it is done. `then` gets the result.
    pub(super) fn in_parts<T>(
        &mut self,
        mut part: impl FnMut(&mut JetStream, Timestamp, &mut dyn Outside) -> Progress<T>
        + Send
        + 'static,
        then: impl FnOnce(&mut JetStream, T, Timestamp, &mut dyn Outside) + Send + 'static,
        now: Timestamp,
        out: &mut dyn Outside,
    ) {
        let mut then = Some(then);
        let next: NextPart = Box::new(move |engine, now, out| match part(engine, now, out) {
            Progress::Done(result) => {
                if let Some(then) = then.take() {
                    then(engine, result, now, out);
                }
                Progress::Done(())
            }
            Progress::More => Progress::More,
            Progress::AwaitsStore(stream) => Progress::AwaitsStore(stream),
        });
        self.run_part(next, now, out);
    }

    /// Calls `step` in a later turn.
    pub(super) fn in_next_turn(
        &mut self,
        step: impl FnOnce(&mut JetStream, Timestamp, &mut dyn Outside) + Send + 'static,
    ) {
        let (id, mut step) = (self.next_id(), Some(step));
        let next: NextPart = Box::new(move |engine, now, out| {
            step.take().into_iter().for_each(|step| step(engine, now, out));
            Progress::Done(())
        });
        self.unfinished.insert(id, next);
        self.ready.push_back(id);
    }

    /// Does one part, and queues the next one.
    pub(super) fn run_part(&mut self, mut next: NextPart, now: Timestamp, out: &mut dyn Outside) {
        let awaited = match next(self, now, out) {
            Progress::Done(()) => return,
            Progress::More => None,
            Progress::AwaitsStore(stream) => Some(stream),
        };
        let id = self.next_id();
        self.unfinished.insert(id, next);
        match awaited.and_then(|stream| self.streams.get_mut(&stream)) {
            Some(entry) => entry.waiting.push(id),
            None => self.ready.push_back(id),
        }
    }
}

//! Charges a consumer's state to the working memory of its account.

use super::Consumer;
use super::pull_state::PullState;
use jetstream_api::working_memory::WorkingMemory;

impl Consumer {
    /// The working memory of the consumer's account.
    pub fn working_memory(&self) -> &WorkingMemory {
        &self.outbox.context().memory
    }

    /// Brings the charges up to date.
    pub(super) fn update_charges(&mut self) {
        let pulls = self.mode.pull().map_or(0, PullState::bytes);
        let committed = self.committed_store().map_or(0, |it| it.last_state().pending.len());
        let records =
            self.progress.pending().len() + self.recorder.store().last_state().pending.len();
        // An index that a job is still building is charged too. Otherwise, other parts of the
        // account could use up the memory that the index needs.

        let ordered = if self.subjects.is_in_use() { self.progress.pending().len() } else { 0 };
        self.charges.update(pulls, records + committed, ordered, &self.outbox.context().memory);
    }
}

//! Work that needs the engine and is too long for one turn. It is done one bounded part at a time, between the turns
//! of consumers.

use crate::shard::{Host, Shard};
use crate::util::time::Timestamp;

/// The maximum number of consumers that one part starts, stops or deletes.
pub(crate) const MAX_CONSUMERS_PER_TURN: usize = 32;

/// The outcome of one part.
pub(crate) enum Progress<T> {
    /// The work is finished.
    Done(T),
    /// Another part follows.
    More,
    /// The next part needs the store of this suspended stream, which a task has.
    AwaitsStore(u64),
}

/// Does the next step of unfinished work.
pub(crate) type NextStep =
    Box<dyn FnMut(&mut Shard, Timestamp, &mut dyn Host) -> Progress<()> + Send>;

impl Shard {
    /// Calls `part` now, and then once in each turn until it is done. `then` gets the result.
    pub(crate) fn in_steps<T>(
        &mut self,
        mut part: impl FnMut(&mut Shard, Timestamp, &mut dyn Host) -> Progress<T> + Send + 'static,
        then: impl FnOnce(&mut Shard, T, Timestamp, &mut dyn Host) + Send + 'static,
        now: Timestamp,
        out: &mut dyn Host,
    ) {
        let mut then = Some(then);
        let next: NextStep = Box::new(move |engine, now, out| match part(engine, now, out) {
            Progress::Done(result) => {
                if let Some(then) = then.take() {
                    then(engine, result, now, out);
                }
                Progress::Done(())
            }
            Progress::More => Progress::More,
            Progress::AwaitsStore(stream) => Progress::AwaitsStore(stream),
        });
        self.run_step(next, now, out);
    }

    /// Calls `step` in a later turn.
    pub(crate) fn in_next_turn(
        &mut self,
        step: impl FnOnce(&mut Shard, Timestamp, &mut dyn Host) + Send + 'static,
    ) {
        let (id, mut step) = (self.next_id(), Some(step));
        let next: NextStep = Box::new(move |engine, now, out| {
            step.take().into_iter().for_each(|step| step(engine, now, out));
            Progress::Done(())
        });
        self.unfinished.insert(id, next);
        self.ready.push_back(id);
    }

    /// Does one part, and queues the next one.
    pub(crate) fn run_step(&mut self, mut next: NextStep, now: Timestamp, out: &mut dyn Host) {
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

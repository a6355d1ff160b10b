//! Lets the driver load a block of the store before a step needs it, so that the step does not wait
//! for the disk.

use jetstream_store::Access;
use jetstream_store::lease::StoreSlot;

/// The block that the next step of a stream waits for, if any.
///
/// ```text
/// Idle --must_wait--> Requested --take_request--> Running --start_step--> Finished
///  ^                                                                         |
///  +------------------------- must_wait, end_step ---------------------------+
/// ```
#[derive(Debug, Default)]
pub(super) struct Prefetch(Phase);

#[derive(Debug, Default)]
enum Phase {
    #[default]
    Idle,
    /// The next step needs this access, and the driver has not taken the request yet.
    Requested(Box<Access<'static>>),
    /// The driver loads the block.
    Running,
    /// The current step makes one access even if its block is not in memory. The stream thus makes
    /// progress even if the block has been evicted again.
    Finished,
}

impl Prefetch {
    pub(super) fn is_idle(&self) -> bool {
        matches!(self.0, Phase::Idle)
    }

    /// Whether `access` must wait for the next step, because it would load a block. If so, the
    /// access is requested, unless another request is open.
    pub(super) fn must_wait(&mut self, access: Option<Access<'_>>, store: &mut StoreSlot) -> bool {
        let Some(access) = access else { return false };
        match self.0 {
            Phase::Requested(_) | Phase::Running => {}
            Phase::Idle if store.get().free().is_none_or(|it| it.is_cached(&access)) => {
                return false;
            }
            Phase::Idle => self.0 = Phase::Requested(Box::new(access.into_owned())),
            Phase::Finished => {
                self.0 = Phase::Idle;
                return false;
            }
        }
        true
    }

    pub(super) fn take_request(&mut self) -> Option<Access<'static>> {
        match std::mem::replace(&mut self.0, Phase::Running) {
            Phase::Requested(access) => Some(*access),
            other => {
                self.0 = other;
                None
            }
        }
    }

    /// Counts any request as finished, whether or not the driver has taken it.
    pub(super) fn start_step(&mut self) {
        if !self.is_idle() {
            self.allow_one_load();
        }
    }

    pub(super) fn end_step(&mut self) {
        if matches!(self.0, Phase::Finished) {
            self.clear();
        }
    }

    /// Lets the next access load its block itself.
    pub(super) fn allow_one_load(&mut self) {
        self.0 = Phase::Finished;
    }

    pub(super) fn clear(&mut self) {
        self.0 = Phase::Idle;
    }
}

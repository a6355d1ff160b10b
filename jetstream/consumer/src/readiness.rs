//! Whether the driver should call [`Consumer::deliver`](super::Consumer::deliver).

/// Whether a consumer may have something to deliver.
///
/// ```text
///           wake           next message is not durable
/// Idle  ----------> Ready ----------------------------> AwaitsCommit
///       <----------       <----------------------------
///       other stall            next call of `deliver`
/// ```
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Readiness {
    /// Nothing can be delivered until an event wakes the consumer.
    Idle,
    Ready,
    /// The consumer is ready, but its next message is not durable yet.
    AwaitsCommit,
}

impl Readiness {
    /// Records that there may be something to deliver.
    pub(super) fn wake(&mut self) {
        if *self == Readiness::Idle {
            *self = Readiness::Ready;
        }
    }

    pub(super) fn wake_if(&mut self, condition: bool) {
        if condition {
            self.wake();
        }
    }

    /// Records that a call of `deliver` has begun, which checks the next message again.
    pub(super) fn begin_delivery(&mut self) {
        if *self == Readiness::AwaitsCommit {
            *self = Readiness::Ready;
        }
    }
}

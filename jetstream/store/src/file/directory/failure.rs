//! The reason why a store accepts no more writes.
//!
//! Invariant: the writes can be retried only if every failure since the first was transient.

use crate::error::StoreError;

/// The write error that has stopped a store, if any, and whether the writes can be retried.
#[derive(Debug, Default)]
pub(in crate::file) struct Failure {
    error: Option<StoreError>,
    can_retry: bool,
}

impl Failure {
    pub(in crate::file) fn error(&self) -> Option<&StoreError> {
        self.error.as_ref()
    }

    pub(in crate::file) fn is_some(&self) -> bool {
        self.error.is_some()
    }

    pub(in crate::file) fn is_none(&self) -> bool {
        self.error.is_none()
    }

    pub(in crate::file) fn can_retry(&self) -> bool {
        self.can_retry
    }

    /// Records a failed write. Returns whether this is the first failure.
    pub(in crate::file) fn record(&mut self, error: &StoreError, can_retry: bool) -> bool {
        let is_first = self.is_none();
        self.can_retry = can_retry && (is_first || self.can_retry);
        self.error.get_or_insert_with(|| error.clone());
        is_first
    }

    /// Replaces the reported error with the error of a retry.
    pub(in crate::file) fn replace_error(&mut self, error: StoreError) {
        self.error = Some(error);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn permanent_failure_ends_all_retries_and_the_first_error_is_kept() {
        let (mut failure, full) = (Failure::default(), StoreError::NoSpace("full".to_owned()));
        assert!(failure.record(&full, true) && failure.can_retry());
        assert!(!failure.record(&StoreError::CorruptState, false));
        assert!(!failure.record(&full, true) && !failure.can_retry());
        assert_eq!(failure.error(), Some(&full));
    }
}

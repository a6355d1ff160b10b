//! The queue of effects that a file store has for its owner.

use std::collections::VecDeque;
use std::ops::{Deref, DerefMut};

use crate::StoreEffect;

/// The effects that the store's owner has not polled yet, oldest first.
#[derive(Debug, Default)]
pub(in crate::file) struct Effects(VecDeque<StoreEffect>);

impl Effects {
    /// Asks the owner to log a warning.
    pub(in crate::file) fn warn(&mut self, text: String) {
        self.push_back(StoreEffect::Warn { text });
    }

    /// Reports messages that were removed together, if there were any.
    pub(in crate::file) fn report_many(&mut self, messages: u64, bytes: u64) {
        if messages > 0 {
            self.push_back(StoreEffect::RemovedMany { messages, bytes });
        }
    }
}

impl Deref for Effects {
    type Target = VecDeque<StoreEffect>;

    #[inline]
    fn deref(&self) -> &Self::Target {
        &self.0
    }
}

impl DerefMut for Effects {
    #[inline]
    fn deref_mut(&mut self) -> &mut Self::Target {
        &mut self.0
    }
}

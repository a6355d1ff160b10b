//! Limits by count and size, and changes of the configuration that sets them.

use super::MemoryStore;
use crate::error::{StoreError, StoreResult};
use crate::limits::{limit, removing_subject_limit};
use jetstream_api::config::{DiscardPolicy, StorageType, StreamConfig};
use jetstream_util::time::Now;

impl MemoryStore {
    pub(super) fn max_per_subject(&self) -> Option<u64> {
        removing_subject_limit(&self.config)
    }

    /// Removes the oldest messages of a subject above its limit.
    pub(super) fn enforce_subject_limit(&mut self, subject: &[u8]) {
        let Some(limit) = self.max_per_subject() else { return };
        while let Some(state) = self.subjects.find(subject).filter(|state| state.messages > limit) {
            let first = state.first;
            self.remove_one(first);
        }
    }

    /// Removes the oldest messages above the stream's limits.
    pub(super) fn enforce_stream_limits(&mut self) {
        if self.config.discard != DiscardPolicy::Old {
            return;
        }
        let max_messages = limit(self.config.max_msgs).unwrap_or(u64::MAX);
        let max_bytes = limit(self.config.max_bytes).unwrap_or(u64::MAX);
        while self.slots.len() > max_messages || self.bytes > max_bytes {
            if !self.remove_one(self.first) {
                break;
            }
        }
    }

    /// Implements [`Store::update_config`](crate::Store::update_config).
    pub(super) fn apply_config(&mut self, config: StreamConfig, now: Now) -> StoreResult<()> {
        self.check_open()?;
        if config.storage != StorageType::Memory {
            return Err(StoreError::MemoryStorageRequired);
        }

        let limit_before = self.max_per_subject();
        if config.max_age != self.config.max_age {
            self.age.forget();
        }
        self.sources.update(&self.config, &config);
        self.config = config;
        self.config.max_msgs_per_subject = self.config.max_msgs_per_subject.max(-1);
        self.update_tracking(now);

        self.enforce_stream_limits();
        if let Some(limit) = self.max_per_subject()
            && limit_before.is_none_or(|before| limit < before)
        {
            let mut over: Vec<Box<[u8]>> = Vec::new();
            self.subjects.iter_ordered(|subject, state| {
                if state.messages > limit {
                    over.push(subject.into());
                }
                true
            });
            for subject in &over {
                self.enforce_subject_limit(subject);
            }
        }

        if self.config.max_age > 0 || self.config.allow_msg_ttl {
            self.expire(now);
        }
        self.fire_schedules(now);
        Ok(())
    }
}

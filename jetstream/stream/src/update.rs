//! Changing the configuration of a stream that exists.

use super::Stream;
use super::advisory::Action;
use super::republish::Republish;
use super::transform::InputTransform;
use jetstream_api::config::StreamConfig;
use jetstream_store::limits::Limits;
use jetstream_util::time::Now;

impl Stream {
    /// Applies a configuration that [`check_update`](jetstream_api::stream::config::check_update)
    /// has returned, and publishes the advisory. The store must already have the configuration. The
    /// driver must update the subscriptions, the account's reservation and the consumers. If
    /// retention changes to interest, it must also remove the messages that no consumer needs.
    pub fn adopt_config(&mut self, config: StreamConfig, now: Now) {
        self.guarantees = self.context.guarantees.of_stream(&config);
        self.choose_expiry();
        let old = std::mem::replace(&mut self.config, config);
        self.incidents.updated(&old, &self.config);
        if Limits::of(&old) != Limits::of(&self.config) || old.max_age != self.config.max_age {
            self.replication.record_limits_change();
        }

        self.transform = InputTransform::of(&self.config);
        self.republish = Republish::of(&self.config);
        if self.config.duplicate_window != old.duplicate_window {
            self.ids.recent_mut().set_window(self.config.duplicate_window, now.wall);
        }
        if !self.config.allow_atomic {
            self.atomic.clear();
        }
        if !self.config.allow_batched {
            self.fast.clear();
        }

        if old.mirror.is_some() && self.config.mirror.is_none() {
            self.inherit_messages();
        }
        if self.leads() {
            if old.mirror.is_some() {
                self.epochs.renew(&self.config, &self.random, self.last_sequence, now.wall);
            }
            self.update_sourcing(&old, now);
            self.advise(Action::Modify, now.wall);
        }
        self.settle(now);
    }
}

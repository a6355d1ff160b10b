//! The problem reports of a stream: the problems that its current state shows, and its recent
//! [incidents](super::incidents).

use super::Stream;
use super::incidents::{SavedLoss, failed_write, no_room};
use jetstream_api::config::RetentionPolicy;
use jetstream_api::problem::{Finding, Kind};
use jetstream_util::time::Now;
use std::time::Duration;

/// Timestamps that are more than this ahead of the leader's clock are reported as a problem.
const MAX_AHEAD: Duration = Duration::from_secs(10);

impl Stream {
    /// Records a loss of messages or a difference between replicas, which [`Stream::findings`] then
    /// reports for some days.
    pub fn record_damage(&mut self, kind: Kind, cause: String) {
        self.incidents.damaged(kind, cause);
    }

    /// Encodes a loss that has just happened, for [`Stream::recall_loss`].
    pub fn encode_loss(&self, cause: &str, now: Now) -> Vec<u8> {
        serde_json::json!(SavedLoss::new(cause, &self.config, now.wall)).to_string().into_bytes()
    }

    /// Reports a loss from before a restart until its reporting period ends, unless the loss has
    /// been accepted since.
    ///
    /// # Errors
    /// `saved` is corrupt.
    pub fn recall_loss(&mut self, kind: Kind, saved: &[u8], now: Now) -> std::io::Result<()> {
        self.incidents.recall(kind, serde_json::from_slice(saved)?, &self.config, now.wall);
        Ok(())
    }

    /// Records that a limit or a time to live has removed messages. In a work queue, those messages
    /// are lost jobs.
    pub fn record_discarded(&mut self, messages: u64) {
        if messages > 0 && self.config.retention == RetentionPolicy::WorkQueue && self.leads() {
            self.incidents.jobs_discarded(messages);
        }
    }

    /// Records unreadable messages as lost, unless other replicas may have them.
    pub(super) fn record_unreadable(&mut self, messages: u64, first: u64, last: u64) {
        // Check `num_replicas` too, because a replica's store is opened before the stream joins its
        // RAFT group, when `is_replicated` is still false.
        if !self.is_replicated() && self.config.num_replicas <= 1 {
            self.incidents.unreadable(messages, first, last);
        }
    }

    /// Returns the problems of the stream on this server, without using the store.
    pub fn findings(&mut self, now: Now) -> Vec<Finding> {
        let mut findings = Vec::from_iter(self.disk_finding());
        let cannot_write = !findings.is_empty();
        findings.extend(self.incidents.report(self.last_sequence, now.steady));
        // Skip mirrors, because they keep the timestamps of their origin.
        if self.config.mirror.is_none()
            && let Some(floor) = self.replication.leader().map(|leader| leader.timestamp_floor())
            && floor.saturating_since(now.wall) > MAX_AHEAD
        {
            let cause = format!("New messages get the time {floor}, which delays their expiry.");
            findings.push(Finding::new(Kind::TimestampsAhead, cause));
        }
        // A stream that refuses messages drops the links to its origins itself, so the origins are
        // not at fault.
        if !cannot_write && !self.incidents.has_refusal() {
            findings.extend(self.sourcing.findings());
        }

        let names = [self.account(), self.config.name.as_str(), ""];
        findings.into_iter().map(|finding| finding.of(names)).collect()
    }

    fn disk_finding(&self) -> Option<Finding> {
        // Followers with a full disk report too. Otherwise a change of leader would end the problem
        // and begin a new one.
        let reports = self.leads() || self.context.resources.is_disk_full();
        match self.trouble() {
            Some(error) => Some(failed_write(error)),
            None => (reports && self.storage_limits().check_disk_space().is_err()).then(no_room),
        }
    }
}

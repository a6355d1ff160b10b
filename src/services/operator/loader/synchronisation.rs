//! Fetches the claims that were pushed while this server was down or cut off.
//!
//! A full resolver compares its directory with the directory of one other server. A cache resolver
//! looks up each of its accounts.
//!
//! Invariant: claims that arrive this way never replace newer claims.

use super::{AccountLoader, Resolver, unix_now};
use nats_base::jwt::decode_generic;
use nats_core::internal::ReceivedMessage;
use std::collections::BTreeSet;
use std::time::{Duration, Instant};

/// The subject on which one of the nearest servers with a full directory replies.
pub(super) const PACK_SUBJECT: &str = "$SYS.REQ.CLAIMS.PACK";

/// The pauses before the rounds that follow a new link. One round is not enough: the peer's
/// interest may arrive late, and the replying server may have been offline too.
const PAUSES_AFTER_LINK: [Duration; 4] = [
    Duration::from_millis(100),
    Duration::from_millis(500),
    Duration::from_secs(2),
    Duration::from_secs(8),
];
/// No round starts within this time after claims have arrived. Otherwise all claims would be sent
/// again.
const PAUSE_AFTER_REPLY: Duration = Duration::from_secs(1);

/// An extension of this server: the subject on which a server of the given cluster replies. A
/// request on [`PACK_SUBJECT`] stays in its own cluster, and that whole cluster may have missed a
/// push.
pub(super) fn pack_subject_of(cluster: &str) -> String {
    format!("{PACK_SUBJECT}.{cluster}")
}

/// When the next round of synchronisation is due.
#[derive(Default)]
pub(super) struct Schedule {
    next: Option<Instant>,
    /// The remaining pauses of [`PAUSES_AFTER_LINK`].
    pauses: std::slice::Iter<'static, Duration>,
    not_before: Option<Instant>,
    /// Counts the rounds, so that other clusters are asked in turn.
    rounds: usize,
}

impl Schedule {
    pub(super) fn deadline(&self) -> Option<Instant> {
        self.next.map(|next| self.not_before.map_or(next, |at| at.max(next)))
    }

    /// Schedules the next round. `interval` is the directory's synchronisation interval, if it has
    /// one.
    pub(super) fn advance(&mut self, now: Instant, interval: Option<Duration>) {
        let pause = self.pauses.next().copied().into_iter().chain(interval).min();
        self.next = pause.map(|pause| now + pause);
    }

    /// Schedules the rounds that follow a new link. A round that is due earlier keeps its time.
    pub(super) fn hurry(&mut self, now: Instant) {
        self.pauses = PAUSES_AFTER_LINK.iter();
        let first = self.pauses.next().map(|pause| now + *pause);
        self.next = first.into_iter().chain(self.next).min();
    }

    pub(super) fn record_reply(&mut self, now: Instant) {
        self.not_before = Some(now + PAUSE_AFTER_REPLY);
    }
}

impl AccountLoader {
    /// Sends the requests of one round.
    pub(super) fn synchronise(&mut self, now: Instant) {
        let interval = self.resolver.directory().and_then(|directory| directory.interval);
        self.sync.advance(now, interval);
        match &self.resolver {
            Resolver::Memory(_) | Resolver::Url(_) => {}
            Resolver::Full(directory) => {
                let hash = directory.hash();
                self.request_packs(&hash);
            }
            Resolver::Cache(directory) => {
                let cached = directory.accounts(unix_now());
                self.request_cached(cached);
            }
        }
    }

    /// Requests the claims of a nearby server and of a server behind a gateway. A server whose
    /// claims have the given hash sends no claims.
    fn request_packs(&mut self, hash: &[u8]) {
        let reply = self.sync_inbox.clone();
        self.request(PACK_SUBJECT.as_bytes(), reply.as_bytes(), hash);

        let clusters = self.server.core().links.nearest_clusters();
        self.sync.rounds += 1;
        if let Some(cluster) = clusters.get(self.sync.rounds % clusters.len().max(1)) {
            self.request(pack_subject_of(cluster).as_bytes(), reply.as_bytes(), hash);
        }
    }

    /// Looks up the cached accounts, and the accounts that are still loaded although the cache has
    /// evicted them.
    fn request_cached(&mut self, cached: Vec<String>) {
        let loaded = self.server.core().accounts().into_iter().filter(|it| it.trust().is_some());
        let names: BTreeSet<String> = loaded.map(|it| it.name.clone()).chain(cached).collect();
        let reply = self.sync_inbox.clone();
        for name in names {
            let subject = format!("$SYS.REQ.ACCOUNT.{name}.CLAIMS.LOOKUP");
            self.request(subject.as_bytes(), reply.as_bytes(), b"");
        }
    }

    /// Handles a reply to [`AccountLoader::request_cached`]. A server without the claims sends an
    /// empty reply.
    pub(super) fn refresh_response(&mut self, message: &ReceivedMessage<'_>) {
        let token = String::from_utf8_lossy(message.body);
        let Ok(new) = decode_generic(&token) else { return };
        self.sync.record_reply(Instant::now());

        // Accept only claims that are newer than those of the loaded account. The directory cannot
        // make this check if it has evicted the account's claims.
        let name = &new.base.subject;
        let trust = self.server.core().account(name).and_then(|account| account.trust());
        if trust.is_none_or(|old| old.issued_at < new.base.issued_at) {
            self.merge(&format!("{name}|{token}"));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_new_link_triggers_a_few_early_sync_rounds() {
        let start = Instant::now();
        for interval in [Some(Duration::from_secs(60)), None] {
            let mut schedule = Schedule::default();
            schedule.advance(start, interval);
            schedule.hurry(start);
            for pause in PAUSES_AFTER_LINK {
                assert_eq!(schedule.deadline(), Some(start + pause));
                schedule.advance(start, interval);
            }
            assert_eq!(schedule.deadline(), interval.map(|interval| start + interval));
        }
    }

    #[test]
    fn a_sync_round_is_postponed_by_replies_but_not_by_further_new_links() {
        let (mut schedule, start) = (Schedule::default(), Instant::now());
        schedule.hurry(start);
        schedule.hurry(start + Duration::from_millis(50));
        assert_eq!(schedule.deadline(), Some(start + PAUSES_AFTER_LINK[0]));
        schedule.record_reply(start);
        schedule.hurry(start);
        assert_eq!(schedule.deadline(), Some(start + PAUSE_AFTER_REPLY));
    }
}

//! Each account's share of a congested route or gateway, for the deliveries of its consumers.
//!
//! A link is a single queue for many accounts and their RAFT groups, and a consumer can fill that
//! queue although no client is sending. A low limit on the queue itself would let publishers starve
//! all consumers. Instead, each account may add [`SHARE_BYTES`] while the link writes the bytes
//! that were already queued.

use std::collections::BTreeMap;

/// A link with more than this many bytes queued is congested. An account may then add the same
/// amount.
pub(super) const SHARE_BYTES: usize = 2 << 20;
/// Closed links are not reported to this module, so shares are discarded when there are this many.
const MAX_SHARES: usize = 1024;

/// The state of a link's output, in bytes.
#[derive(Clone, Copy, Debug)]
pub(super) struct OutputLevel {
    pub pending: usize,
    /// The bytes written since the link was opened; wraps around.
    pub written: usize,
}

#[derive(Debug)]
struct OutputShare {
    began: OutputLevel,
    used_bytes: usize,
}

/// The shares of one thread's deliveries, by account id and link id.
#[derive(Debug, Default)]
pub(super) struct LinkShares(BTreeMap<(u32, u64), OutputShare>);

impl LinkShares {
    /// Whether the account's consumers must wait for a congested link.
    pub(super) fn is_used_up(&mut self, account: u32, link: u64, now: OutputLevel) -> bool {
        if let Some(share) = self.0.get(&(account, link))
            && now.written.wrapping_sub(share.began.written) < share.began.pending
        {
            return share.used_bytes >= SHARE_BYTES;
        }

        if self.0.len() >= MAX_SHARES {
            self.0.clear();
        }
        self.0.insert((account, link), OutputShare { began: now, used_bytes: 0 });
        false
    }

    /// Forgets the account's share of a link that is not congested.
    pub(super) fn release(&mut self, account: u32, link: u64) {
        self.0.remove(&(account, link));
    }

    /// Counts a message against the account's shares of all links, whichever link it takes. This
    /// overcounting cannot leave a link idle, because a congested link has enough to write.
    #[inline]
    pub(super) fn charge(&mut self, account: u32, bytes: usize) {
        if self.0.is_empty() {
            return;
        }
        for (_, share) in self.0.range_mut((account, 0)..=(account, u64::MAX)) {
            share.used_bytes = share.used_bytes.saturating_add(bytes);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_account_that_has_used_up_its_share_of_a_link_waits_without_blocking_other_accounts() {
        let pending = 10 * SHARE_BYTES;
        let after = |bytes| OutputLevel { pending, written: usize::MAX.wrapping_add(bytes) };
        let mut shares = LinkShares::default();
        assert!(!shares.is_used_up(1, 7, after(0)));
        assert!(!shares.is_used_up(2, 7, after(0)));

        shares.charge(1, SHARE_BYTES);
        assert!(shares.is_used_up(1, 7, after(pending - 1)));
        assert!(!shares.is_used_up(2, 7, after(pending - 1)));
        assert!(!shares.is_used_up(1, 7, after(pending)), "publishers keep the queue long");
    }
}

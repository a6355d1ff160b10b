//! The optimistic mode of an outbound gateway connection.
//!
//! A server before 2.9 does not announce `gateway_iom`. It expects every message of an account
//! until it refuses the account (`A-`) or the subject (`RS-`), or switches the account to
//! interest-only mode.

use super::replies::PREFIX;
use std::collections::{HashMap, HashSet};
use sublist::subject::match_literal;

/// The maximum number of refused subjects that are remembered for one account. Peers switch an
/// account to interest-only mode after 1,000.
const MAX_SUBJECTS: usize = 16 * 1024;

#[derive(Debug)]
enum Mode {
    /// The peer has refused the whole account.
    Refused,
    /// The peer has refused these subjects.
    Optimistic(HashSet<Box<[u8]>>),
    /// The peer sends its full interest, or is about to.
    InterestOnly,
}

/// The accounts and subjects that the peer has refused. An account without an entry is in
/// optimistic mode.
#[derive(Debug, Default)]
pub struct Refusals(HashMap<Box<[u8]>, Mode>);

impl Refusals {
    /// Returns whether a message is sent for the plain subscriptions that the peer may have.
    #[must_use]
    pub fn sends(&self, account: &[u8], subject: &[u8]) -> bool {
        subject.starts_with(PREFIX)
            || match self.0.get(account) {
                None | Some(Mode::InterestOnly) => true,
                Some(Mode::Refused) => false,
                Some(Mode::Optimistic(refused)) => !refused.contains(subject),
            }
    }

    /// Returns the number of the account's refused subjects, or `None` in interest-only mode.
    #[must_use]
    pub fn refused_subjects(&self, account: &[u8]) -> Option<usize> {
        match self.0.get(account) {
            Some(Mode::InterestOnly) => None,
            Some(Mode::Optimistic(refused)) => Some(refused.len()),
            None | Some(Mode::Refused) => Some(0),
        }
    }

    /// Handles `A+`, or `A-` if `refused`. The caller must treat `A-` as `A+` if the peer has queue
    /// groups in the account, because the peer sends no `A+` after announcing a queue group.
    pub fn set_account(&mut self, account: &[u8], refused: bool) {
        if self.refused_subjects(account).is_some() {
            let mode = if refused { Mode::Refused } else { Mode::Optimistic(HashSet::new()) };
            self.0.insert(account.into(), mode);
        }
    }

    /// Records that the peer announced a queue group, so the account is in use there.
    pub fn record_queue_group(&mut self, account: &[u8]) {
        if matches!(self.0.get(account), Some(Mode::Refused)) {
            self.0.remove(account);
        }
    }

    /// Handles a plain `RS+`, or an `RS-` if `refused`. Returns `false` in interest-only mode,
    /// where these commands announce and withdraw subscriptions.
    pub fn set_subject(&mut self, account: &[u8], subject: &[u8], refused: bool) -> bool {
        let optimistic = || Mode::Optimistic(HashSet::new());
        match self.0.entry(account.into()).or_insert_with(optimistic) {
            Mode::InterestOnly => return false,
            Mode::Optimistic(all) if !refused => all.retain(|one| !match_literal(one, subject)),
            Mode::Optimistic(all) if all.len() < MAX_SUBJECTS => {
                all.insert(subject.into());
            }
            Mode::Optimistic(_) | Mode::Refused => {}
        }
        true
    }

    /// Switches the account to interest-only mode.
    pub fn switch(&mut self, account: &[u8]) {
        self.0.insert(account.into(), Mode::InterestOnly);
    }
}

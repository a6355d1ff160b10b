//! Withdraws the pull requests whose way back through a service import has ended.
//!
//! An import replaces the reply subject with one that a wildcard subscription of this server
//! matches. A consumer on another server therefore always sees interest, and would deliver messages
//! that reach nobody. So the [response](super::responses) of a pull request holds an
//! [`ImportedPull`], which tells the consumer when the response is dropped, for whatever reason.

use super::Account;
use jetstream_api::consumer::pull_request::PullRequest;
use jetstream_api::consumer::subjects::pull_subject;
use std::sync::atomic::{AtomicI64, Ordering};
use std::sync::{Arc, OnceLock, Weak};

/// A message that makes a consumer drop a pull request.
pub struct Withdrawal {
    /// The consumer's account.
    pub account: Arc<Account>,
    /// The subject of the consumer's pull requests.
    pub subject: Box<[u8]>,
    /// The header block, which names the request.
    pub header: Vec<u8>,
}

/// A pull request that has crossed into an account. Dropping the value withdraws the request, unless
/// the request has ended.
pub(crate) struct ImportedPull {
    account: Weak<Account>,
    subject: Box<[u8]>,
    /// The reply subject that the consumer sees, once the request has one.
    reply: OnceLock<Box<[u8]>>,
    /// The number of messages that the request still wants.
    wanted: AtomicI64,
}

impl ImportedPull {
    /// Returns the record of a request that enters `account`, if it is a pull request.
    pub(crate) fn of(account: &Arc<Account>, subject: &[u8], body: &[u8]) -> Option<ImportedPull> {
        let (subject, request) = pull_subject(subject, body)?;
        let batch = PullRequest::parse(request).ok()?.batch.max(1);
        Some(ImportedPull {
            account: Arc::downgrade(account),
            subject: subject.into(),
            reply: OnceLock::new(),
            wanted: AtomicI64::new(batch),
        })
    }

    pub(super) fn set_reply(&self, reply: &[u8]) {
        self.reply.get_or_init(|| reply.into());
    }

    /// The bytes whose number the requester controls.
    pub(super) fn bytes(&self) -> usize {
        self.subject.len()
    }

    /// Counts a message that the consumer has delivered.
    pub(crate) fn delivered(&self) {
        self.wanted.fetch_sub(1, Ordering::Relaxed);
    }

    /// Records that no consumer holds the request.
    pub(crate) fn end(&self) {
        self.wanted.store(0, Ordering::Relaxed);
    }
}

impl Drop for ImportedPull {
    fn drop(&mut self) {
        if *self.wanted.get_mut() > 0
            && let Some((account, reply)) = self.account.upgrade().zip(self.reply.take())
        {
            let header = jetstream_api::consumer::pull_tag::withdrawal(&reply);
            let subject = std::mem::take(&mut self.subject);
            account.expiry.clone().queue_withdrawal(Withdrawal { account, subject, header });
        }
    }
}

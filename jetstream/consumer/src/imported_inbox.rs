//! The inbox of a client that pulls through a service import.
//!
//! The import replaces the reply subject with a subject that a wildcard subscription of the
//! client's server matches. On any other server, that subject always has interest, so only the
//! original inbox shows that the client has left. A Go server says nothing else; our servers also
//! [withdraw](jetstream_api::consumer::pull_tag::withdrawal) the request.
//!
//! Invariant: an inbox counts as closed only after it has been seen open. The interest in the inbox
//! can arrive after the request, because the interest may travel on another connection. Also, the
//! interest of an account behind a leafnode never arrives.

use super::ReplyInterest;
use jetstream_api::headers;
use jetstream_util::time::Instant;
use serde::Deserialize;
use std::time::Duration;

/// The prefix of the reply subjects that imports make. Clients may not use it.
pub(super) const IMPORT_REPLY_PREFIX: &[u8] = b"_R_.";
/// The prefix of client libraries' inboxes. The rest is random.
const INBOX_PREFIX: &str = "_INBOX";
/// The maximum length of an inbox. The inboxes of client libraries are shorter.
const MAX_INBOX_BYTES: usize = 256;
/// If an inbox has no interest when its request arrives, the interest is looked up again after this
/// delay.
const RECHECK_AFTER: Duration = Duration::from_millis(100);

/// An inbox from the `Nats-Request-Info` header, and whether the inbox has been seen with interest.
#[derive(Clone, PartialEq, Eq, Debug, Deserialize)]
pub(super) struct ImportedInbox {
    #[serde(rename = "acc")]
    account: String,
    #[serde(rename = "reply")]
    subject: String,
    #[serde(skip)]
    seen: InboxState,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
enum InboxState {
    #[default]
    NotYet,
    NotAtRecheck,
    Open,
}

impl ImportedInbox {
    /// Returns the inbox of a request that has come through an import.
    ///
    /// A leafnode could forge the header to watch the subscriptions of another account. The header
    /// may therefore name only an importing account, and a subject that cannot be guessed.
    pub(super) fn of(
        reply: &[u8],
        header: &[u8],
        interest: &dyn ReplyInterest,
    ) -> Option<Box<ImportedInbox>> {
        if !reply.starts_with(IMPORT_REPLY_PREFIX) {
            return None;
        }
        let json = headers::value(header, headers::REQUEST_INFO)?;
        let mut inbox: ImportedInbox = serde_json::from_slice(json).ok()?;
        if inbox.subject.len() > MAX_INBOX_BYTES
            || !inbox.subject.starts_with(INBOX_PREFIX)
            || !interest.is_importer(&inbox.account)
        {
            return None;
        }
        inbox.look_up(interest, Duration::ZERO);
        Some(Box::new(inbox))
    }

    /// Records whether the inbox has interest. `age` is the time since the request arrived.
    pub(super) fn look_up(&mut self, interest: &dyn ReplyInterest, age: Duration) {
        if self.seen == InboxState::Open || self.has_interest(interest) == Some(true) {
            self.seen = InboxState::Open;
        } else if age >= RECHECK_AFTER {
            self.seen = InboxState::NotAtRecheck;
        }
    }

    /// When [`ImportedInbox::look_up`] is due.
    pub(super) fn deadline(&self, received: Instant) -> Option<Instant> {
        (self.seen == InboxState::NotYet).then(|| received.saturating_add(RECHECK_AFTER))
    }

    pub(super) fn is_closed(&self, interest: &dyn ReplyInterest) -> bool {
        self.seen == InboxState::Open && self.has_interest(interest) == Some(false)
    }

    /// Returns the combined length of the account name and the subject.
    pub(super) fn size(&self) -> usize {
        self.account.len() + self.subject.len()
    }

    fn has_interest(&self, interest: &dyn ReplyInterest) -> Option<bool> {
        interest.has_interest_in(&self.account, self.subject.as_bytes())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The account `B`, and whether its inbox is open.
    struct Importer(bool);

    impl ReplyInterest for Importer {
        fn has_interest(&self, _: &[u8]) -> bool {
            true
        }

        fn is_importer(&self, account: &str) -> bool {
            account == "B"
        }

        fn has_interest_in(&self, _: &str, _: &[u8]) -> Option<bool> {
            Some(self.0)
        }
    }

    fn inbox(
        reply: &str,
        account: &str,
        subject: &str,
        is_open: bool,
    ) -> Option<Box<ImportedInbox>> {
        let mut header = Vec::new();
        let info = format!(r#"{{"acc":"{account}","rtt":1,"reply":"{subject}"}}"#);
        headers::append(&mut header, headers::REQUEST_INFO, &info);
        ImportedInbox::of(reply.as_bytes(), &header, &Importer(is_open))
    }

    #[test]
    fn an_inbox_is_tracked_only_for_an_import_reply_subject_from_an_importing_account() {
        assert!(
            inbox("_R_.a.b", "B", "_INBOX.x", true)
                .is_some_and(|it| it.is_closed(&Importer(false)))
        );
        assert_eq!(inbox("_R_.a.b", "C", "_INBOX.x", true), None);
        assert_eq!(inbox("_R_.a.b", "B", "device.7", true), None);
        assert_eq!(inbox("own", "B", "_INBOX.x", true), None);
    }

    #[test]
    fn an_importers_inbox_counts_as_closed_only_if_it_once_had_a_subscriber() {
        for opens_late in [false, true] {
            let mut inbox = inbox("_R_.a.b", "B", "_INBOX.x", false).expect("an importer");
            assert!(inbox.deadline(Instant::EARLIEST).is_some());

            inbox.look_up(&Importer(opens_late), RECHECK_AFTER);
            assert_eq!(inbox.deadline(Instant::EARLIEST), None);
            assert_eq!(inbox.is_closed(&Importer(false)), opens_late);
            assert!(!inbox.is_closed(&Importer(true)));
        }
    }
}

//! Subscriber counts for a subject, for debugging clients and for other servers.

use super::requests::{self, Options};
use super::thread::SystemThread;
use crate::monitor::parameters::check_filter;
use ::sublist::subject::{is_subset_match, subject_has_wildcard};
use ::sublist::{Matches, Subscription as _};
use data_encoding::BASE64;
use nats_core::account::Account;
use nats_core::delivery::Kind;
use nats_core::internal::ReceivedMessage;
use nats_core::shares::plain_name;
use nats_core::subscription::{Destination, Subscription};
use std::sync::Arc;

/// Counts the local subscribers of a subject in an account, or only those of a queue group. `None`
/// if the subject is too long; these services have no reply for an error.
fn count_subscribers(account: &Account, subject: &str, queue: Option<&[u8]>) -> Option<usize> {
    check_filter(subject).ok()?;
    let counts = |s: &Arc<Subscription>| {
        let subscribes = match &s.to {
            Destination::Client(_) | Destination::Mqtt(_) => true,
            // Only this server knows the subscriptions of its leafnodes.
            Destination::Link(remote) => remote.link.kind == Kind::Leaf && remote.link.hub,
            _ => false,
        };
        subscribes && queue.is_none_or(|q| s.queue().map(plain_name) == Some(q))
    };

    if subject_has_wildcard(subject.as_bytes()) {
        let within =
            |s: &Arc<Subscription>| is_subset_match(s.subject(), subject.as_bytes()) && counts(s);
        let count = |found: &mut usize, s: &Arc<Subscription>| *found += usize::from(within(s));
        return Some(account.sublist().scan(|| 0, count));
    }

    let mut matches = Matches::<Arc<Subscription>>::new();
    account.sublist().match_into(subject.as_bytes(), &mut matches);
    let grouped = matches.queues().iter().flat_map(|group| group.members());
    Some(matches.plain().iter().chain(grouped).filter(|s| counts(s)).count())
}

pub(super) fn serve_debug(thread: &mut SystemThread<'_>, message: &ReceivedMessage<'_>) {
    if message.kind != Kind::Client {
        return;
    }
    let requested_by_client = message.request_info().and_then(requestor);
    let account = match requested_by_client {
        Some(name) => thread.server().core().account(&name),
        None => thread.server().core().system_account().cloned(),
    };
    let Some(account) = account else { return };
    let body = String::from_utf8_lossy(message.body);
    let mut words = body.trim().split(' ');
    let subject = words.next().unwrap_or_default();
    let queue = words.next();
    let Some(count) = count_subscribers(&account, subject, queue.map(str::as_bytes)) else {
        return;
    };
    thread.count_everywhere(&account, (subject, queue.unwrap_or_default()), count, message.reply);
}

/// The account that a request came from or through, according to the request's header.
pub(super) fn requestor(info: &[u8]) -> Option<String> {
    let info: serde_json::Value = serde_json::from_slice(info).ok()?;
    let text = |key: &str| info.get(key)?.as_str().filter(|t| !t.is_empty()).map(str::to_owned);
    text("svc").or_else(|| text("acc"))
}

/// Decodes another server's request for the local subscriber count.
pub(super) fn nsubs_options(message: &ReceivedMessage<'_>) -> Option<Options> {
    Options::decode_bare(message.body, "accNumSubsReq", &requests::NSUBS).ok()
}

/// Answers another server's request for the local subscriber count.
pub(super) fn serve_nsubs(thread: &mut SystemThread<'_>, message: &ReceivedMessage<'_>) {
    if message.reply.is_empty() {
        return;
    }
    let Some(options) = nsubs_options(message) else { return };
    let account = thread.server().core().account(&options.text("acc")).filter(|a| a.is_used());
    let Some(account) = account else { return };
    let queue = BASE64.decode(options.text("queue").as_bytes()).unwrap_or_default();
    let queue = Some(queue.as_slice()).filter(|q| !q.is_empty());
    let Some(count) = count_subscribers(&account, &options.text("subject"), queue) else { return };
    thread.answer(message.reply, count.to_string().as_bytes());
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_requesting_account_is_read_from_svc_and_otherwise_from_acc() {
        assert_eq!(requestor(br#"{"acc":"A","svc":"B"}"#).as_deref(), Some("B"));
        assert_eq!(requestor(br#"{"acc":"A"}"#).as_deref(), Some("A"));
        assert_eq!(requestor(b"{}"), None);
        assert_eq!(requestor(b"["), None);
    }
}

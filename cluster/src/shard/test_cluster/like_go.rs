//! Makes a simulated server take the messages that a Go server takes, and no others.

use super::{Router, SentMessage, Subscription, literal_length};
use crate::shard::assets::migration::CHECK_PREFIX;
use bytes::Bytes;
use sublist::subject::match_literal;

/// The subjects that a Go server does not subscribe to.
const OWN_PROTOCOLS: [&str; 8] = [
    "$JSC.DIGEST",
    "$JSC.PASSED.",
    "$JSC.PULLS.",
    "$JSC.REPAIR.",
    "$JSC.STANDBY.",
    CHECK_PREFIX,
    "$JSC.WAKE",
    "$JSC.WITHDRAW",
];

/// The endpoints on which a leader asks a Go server whether its replica is complete.
const CHECK_ENDPOINTS: [&str; 2] = ["HEALTHZ", "RAFTZ"];

/// Changes the subscriptions of a server that has just started.
pub(super) fn adapt_subscriptions(router: &mut Router, server: usize, server_id: &str) {
    let is_ours = |s: &mut Subscription| {
        s.server == server && OWN_PROTOCOLS.iter().any(|prefix| s.subject.starts_with(prefix))
    };
    let removed: Vec<_> = router.subscriptions.extract_if(.., is_ours).collect();
    for check in removed.iter().filter(|s| s.subject.starts_with(CHECK_PREFIX)) {
        for endpoint in CHECK_ENDPOINTS {
            let subject = format!("$SYS.REQ.SERVER.{server_id}.{endpoint}");
            router.subscribed += 1;
            router.subscriptions.push(Subscription {
                number: router.subscribed,
                literal: literal_length(&subject),
                subject,
                account: check.account.clone(),
                queue: None,
                ..*check
            });
        }
    }
}

/// Returns whether the server handles a message. A request to one of [`CHECK_ENDPOINTS`] becomes
/// our own check, whose reply a leader reads in the same way.
pub(super) fn accepts(sent: &mut SentMessage) -> bool {
    let endpoint = sent.to.strip_prefix("$SYS.REQ.SERVER.").and_then(|it| it.rsplit('.').next());
    if endpoint.is_some_and(|endpoint| CHECK_ENDPOINTS.contains(&endpoint)) {
        sent.message.subject = Bytes::from_static(CHECK_PREFIX.as_bytes());
    }
    // A Go server does not answer the confirmation requests of the consumer barrier. The simulated
    // Go server still sends such requests, so it keeps the subscription for the answers.
    !match_literal(sent.to.as_bytes(), b"$JSC.KNOWS.*.ask")
}

//! The dialing side of `allow_responses` for a leafnode's user.
//!
//! A hub does not announce interest in subjects to which the user may not publish, and these
//! include the reply subjects of the hub's own requests. The hub's INFO therefore carries the
//! user's response limits. The leafnode treats each such reply subject as interest of the hub for
//! as long as responses are permitted. The hub still checks every response.

use super::*;
use ::sublist::subject::is_valid_subject;
use nats_base::config::options::auth::{Permissions as Configured, ResponsePermission};
use nats_core::auth::delivery_filter::DeliveryFilter;

/// The interval at which the interest in used and expired reply subjects is removed.
const SWEEP_INTERVAL: Duration = Duration::from_secs(1);

/// Adds a user's response limits to the INFO that confirms its login.
pub(super) fn announce_limits(limits: &ResponsePermission, welcome: &mut Info) {
    welcome.max_responses = if limits.max_messages > 0 { limits.max_messages } else { -1 };
    let nanos = limits.expires.map_or(0, |time| time.as_nanos());
    welcome.response_ttl = u64::try_from(nanos).unwrap_or(u64::MAX);
}

/// Creates the table of grants for the response limits that a hub has announced, if any.
pub(super) fn announced_grants(welcome: &Info) -> Option<DeliveryFilter> {
    if welcome.max_responses == 0 {
        return None;
    }
    let expires = (welcome.response_ttl > 0).then(|| Duration::from_nanos(welcome.response_ttl));
    let only_responses = Configured {
        publish: Some(SubjectPermission { allow: None, deny: vec![">".to_owned()] }),
        subscribe: None,
        responses: Some(ResponsePermission { max_messages: welcome.max_responses, expires }),
    };
    Some(DeliveryFilter::new(Arc::new(Permissions::compile(&only_responses).0)))
}

fn interest_in<'a>(subject: &'a [u8], origin: &'a [u8]) -> Interest<'a> {
    Interest { verb: "LS+", origin, account: b"", subject, queue: None, weight: 1, arg: b"" }
}

impl Leaf {
    /// If only `allow_responses` permits replying to a message from the hub, treats the message's
    /// reply subject as interest of the hub, so that responses are sent to the hub.
    #[inline]
    pub(super) fn expect_responses(&mut self, io: &mut Io<'_>, message: &link::Message<'_>) {
        let Some(established) = &mut self.established else { return };
        let EstablishedLeaf { link, account, rules, origin, reply_interest, .. } =
            &mut **established;
        let Some(grants) = &link.responses_to_hub else { return };

        let reply = input::shown_subject(message.reply).map_or(message.reply, |(reply, _)| reply);
        let reply = rules::without_route(reply);
        if !is_valid_subject(reply) || subject_has_wildcard(reply) || !rules.out.needs_grant(reply)
        {
            return;
        }

        let now = Instant::now();
        let mut grants = grants.lock();
        grants.add_grant(reply, now);
        let is_granted = grants.has_grant(reply, now);
        drop(grants);
        if is_granted && reply_interest.insert(reply.into()) {
            let server = self.link_state.server.core();
            self.interest.subscribe(
                server,
                link,
                account.name.as_bytes(),
                &interest_in(reply, origin),
            );
            if reply_interest.len() == 1 {
                io.arm(TIMER_RESPONSES, millis(SWEEP_INTERVAL));
            }
        }
    }

    /// Ends the interest in the reply subjects whose grants are used up or have expired.
    pub(super) fn sweep_reply_interest(&mut self, io: &mut Io<'_>) {
        let Some(established) = &mut self.established else { return };
        let EstablishedLeaf { link, account, origin, reply_interest, .. } = &mut **established;
        let Some(grants) = &link.responses_to_hub else { return };

        let now = Instant::now();
        reply_interest.retain(|reply| {
            let is_granted = grants.lock().has_grant(reply, now);
            if !is_granted {
                self.interest.unsubscribe(account.name.as_bytes(), &interest_in(reply, origin));
            }
            is_granted
        });
        if !reply_interest.is_empty() {
            io.arm(TIMER_RESPONSES, millis(SWEEP_INTERVAL));
        }
    }
}

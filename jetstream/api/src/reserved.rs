//! The rules for which senders may use the subjects that servers use among themselves.
//!
//! Invariant: a message is checked where it enters an account, under the subject that it has after
//! mappings and imports. Routes and gateways carry only what their servers have checked.
//!
//! Permissions do not apply to reply subjects and destinations. This server's own receivers refuse
//! messages that are sent there ([`crate::admission`]), but an application or another server may
//! answer with its own rights. So neither a reply subject nor a destination may be a subject on
//! which a message is a command. [`crate::destination`] checks destinations.
//!
//! The rest of `$JSC.` and of `$SYS.` needs no rule: servers take commands on them only in the system
//! account.

use crate::subjects::is_dead_letter_reply;

/// Where servers ask an authorization service about a login.
pub const AUTH_CALLOUT: &str = "$SYS.REQ.USER.AUTH";

/// JetStream's replies to MQTT sessions, their staged messages and stored PUBRELs, and roll calls.
const MQTT_STATE: [&[u8]; 4] = [b"$MQTT.JSA.", MQTT_STAGED, b"$MQTT.out.", b"$MQTT.roll."];
/// The subjects of the stream in which MQTT keeps staged messages and wills.
pub const MQTT_STAGED: &[u8] = b"$MQTT.qos2.in.";
/// The subject prefix of stored wills. The subjects of staged messages have fewer tokens.
pub const MQTT_WILLS: &str = "$MQTT.qos2.in.$will.";

/// Who chose the subject of a message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Sender {
    /// A client of any protocol, also by naming the destination of a trace or a republish.
    Client,
    /// A client of the system account.
    SystemClient,
    /// A leafnode or hub that does not share the system account. One leading routing prefix, which
    /// routes a reply through a gateway, is not considered part of its subjects.
    Leafnode,
    /// This server on behalf of a tenant: a reply, a delivery, or a message of an import.
    OnBehalf,
    /// A RAFT group, this server in the system account, or a server that shares that account.
    Server,
}

/// The senders that may use an internal subject.
struct Rule {
    publish: &'static [Sender],
    /// The senders that may use the subject as a reply subject. The responder publishes there with
    /// its own rights.
    reply: &'static [Sender],
}

impl Rule {
    /// `None` for an ordinary subject.
    #[inline]
    fn of(subject: &[u8]) -> Option<Rule> {
        if matches!(subject, [b'$', ..] | [b'_', b'G' | b'R', ..]) {
            Rule::find(subject)
        } else {
            None
        }
    }

    fn find(subject: &[u8]) -> Option<Rule> {
        use Sender::{Client, Leafnode, OnBehalf, Server, SystemClient};
        const ALL: &[Sender] = &[Client, SystemClient, Leafnode, OnBehalf, Server];
        const NO_CLIENT: &[Sender] = &[Leafnode, OnBehalf, Server];

        if subject.starts_with(b"$NRG.") {
            // Restricted to the system account and servers, because RAFT entries can name any
            // account, and subjects of the system account.
            Some(Rule { publish: &[SystemClient, Server], reply: &[SystemClient, Server] })
        } else if subject.starts_with(b"$JSC.PROVISIONAL.") {
            // These messages assign consumers, which a denial of `$NRG.>` is meant to prevent.
            Some(Rule { publish: &[Server], reply: &[Server] })
        } else if has_routing_prefix(subject) {
            // Only servers may use a routing prefix, because the next server removes the prefix and
            // does not check the remaining subject.
            Some(Rule { publish: &[Server], reply: &[Server] })
        } else if is_dead_letter_reply(subject)
            || MQTT_STATE.iter().any(|it| subject.starts_with(it))
        {
            // Clients must not forge these messages: the acknowledgement of a dead letter removes
            // the original message, and an MQTT connection acts on its stored state with the rights
            // of its own user.
            Some(Rule { publish: NO_CLIENT, reply: NO_CLIENT })
        } else if is_api(subject)
            || is_below(subject, b"$JS.EVENT.")
            || subject == AUTH_CALLOUT.as_bytes()
        {
            // These subjects are never allowed as reply subjects, because the response would be
            // executed as a request. An empty response could delete a stream, and a stored message
            // sent as the response could be any request.
            Some(Rule { publish: ALL, reply: &[] })
        } else if is_below(subject, b"$JS.") || subject.starts_with(b"_R_.") {
            // Clients may not use these reply subjects, which identify a message as a delivery,
            // flow control, a chunk of a snapshot, or a request from another account.
            Some(Rule { publish: ALL, reply: NO_CLIENT })
        } else {
            None
        }
    }
}

impl Sender {
    /// Returns whether this sender may publish to `subject`, provided that its permissions also
    /// allow it.
    #[inline]
    pub fn may_publish(self, subject: &[u8]) -> bool {
        Rule::of(subject).is_none_or(|rule| rule.publish.contains(&self))
    }

    /// Returns whether this sender's messages may have this reply subject.
    #[inline]
    pub fn may_use_reply(self, reply: &[u8]) -> bool {
        Rule::of(reply).is_none_or(|rule| rule.reply.contains(&self))
    }
}

/// Whether JetStream acts on a message with this subject: an API request, a pull request, a direct
/// get, an acknowledgement, flow control or part of a snapshot transfer. Wildcards are ordinary
/// tokens here, so `$JS.ACK.>` is a command subject and `$JS.>` is not.
pub fn is_command(subject: &[u8]) -> bool {
    let Some(rest) = subject.strip_prefix(b"$JS.") else { return false };
    let first = rest.split(|byte| *byte == b'.').next();
    matches!(first, Some(b"ACK" | b"FC" | b"SNAPSHOT")) || is_api(subject)
}

/// Whether this is a subject of the JetStream API, with or without a domain.
#[inline]
pub fn is_api(subject: &[u8]) -> bool {
    let Some(rest) = subject.strip_prefix(b"$JS.") else { return false };
    let mut tokens = rest.split(|byte| *byte == b'.');
    match tokens.next() {
        Some(b"API") => true,
        // `ACK` and `FC` are not domains. The next token is the name of a stream, which may be
        // `API`.
        Some(b"ACK" | b"FC") => false,
        _ => matches!(tokens.next(), Some(b"API")),
    }
}

/// Returns whether a subject has a gateway routing prefix. `$GR.` is the older form of the prefix.
pub(crate) fn has_routing_prefix(subject: &[u8]) -> bool {
    is_below(subject, b"_GR_.") || is_below(subject, b"$GR.")
}

#[inline]
fn is_below(subject: &[u8], prefix: &[u8]) -> bool {
    subject.len() > prefix.len() && subject.starts_with(prefix)
}

#[cfg(test)]
mod tests {
    use super::Sender::*;

    #[test]
    fn each_internal_subject_admits_only_its_allowed_senders() {
        let senders = [Client, SystemClient, Leafnode, OnBehalf, Server];
        for (subject, publish, reply) in [
            ("_INBOX.a", "yyyyy", "yyyyy"),
            ("$NRG.P.group", "-y--y", "-y--y"),
            ("$JSC.PROVISIONAL.peer", "----y", "----y"),
            ("_GR_.aaaaaa.bbbbbb.a", "----y", "----y"),
            ("$JS.DL.1.2", "--yyy", "--yyy"),
            ("$GR.aaaa.a", "----y", "----y"),
            ("$JS.DL.API.INFO", "yyyyy", "-----"),
            ("$JS.API.STREAM.DELETE.S", "yyyyy", "-----"),
            ("$JS.EVENT.ADVISORY.API", "yyyyy", "-----"),
            ("$SYS.REQ.USER.AUTH", "yyyyy", "-----"),
            ("$JS.ACK.API.c", "yyyyy", "--yyy"),
            ("$JS.FC.API.c.x", "yyyyy", "--yyy"),
            ("$JS.SNAPSHOT.ACK.S.x", "yyyyy", "--yyy"),
            ("$JS.M.x", "yyyyy", "--yyy"),
            ("$JSC.R.x", "yyyyy", "yyyyy"),
            ("$JS.ACK.S.c", "yyyyy", "--yyy"),
            ("$MQTT.JSA.server.ML.1", "--yyy", "--yyy"),
            ("$MQTT.qos2.in.id.1", "--yyy", "--yyy"),
            ("$MQTT.out.pubrel.hash", "--yyy", "--yyy"),
            ("$MQTT.rmsgs.a", "yyyyy", "yyyyy"),
            ("_R_.a", "yyyyy", "--yyy"),
        ] {
            let marks = |all: [bool; 5]| all.map(|may| if may { "y" } else { "-" }).concat();
            let bytes = subject.as_bytes();
            assert_eq!(marks(senders.map(|it| it.may_publish(bytes))), publish, "{subject}");
            assert_eq!(marks(senders.map(|it| it.may_use_reply(bytes))), reply, "{subject}");
        }
    }
}

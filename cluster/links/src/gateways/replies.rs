//! Routing of replies across gateways.
//!
//! A reply can be published before the requester's interest reaches the other cluster. So the reply
//! subject is sent with a return path as prefix: `_GR_.`, a six-character cluster hash and a
//! six-character server hash. The responder sees the plain subject.

/// The prefix of a routed reply subject.
pub const PREFIX: &[u8] = b"_GR_.";
/// The length of a cluster or server hash.
pub const HASH_LENGTH: usize = 6;

/// A routed reply subject, split into its parts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RoutedReply<'a> {
    /// The hash of the requester's cluster.
    pub cluster: &'a [u8],
    /// The hash of the requester's server.
    pub server: &'a [u8],
    /// The original reply subject.
    pub subject: &'a [u8],
}

/// Splits a routed reply subject; `None` for any other subject.
#[must_use]
pub fn routed_reply(subject: &[u8]) -> Option<RoutedReply<'_>> {
    let rest = subject.strip_prefix(PREFIX)?;
    let (cluster, rest) = rest.split_at_checked(HASH_LENGTH)?;
    let (server, rest) = rest.strip_prefix(b".")?.split_at_checked(HASH_LENGTH)?;
    let subject = rest.strip_prefix(b".")?;
    (!subject.is_empty()).then_some(RoutedReply { cluster, server, subject })
}

/// Returns the prefix that this server adds to a reply subject.
#[must_use]
pub fn prefix(cluster: &str, server: &str) -> Vec<u8> {
    [PREFIX, cluster.as_bytes(), b".", server.as_bytes(), b"."].concat()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_routed_reply_subject_round_trips() {
        let subject = [&prefix("aaaaaa", "bbbbbb")[..], b"_INBOX.x.1"].concat();
        let way = RoutedReply { cluster: b"aaaaaa", server: b"bbbbbb", subject: b"_INBOX.x.1" };
        assert_eq!(routed_reply(&subject), Some(way));
        for other in ["_INBOX.x", "_GR_.aaaaaa", "_GR_.aaaaaa.bbbbbb.", "_GR_.aaaaaa.bbbbbbb.x"] {
            assert_eq!(routed_reply(other.as_bytes()), None, "{other}");
        }
    }
}

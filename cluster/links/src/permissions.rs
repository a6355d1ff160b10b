//! Which interest crosses a route.

use parser::compat::json_read::SubjectLists;
use sublist::subject::{is_subset_match, match_literal, subject_has_wildcard};

/// The route permissions of this server.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Permissions {
    /// The subjects for which this server sends interest to its peers; `None` means all subjects.
    pub import: Option<SubjectLists>,
    /// The subjects for which this server accepts interest from its peers.
    pub export: Option<SubjectLists>,
}

impl Permissions {
    /// Whether interest in a subject is sent to peers.
    #[must_use]
    pub fn imports(&self, subject: &[u8]) -> bool {
        allows(self.import.as_ref(), subject)
    }

    /// Whether a peer's interest in a subject is accepted.
    #[must_use]
    pub fn exports(&self, subject: &[u8]) -> bool {
        allows(self.export.as_ref(), subject)
    }

    /// Returns whether a message may be sent for interest that was accepted. An accepted wildcard
    /// can overlap denied subjects.
    #[must_use]
    pub fn sends(&self, subject: &[u8]) -> bool {
        let denied = self.export.as_ref().map(|lists| &lists.deny);
        !denied.into_iter().flatten().any(|deny| match_literal(subject, deny.as_bytes()))
    }

    /// Whether each message must be checked against the deny list.
    #[must_use]
    pub fn screens_messages(&self) -> bool {
        self.export.as_ref().is_some_and(|lists| !lists.deny.is_empty())
    }
}

fn allows(lists: Option<&SubjectLists>, subject: &[u8]) -> bool {
    let Some(lists) = lists else { return true };
    let covers = |filter: &String| {
        let filter = filter.as_bytes();
        if subject_has_wildcard(subject) {
            is_subset_match(subject, filter)
        } else {
            match_literal(subject, filter)
        }
    };
    // MQTT sessions need their subjects on all servers, regardless of the allow list.
    let allowed =
        lists.allow.is_empty() || subject.starts_with(b"$MQTT.") || lists.allow.iter().any(covers);
    allowed && !lists.deny.iter().any(covers)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn lists(allow: &[&str], deny: &[&str]) -> Option<SubjectLists> {
        let owned = |list: &[&str]| list.iter().map(|s| (*s).to_owned()).collect();
        Some(SubjectLists { allow: owned(allow), deny: owned(deny) })
    }

    #[test]
    fn interest_is_imported_only_if_an_allow_entry_covers_the_whole_subject() {
        let permissions =
            Permissions { import: lists(&["foo.*", "bar"], &["foo.no"]), export: None };
        for (subject, told) in [
            ("foo.x", true),
            ("foo.*", true),
            ("foo.>", false),
            ("foo.no", false),
            ("bar", true),
            ("baz", false),
            ("$MQTT.sub.x", true),
        ] {
            assert_eq!(permissions.imports(subject.as_bytes()), told, "{subject}");
        }
        assert!(permissions.exports(b"baz"));
    }

    #[test]
    fn a_wildcard_subscription_receives_no_denied_subject() {
        let permissions = Permissions { import: None, export: lists(&[], &["foo.no"]) };
        assert!(permissions.exports(b"foo.*") && permissions.screens_messages());
        assert!(permissions.sends(b"foo.yes") && !permissions.sends(b"foo.no"));
    }
}

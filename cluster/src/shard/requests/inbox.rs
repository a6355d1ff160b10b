//! Reply subjects that end with the number of their request.

use jetstream_util::random::Random;

/// Identifies a request within one [`Inbox`]. Older requests sort first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) struct RequestId(u64);

/// Generates numbered reply subjects.
///
/// Invariant: no reply subject is handed out twice.
pub(crate) struct Inbox {
    /// The common prefix of all reply subjects, followed by `*`.
    wildcard: String,
    last: u64,
}

impl Inbox {
    /// Creates an inbox whose subjects start with `prefix` followed by a random name.
    pub(crate) fn new(mut prefix: String, random: &mut Random) -> Inbox {
        random.append_name(8, &mut prefix);
        Inbox { wildcard: prefix + ".*", last: 0 }
    }

    /// Returns the wildcard subject that matches all replies.
    pub(crate) fn subject(&self) -> &str {
        &self.wildcard
    }

    fn prefix(&self) -> &str {
        self.wildcard.trim_end_matches('*')
    }

    /// Returns the id and the reply subject for a new request.
    pub(crate) fn next(&mut self) -> (RequestId, String) {
        self.last += 1;
        (RequestId(self.last), format!("{}{}", self.prefix(), self.last))
    }

    pub(crate) fn contains(&self, subject: &[u8]) -> bool {
        subject.starts_with(self.prefix().as_bytes())
    }

    /// Returns the request to which a reply subject belongs, or `None` if the subject is not from
    /// this inbox.
    pub(crate) fn request_of(&self, subject: &[u8]) -> Option<RequestId> {
        let number = subject.strip_prefix(self.prefix().as_bytes())?;
        std::str::from_utf8(number).ok()?.parse().ok().map(RequestId)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_reply_subject_maps_to_its_request_only_in_its_own_inbox() {
        let random = &mut Random::new(1);
        let [mut own, other] = [(); 2].map(|()| Inbox::new("R.".to_owned(), random));
        let ((first, _), (second, subject)) = (own.next(), own.next());
        assert!(first < second && own.request_of(subject.as_bytes()) == Some(second));
        assert!(
            !other.contains(subject.as_bytes()) && other.request_of(subject.as_bytes()).is_none()
        );
        assert!(
            own.contains(own.subject().as_bytes())
                && own.request_of(own.subject().as_bytes()).is_none()
        );
    }
}

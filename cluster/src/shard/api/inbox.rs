//! Reply subjects that end with the number of their request.

use jetstream::util::random::Random;

/// A request of one [`Inbox`]. Older ones sort first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) struct RequestId(u64);

/// Invariant: no reply subject is handed out twice.
pub(crate) struct Inbox {
    /// The prefix of all reply subjects, and `*`.
    wildcard: String,
    last: u64,
}

impl Inbox {
    /// An inbox below `prefix`, to which it adds a random name.
    pub(super) fn new(mut prefix: String, random: &mut Random) -> Inbox {
        random.append_name(8, &mut prefix);
        Inbox { wildcard: prefix + ".*", last: 0 }
    }

    /// The subject of all replies.
    pub(super) fn subject(&self) -> &str {
        &self.wildcard
    }

    fn prefix(&self) -> &str {
        self.wildcard.trim_end_matches('*')
    }

    /// A new request, and its reply subject.
    pub(super) fn next(&mut self) -> (RequestId, String) {
        self.last += 1;
        (RequestId(self.last), format!("{}{}", self.prefix(), self.last))
    }

    pub(super) fn contains(&self, subject: &[u8]) -> bool {
        subject.starts_with(self.prefix().as_bytes())
    }

    /// The request of a reply subject.
    pub(super) fn request_of(&self, subject: &[u8]) -> Option<RequestId> {
        let number = subject.strip_prefix(self.prefix().as_bytes())?;
        std::str::from_utf8(number).ok()?.parse().ok().map(RequestId)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_reply_finds_its_request_in_its_own_inbox_only() {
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

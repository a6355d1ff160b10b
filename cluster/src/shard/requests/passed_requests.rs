//! Handles requests that arrive during a leadership transfer and must not be executed twice, such
//! as a purge.
//!
//! Every server receives every request, but not at the same time, so a former leader cannot tell
//! whether its successor has served a request. The former leader therefore passes on a copy of each
//! request that it receives in the first seconds after the transfer. The successor serves whichever
//! arrives first, the original or the copy.
//!
//! ```text
//! $JSC.PASSED.<peer id of the successor>.<subject of the request>    with the header `Leader-Term`
//! ```
//!
//! A server that cannot match a copy with its original, such as the Go server, does not subscribe
//! to this subject.
//!
//! A late purge would remove messages that the client published after it gave up on the purge. A
//! leader that lost its leadership involuntarily therefore passes no requests on, because it may
//! have been suspended with old requests in its inbox.
//!
//! Invariant: a copy is served only in the first seconds of the term that follows a leadership
//! transfer, and only by a leader that remembers all requests of that term.

use super::relay;
use cluster_raft::types::{PeerId, Term};
use cluster_replication::context::LocalContext;
use jetstream_api::headers;
use jetstream_api::message::Incoming;
use jetstream_util::time::Time;
use xxhash_rust::xxh64::xxh64;

const PREFIX: &str = "$JSC.PASSED.";
/// The header that marks a copy. Its value is the only term in which the copy may be served.
const TERM: &str = "Leader-Term";
/// How long a former leader passes requests on, and how long a new leader accepts the copies.
const PASSES_FOR: Time = Time::from_secs(2);
/// The number of requests that a leader remembers from the start of its term. After this many
/// requests, the leader serves no more copies.
const MAX_REMEMBERED: usize = 256;

/// A request that a leader has served.
#[derive(PartialEq, Eq)]
struct ServedRequest {
    id: u64,
    is_copy: bool,
}

/// The latest term in which this server has led a group, with the first requests that the server
/// served in that term.
#[derive(Default)]
pub(crate) struct LedTerm {
    term: Term,
    began_at: Time,
    ended_at: Option<Time>,
    served: Vec<ServedRequest>,
}

impl LedTerm {
    /// Records that this server leads in `term`.
    pub(crate) fn begin(&mut self, term: Term, now: Time) {
        if term != self.term {
            *self = LedTerm { term, began_at: now, ..LedTerm::default() };
        }
        self.ended_at = None;
    }

    /// Records that this server has stopped leading.
    pub(crate) fn end(&mut self, now: Time) {
        self.ended_at = Some(now);
    }

    /// Returns whether this server has led the group but no longer does.
    pub(crate) fn has_ended(&self) -> bool {
        self.ended_at.is_some()
    }

    /// Returns a copy of `request` for the successor. Returns `None` unless this server has just
    /// transferred its leadership and has not served the request itself.
    pub(crate) fn copy_for_successor(
        &self,
        request: &Incoming,
        handed_over_in: Option<Term>,
        now: Time,
    ) -> Option<Incoming> {
        let is_recent = self.ended_at.is_some_and(|at| now < at + PASSES_FOR);
        if !is_recent || handed_over_in != Some(self.term) || is_copy(request) {
            return None;
        }
        let id = id_of(request)?;
        if self.served.iter().any(|served| served.id == id) {
            return None;
        }

        let mut header = request.header.to_vec();
        headers::append(&mut header, TERM, &self.term.0.saturating_add(1).to_string());
        Some(Incoming { header: header.into(), ..request.clone() })
    }

    /// Returns whether this leader should serve a request. Early in the term, remembers an admitted
    /// request so that its copy or original is not served too.
    pub(crate) fn admit(&mut self, request: &Incoming, now: Time) -> bool {
        let is_copy = is_copy(request);
        let Some(id) = id_of(request) else { return !is_copy };
        if self.served.contains(&ServedRequest { id, is_copy: !is_copy }) {
            return false;
        }
        if self.served.len() == MAX_REMEMBERED || self.began_at + PASSES_FOR <= now {
            return !is_copy;
        }

        let wanted_term = headers::value(&request.header, TERM);
        if wanted_term.is_some_and(|term| term != self.term.0.to_string().as_bytes()) {
            return false;
        }
        self.served.push(ServedRequest { id, is_copy });
        true
    }
}

/// Returns whether a request is a copy that a former leader has passed on.
pub(crate) fn is_copy(request: &Incoming) -> bool {
    headers::value(&request.header, TERM).is_some()
}

/// Identifies a request by the reply subject that the client's server generated for it, ignoring
/// any prefix that a gateway has added.
fn id_of(request: &Incoming) -> Option<u64> {
    let start = memchr::memmem::rfind(&request.reply, b"_R_.")?;
    Some(xxh64(request.reply.get(start..)?, 0))
}

/// Returns the wildcard subject on which a server receives copies.
pub(crate) fn subjects(own: PeerId) -> String {
    format!("{PREFIX}{own}.>")
}

/// Sends a copy to the successor.
pub(crate) fn send(copy: &Incoming, successor: PeerId, cx: &mut LocalContext<'_>) {
    let subject = [format!("{PREFIX}{successor}.").as_bytes(), &copy.subject[..]].concat();
    let message = Incoming { subject: subject.into(), ..copy.clone() };
    relay::publish(&cx.facts.settings.system_account, &message, cx.out);
}

/// Returns the copy that a message carries, or `None` if the message is not a copy on one of the
/// [`subjects`].
pub(crate) fn unpack(subject: &str, message: &Incoming) -> Option<Incoming> {
    let (_, original) = subject.strip_prefix(PREFIX)?.split_once('.')?;
    is_copy(message).then(|| Incoming { subject: original.to_owned().into(), ..message.clone() })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn leading(term: u64) -> LedTerm {
        LedTerm { term: Term(term), ..LedTerm::default() }
    }

    /// A request, and the copy that the leader of term 1 makes of it.
    fn pair(number: usize) -> [Incoming; 2] {
        let request = Incoming { reply: format!("_R_.a.{number}").into(), ..Incoming::default() };
        let mut former = leading(1);
        former.end(Time::ZERO);
        let copy = former.copy_for_successor(&request, Some(Term(1)), Time::ZERO).expect("a copy");
        [request, copy]
    }

    #[test]
    fn request_and_its_forwarded_copy_are_served_once_in_either_order() {
        let mut leader = leading(2);
        assert_eq!(pair(0).map(|it| leader.admit(&it, Time::ZERO)), [true, false]);

        let [mut request, copy] = pair(1);
        request.reply = "_GR_.cluster.server._R_.a.1".into();
        assert_eq!([copy, request].map(|it| leader.admit(&it, Time::ZERO)), [true, false]);
    }

    #[test]
    fn a_request_is_not_passed_between_leaders_after_the_time_limit_or_by_a_deposed_leader() {
        let [request, copy] = pair(0);
        let mut leader = leading(2);
        assert!(!leader.admit(&copy, PASSES_FOR));

        leader.end(Time::ZERO);
        let passes =
            |term, now| leader.copy_for_successor(&request, Some(Term(term)), now).is_some();
        assert!(passes(2, Time::ZERO));
        assert!(!passes(2, PASSES_FOR));
        assert!(!passes(1, Time::ZERO), "it was deposed");
    }

    #[test]
    fn original_request_that_arrives_after_its_copy_is_neither_served_nor_forwarded() {
        let [request, copy] = pair(0);
        let mut leader = leading(2);
        assert!(leader.admit(&copy, Time::ZERO));
        assert!(!leader.admit(&request, PASSES_FOR));

        leader.end(PASSES_FOR);
        assert!(leader.copy_for_successor(&request, Some(Term(2)), PASSES_FOR).is_none());
    }

    #[test]
    fn leader_ignores_a_forwarded_request_that_may_already_have_been_served() {
        let [_, copy] = pair(0);
        assert!(!leading(3).admit(&copy, Time::ZERO));

        let mut busy = leading(2);
        for number in 1..=2 * MAX_REMEMBERED {
            assert_eq!(pair(number).map(|it| busy.admit(&it, Time::ZERO)), [true, false]);
        }
        assert_eq!(busy.served.len(), MAX_REMEMBERED);
    }
}

//! The pending responses from an account's services to other accounts.
//!
//! A request that crosses into the account gets a reply subject `_R_.<6>.<6>`. The first part is
//! fixed per account, so one subscription receives all responses; this table maps each response to
//! its destination. All reactors use the table, and no other lock is taken under its lock. Each
//! entry is also indexed in the requesting account ([`super::reply_index`]), so that it can be
//! dropped when its reply subject loses interest.

use super::Account;
use super::expiry::Expiry;
use super::import_export::ServiceExport;
use super::imported_pulls::ImportedPull;
use crate::latency::sampling::header_bytes;
use crate::latency::{MissingReply, TrackedRequest};
use jetstream_util::base62;
use nats_base::config::options::account::ResponseType;
use parking_lot::Mutex;
use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::Instant;

/// The number of random characters in each part of a reply subject.
const PART_LEN: usize = 6;
/// The common prefix of all reply subjects.
pub const REPLY_PREFIX: &[u8] = b"_R_.";
/// The longest chain of service imports or responses. Each hop is a nested delivery, so tenants
/// must not control the recursion depth.
pub(crate) const MAX_HOPS: usize = 64;
/// The maximum number of responses that may be pending for one exporting account; otherwise
/// unanswered requests would pile up until they expire. A request is not delivered if the
/// requesting account already awaits more responses than the table has free entries, so that some
/// room always remains for other accounts.
const MAX_RESPONSES: usize = 1 << 20;
/// The maximum total [bytes](Response::bytes) of the responses that one account awaits. With
/// typical inboxes, [`MAX_RESPONSES`] is reached first.
const MAX_AWAITED_BYTES: usize = 32 * 1024 * 1024;
/// The maximum number of responses shown to monitoring; copying more would lock reactors out of the
/// table for too long.
const MAX_SHOWN: usize = 1 << 16;

/// The subjects on which the sender of a request is known to have publish permission.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PublishRight {
    /// No right is known.
    Unknown,
    /// The sender may publish to its reply subject, but not necessarily to the result of mapping
    /// that subject.
    ReplySubject,
    /// The sender's publish permissions are unrestricted.
    AnySubject,
}

/// The destination of one pending response.
#[derive(Clone)]
pub struct Response {
    /// The account of the request.
    pub requestor: Arc<Account>,
    /// The account that answers.
    pub responder: Arc<Account>,
    /// The reply subject of the request.
    pub reply: Arc<[u8]>,
    /// The service.
    pub export: Arc<ServiceExport>,
    /// The subject of the service import that carried the request, in the responder's account.
    /// `None` if the entry is for traces, or for a reply to a response.
    pub imported: Option<Arc<[u8]>>,
    /// The service receives full details of the requestor.
    pub share: bool,
    /// The subjects on which the requester could have published the response itself.
    pub right: PublishRight,
    /// The latency measurement, if this request was sampled.
    pub tracked: Option<Arc<TrackedRequest>>,
    /// The pull request that this entry leads back to, if any.
    pub(crate) pull: Option<Arc<ImportedPull>>,
    /// This entry receives message traces instead of a response; each server may send one trace.
    of_traces: bool,
    since: Instant,
}

impl Response {
    /// Creates a response that is pending from `now` on.
    pub fn new(
        requestor: &Arc<Account>,
        responder: &Arc<Account>,
        reply: &[u8],
        export: &Arc<ServiceExport>,
        now: Instant,
    ) -> Response {
        Response {
            requestor: requestor.clone(),
            responder: responder.clone(),
            reply: reply.into(),
            export: export.clone(),
            imported: None,
            share: false,
            right: PublishRight::Unknown,
            tracked: None,
            pull: None,
            of_traces: false,
            since: now,
        }
    }

    /// Converts the entry into an entry for the traces of a request. Each server may send one
    /// trace.
    #[must_use]
    pub(crate) fn of_traces(self) -> Response {
        Response { of_traces: true, ..self }
    }

    /// Adds the request's latency measurement, and whether the service receives full details of the
    /// requestor.
    #[must_use]
    pub fn to_request(mut self, share: bool, tracked: Option<TrackedRequest>) -> Response {
        self.share = share;
        self.tracked = tracked.map(Arc::new);
        self
    }

    /// Reports a failed request to latency tracking, if it was sampled.
    pub fn failed(&self, why: MissingReply) {
        if let Some(tracked) = &self.tracked {
            self.responder.results().failed(&self.responder, &self.export, tracked, why);
        }
    }

    /// Returns the size in bytes of the data whose length the requestor controls.
    pub(super) fn bytes(&self) -> usize {
        self.reply.len()
            + self.tracked.as_ref().map_or(0, |tracked| header_bytes(tracked.header()))
            + self.pull.as_deref().map_or(0, ImportedPull::bytes)
    }

    fn deadline(&self) -> Instant {
        self.since + self.export.response_threshold
    }
}

/// The table of an account's pending responses.
pub struct Responses {
    prefix: Vec<u8>,
    max: usize,
    expiry: Arc<Expiry>,
    waiting: Mutex<HashMap<Box<[u8]>, Response>>,
}

/// Builds a subject in the format of service replies, without registering it.
pub fn reply_subject(own: u64, random: u64) -> Vec<u8> {
    let mut subject = REPLY_PREFIX.to_vec();
    push_digits(&mut subject, own);
    subject.push(b'.');
    push_digits(&mut subject, random);
    subject
}

fn push_digits(out: &mut Vec<u8>, random: u64) {
    out.extend(base62::digits(random).take(PART_LEN));
}

impl Responses {
    /// Creates an empty table. The account's part of the reply subjects is derived from `random`.
    pub fn new(random: u64, expiry: Arc<Expiry>) -> Responses {
        let mut prefix = REPLY_PREFIX.to_vec();
        push_digits(&mut prefix, random);
        prefix.push(b'.');
        Responses { prefix, max: MAX_RESPONSES, expiry, waiting: Mutex::default() }
    }

    /// Returns the prefix of all reply subjects of this table, including the trailing dot.
    pub(crate) fn prefix(&self) -> &[u8] {
        &self.prefix
    }

    /// Returns the wildcard subject that matches all responses.
    pub fn subject(&self) -> Vec<u8> {
        [self.prefix.as_slice(), b">"].concat()
    }

    /// Registers a pending response. Returns its reply subject, or `None` if too many responses are
    /// pending.
    pub fn expect(&self, response: Response, random: u64) -> Option<Vec<u8>> {
        let mut subject = self.prefix.clone();
        push_digits(&mut subject, random);
        if response.tracked.is_some() {
            subject.extend_from_slice(response.responder.results().suffix());
        }
        let deadline = response.deadline();

        // Index the response first, because any thread that finds it in the table may remove it
        // from both the table and the index.
        let requestor = response.requestor.clone();
        let (reply, pull) = (response.reply.clone(), response.pull.clone());
        requestor.reply_index.add(&response, &subject);
        let recorded = {
            let mut waiting = self.waiting.lock();
            // The requestor's count already includes this response.
            if requestor.reply_index.len() > self.max.saturating_sub(waiting.len())
                || requestor.reply_index.bytes() > MAX_AWAITED_BYTES
            {
                Err(response)
            } else {
                Ok(waiting.insert(subject.as_slice().into(), response))
            }
        };
        match recorded {
            Ok(None) => {}
            // The random part has collided, so the later request replaces the earlier request.
            Ok(Some(earlier)) if earlier.reply != reply || earlier.requestor.id != requestor.id => {
                earlier.requestor.reply_index.remove(&earlier, subject.as_slice().into());
            }
            Ok(Some(_)) => {}
            Err(response) => {
                requestor.reply_index.remove(&response, subject.into());
                return None;
            }
        }

        if let Some(pull) = pull {
            pull.set_reply(&subject);
        }
        self.expiry.wake_by(deadline);
        Some(subject)
    }

    /// Returns the destination of a response, and removes the entry if the service is a singleton.
    pub fn take(&self, subject: &[u8]) -> Option<Response> {
        {
            let waiting = self.waiting.lock();
            let response = waiting.get(subject)?;
            if response.of_traces || response.export.response_type != ResponseType::Singleton {
                return Some(response.clone());
            }
        }
        self.forget(subject)
    }

    /// The account and subject that a response would go to; `None` if it is not pending.
    fn destination(&self, subject: &[u8]) -> Option<(Arc<Account>, Arc<[u8]>)> {
        let waiting = self.waiting.lock();
        waiting.get(subject).map(|response| (response.requestor.clone(), response.reply.clone()))
    }

    /// Restarts the timeout, because another part of the response may follow.
    pub fn renew(&self, subject: &[u8], now: Instant) {
        if let Some(response) = self.waiting.lock().get_mut(subject) {
            response.since = now;
        }
    }

    /// Removes and returns a pending response.
    pub fn forget(&self, subject: &[u8]) -> Option<Response> {
        let (subject, response) = self.waiting.lock().remove_entry(subject)?;
        response.requestor.reply_index.remove(&response, subject);
        Some(response)
    }

    /// Removes a pending response if it belongs to a pull request.
    pub(super) fn forget_pull(&self, subject: &[u8]) {
        let is_pull = self.waiting.lock().get(subject).is_some_and(|it| it.pull.is_some());
        if is_pull {
            self.forget(subject);
        }
    }

    /// Removes the responses that have timed out. Returns the earliest deadline of the others.
    pub fn expire(&self, now: Instant) -> Option<Instant> {
        let (expired, next) = {
            let mut waiting = self.waiting.lock();
            let expired: Vec<_> = waiting.extract_if(|_, r| r.deadline() <= now).collect();
            if waiting.is_empty() {
                waiting.shrink_to(0);
            }
            (expired, waiting.values().map(Response::deadline).min())
        };
        for (subject, response) in expired {
            response.requestor.reply_index.remove(&response, subject);
            response.failed(MissingReply::Timeout);
        }
        next
    }

    /// Removes the pending multi-part responses to `requestor`, unless `remains` returns `true` for
    /// their import. Each part restarts the timeout of such a response, so the response would
    /// otherwise outlive a withdrawn import.
    pub(super) fn end_multi_part(&self, requestor: &Account, remains: impl Fn(&[u8]) -> bool) {
        let ends = |response: &Response| {
            response.requestor.id == requestor.id
                && response.export.response_type != ResponseType::Singleton
                && !response.imported.as_deref().is_some_and(&remains)
        };
        let ended: Vec<_> = self.waiting.lock().extract_if(|_, response| ends(response)).collect();
        for (subject, response) in ended {
            response.responder.end_pulls_behind(&subject);
            response.requestor.reply_index.remove(&response, subject);
        }
    }

    /// Removes all responses, because their account was removed.
    pub fn clear(&self) {
        let all = std::mem::take(&mut *self.waiting.lock());
        for (subject, response) in all {
            response.requestor.reply_index.remove(&response, subject);
        }
    }

    /// Returns a bounded copy of the pending responses by subject, for monitoring.
    pub fn shown(&self) -> BTreeMap<Box<[u8]>, Response> {
        let waiting = self.waiting.lock();
        waiting.iter().take(MAX_SHOWN).map(|(s, r)| (s.clone(), r.clone())).collect()
    }

    /// The number of pending responses.
    pub fn len(&self) -> usize {
        self.waiting.lock().len()
    }

    /// Whether no response is pending.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }
}

impl Account {
    /// Whether any subscription would receive a message on that subject. For a service response,
    /// the result depends on the interest in the requesting account.
    pub fn has_interest(&self, subject: &[u8]) -> bool {
        let Some(responses) = self.responses_on(subject) else {
            return self.sublist().has_interest(subject);
        };

        // Follow at most `MAX_HOPS` responses. A leafnode can use one response's subject as the
        // reply subject of the next request, and so build an unbounded chain.
        let mut next = responses.destination(subject);
        for _ in 0..MAX_HOPS {
            let Some((requestor, reply)) = next else { return false };
            let Some(responses) = requestor.responses_on(&reply) else {
                return requestor.sublist().has_interest(&reply);
            };
            next = responses.destination(&reply);
        }
        false
    }

    /// The table of pending responses, if `subject` has its prefix.
    fn responses_on(&self, subject: &[u8]) -> Option<&Arc<Responses>> {
        self.responses.get().filter(|responses| subject.starts_with(&responses.prefix))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::account::AccountLimits;
    use crate::subscription::{Destination, Subscription};
    use std::time::Duration;

    fn export(response_type: ResponseType) -> Arc<ServiceExport> {
        Arc::new(ServiceExport {
            subject: "req".to_owned(),
            response_type,
            response_threshold: Duration::from_secs(10),
            latency: None,
            allow_trace: false,
            terms: crate::account::import_export::ExportAuth::default(),
        })
    }

    fn account() -> Arc<Account> {
        Arc::new(Account::new("A", AccountLimits::default(), false))
    }

    fn table() -> Responses {
        Responses::new(12345, Arc::default())
    }

    fn expect(table: &Responses, kind: ResponseType, random: u64, now: Instant) -> Vec<u8> {
        let response = Response::new(&account(), &account(), b"r", &export(kind), now);
        table.expect(response, random).expect("room")
    }

    #[test]
    fn reply_subjects_have_two_random_parts() {
        let table = table();
        let now = Instant::now();
        let one = expect(&table, ResponseType::Singleton, 1, now);
        let two = expect(&table, ResponseType::Singleton, 2, now);
        assert_ne!(one, two);
        for subject in [one, two] {
            assert_eq!(subject.len(), 17);
            assert!(subject.starts_with(b"_R_.") && subject[10] == b'.');
            assert!(::sublist::subject::match_literal(&subject, &table.subject()));
        }
    }

    #[test]
    fn a_response_is_indexed_in_the_requesting_account_while_it_is_pending() {
        let (requestor, responder) = (account(), account());
        let (table, now) = (table(), Instant::now());
        let expect = |reply: &[u8], random| {
            let export = export(ResponseType::Singleton);
            let response = Response::new(&requestor, &responder, reply, &export, now);
            table.expect(response, random).expect("room")
        };
        let (one, two, three) = (expect(b"a", 1), expect(b"a", 2), expect(b"b", 3));
        assert_eq!(requestor.reply_index.len(), 3);
        assert!(table.take(&one).is_some());
        assert_eq!(requestor.reply_index.len(), 2);
        assert!(table.forget(&two).is_some() && table.forget(&two).is_none());
        assert_eq!(requestor.reply_index.len(), 1);
        // If two requests get the same subject, the later request replaces the earlier one.
        assert_eq!(expect(b"c", 3), three);
        assert_eq!((requestor.reply_index.len(), table.len()), (1, 1));
        assert_eq!(table.expire(now + Duration::from_secs(10)), None);
        assert_eq!(requestor.reply_index.len(), 0);
        expect(b"d", 4);
        table.clear();
        assert_eq!((requestor.reply_index.len(), table.len()), (0, 0));
    }

    /// Regression test: an account that kept sending requests made the service unavailable to all
    /// other accounts.
    #[test]
    fn one_account_cannot_fill_the_table_of_pending_responses() {
        let (greedy, other, responder) = (account(), account(), account());
        let table = Responses { max: 100, ..table() };
        let (now, export) = (Instant::now(), export(ResponseType::Singleton));
        let mut random = 0;
        let mut expect = |requestor: &Arc<Account>| {
            random += 1;
            let response = Response::new(requestor, &responder, b"r", &export, now);
            table.expect(response, random).is_some()
        };
        assert_eq!((0..1000).filter(|_| expect(&greedy)).count(), 50);
        assert_eq!((0..1000).filter(|_| expect(&other)).count(), 25);
        assert!(!expect(&greedy) && expect(&account()));
        assert_eq!((greedy.reply_index.len(), table.len()), (50, 76));
    }

    #[test]
    fn a_response_subject_has_interest_only_while_the_original_requester_subscribes() {
        let (near, middle, far) = (account(), account(), account());
        let (export, now) = (export(ResponseType::Streamed), Instant::now());
        let to_far = Response::new(&far, &middle, b"inbox", &export, now);
        let in_middle = middle.responses(1).expect(to_far, 1).expect("room");
        let to_middle = Response::new(&middle, &near, &in_middle, &export, now);
        let in_near = near.responses(2).expect(to_middle, 2).expect("room");
        assert!(!near.has_interest(&in_near));
        let to = Destination::Responses(middle.responses(1).clone());
        let listener = Arc::new(Subscription::new(b"inbox", None, b"1", to));
        far.subscribe(&listener).expect("room");
        assert!(near.has_interest(&in_near));
        middle.responses(1).forget(&in_middle);
        assert!(!near.has_interest(&in_near));
    }

    #[test]
    fn a_singleton_response_mapping_is_used_once_and_a_streamed_one_until_it_is_removed() {
        let table = table();
        let now = Instant::now();
        let one = expect(&table, ResponseType::Singleton, 1, now);
        assert_eq!(&*table.take(&one).unwrap().reply, b"r");
        assert!(table.take(&one).is_none());
        for kind in [ResponseType::Streamed, ResponseType::Chunked] {
            let many = expect(&table, kind, 2, now);
            for _ in 0..3 {
                assert!(table.take(&many).is_some());
            }
            table.forget(&many);
            assert!(table.take(&many).is_none());
        }
        assert!(table.is_empty());
    }

    #[test]
    fn pending_responses_time_out_and_each_part_restarts_the_timeout() {
        let table = table();
        let start = Instant::now();
        let at = |seconds| start + Duration::from_secs(seconds);
        let one = expect(&table, ResponseType::Streamed, 1, at(0));
        let two = expect(&table, ResponseType::Streamed, 2, at(4));
        assert_eq!(table.expire(at(5)), Some(at(10)));
        table.renew(&one, at(9));
        assert_eq!(table.expire(at(13)), Some(at(14)));
        assert_eq!(table.expire(at(14)), Some(at(19)));
        assert!(table.take(&two).is_none() && table.take(&one).is_some());
        assert_eq!(table.expire(at(19)), None);
        assert!(table.is_empty());
    }

    #[test]
    fn pending_responses_are_limited_by_the_total_size_of_their_reply_subjects() {
        let (greedy, table) = (account(), table());
        let (now, export) = (Instant::now(), export(ResponseType::Singleton));
        let reply = vec![b'r'; MAX_AWAITED_BYTES / 32];
        let response = Response::new(&greedy, &account(), &reply, &export, now);
        for _ in 0..2 {
            let accepted = (0..40).filter_map(|random| table.expect(response.clone(), random));
            assert_eq!(accepted.count(), 32);
            expect(&table, ResponseType::Singleton, 99, now);
            table.clear();
        }
    }

    #[test]
    fn the_check_for_lost_interest_stops_at_its_deadline() {
        let (requestor, responder) = (account(), account());
        let (now, export) = (Instant::now(), export(ResponseType::Singleton));
        let response = Response::new(&requestor, &responder, b"r", &export, now);
        responder.responses(1).expect(response, 1).expect("room");
        for (deadline, left) in [(now, 1), (now + Duration::from_secs(3_600), 0)] {
            requestor.prune_all_awaited(b">", deadline);
            assert_eq!(requestor.reply_index.len(), left);
        }
    }

    /// Regression test: each response in a chain used a stack frame, and 50,000 responses aborted
    /// the server.
    #[test]
    fn the_interest_check_follows_a_response_chain_only_up_to_the_hop_limit() {
        let account = account();
        let table = account.responses(1);
        let (export, now) = (export(ResponseType::Singleton), Instant::now());
        let expect = |reply: &[u8], random: u64| {
            let response = Response::new(&account, &account, reply, &export, now);
            table.expect(response, random).expect("room")
        };
        let to = Destination::Responses(table.clone());
        account.subscribe(&Arc::new(Subscription::new(b"inbox", None, b"1", to))).expect("room");

        let mut reply = b"inbox".to_vec();
        for hops in 1..=MAX_HOPS + 1 {
            reply = expect(&reply, hops as u64);
            assert_eq!(account.has_interest(&reply), hops <= MAX_HOPS, "{hops}");
        }

        let circle = reply_subject(1, 1_000);
        assert_eq!(expect(&circle, 1_000), circle);
        assert!(!account.has_interest(&circle));
    }
}

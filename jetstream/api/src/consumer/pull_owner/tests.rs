use super::*;
use crate::consumer::pull_tag::{has_flag, tagged};
use serde_json::{Value, json};

const SECOND: i64 = 1_000_000_000;
const LEADERSHIP_CHANGE: &str = "NATS/1.0 409 Leadership Change\r\n\r\n";
const REFUSAL: &str = "NATS/1.0 412 Required Api Level\r\n\r\n";
const HEARTBEAT: &[u8] = b"NATS/1.0 100 Idle Heartbeat\r\n\r\n";

/// An owner with a clock.
struct Bench {
    owner: PullOwner,
    now: Duration,
}

/// The request of a client library's `consume`, with the defaults of nats.go.
fn continuous(batch: i64) -> Value {
    json!({ "batch": batch, "expires": 30 * SECOND, "idle_heartbeat": 15 * SECOND })
}

impl Bench {
    fn new() -> Bench {
        Bench { owner: PullOwner::new("A", b"inbox", 7), now: Duration::ZERO }
    }

    fn publish(&mut self, subject: &str, body: &Value) -> PullAction {
        let body = body.to_string();
        let (subject, body) = (subject.as_bytes(), body.as_bytes());
        let pull = PublishedPull { subject, reply: b"inbox", header: b"", body };
        self.owner.pull(pull, self.now, &mut Vec::new())
    }

    /// Publishes a request that a consumer takes, and returns its header block.
    fn pull(&mut self, body: &Value) -> Vec<u8> {
        let PullAction::Send(header) = self.publish("next", body) else { panic!("not sent") };
        assert_eq!(self.sent(PullOutcome::Taken), []);
        header
    }

    fn sent(&mut self, outcome: PullOutcome) -> Vec<OwnerEffect> {
        let mut effects = Vec::new();
        self.owner.sent(outcome, self.now, &mut effects);
        effects
    }

    fn deliver(&mut self, messages: usize, size: usize) {
        (0..messages).for_each(|_| self.owner.delivered(b"inbox", b"", size, self.now));
    }

    /// Passes on a status for the request with the header block `request`.
    fn status(&mut self, status: &str, request: &[u8]) -> StatusAction {
        let header = tagged(status.to_owned(), PullTag::of(request));
        self.owner.status(b"inbox", header.as_bytes(), self.now)
    }

    /// Simulates a Go server that refuses the probes that are due. Returns the batches that are
    /// then resent.
    fn refuse_probes(&mut self) -> Vec<i64> {
        for (header, _) in self.run().0 {
            assert!(has_flag(&header, PROBES) && crate::level::exceeds_level(&header));
            assert_eq!(self.status(REFUSAL, b""), StatusAction::Withhold);
        }
        if self.owner.resend_at.is_none() {
            return Vec::new();
        }
        let (requests, _) = self.run();
        let is_plain =
            |header: &[u8]| !has_flag(header, REPLACES) && !crate::level::exceeds_level(header);
        assert!(requests.iter().all(|(header, _)| is_plain(header)));
        requests.iter().map(|(_, request)| request.batch).collect()
    }

    /// Runs to the next deadline. Returns the resent requests and the statuses for the client.
    fn run(&mut self) -> (Vec<(Vec<u8>, PullRequest)>, Vec<String>) {
        self.now = self.now.max(self.owner.deadline().expect("a deadline"));
        let (mut effects, mut requests, mut statuses) = (Vec::new(), Vec::new(), Vec::new());
        self.owner.tick(self.now, &mut effects);
        for effect in effects {
            match effect {
                OwnerEffect::Resend { header, body, .. } => {
                    requests.push((header, PullRequest::parse(body.as_bytes()).expect("valid")));
                }
                OwnerEffect::Status { header, .. } => statuses.push(header),
                OwnerEffect::NoResponders(_) => panic!("nothing was sent"),
            }
        }
        (requests, statuses)
    }
}

#[test]
fn interrupted_request_is_resent_with_its_remaining_batch_bytes_and_expiry() {
    let mut bench = Bench::new();
    let first = bench.pull(&json!({ "batch": 5, "max_bytes": 100, "expires": 30 * SECOND }));
    bench.deliver(2, 10);
    bench.now = Duration::from_secs(10);
    assert_eq!(bench.status(LEADERSHIP_CHANGE, &first), StatusAction::Withhold);

    let (requests, statuses) = bench.run();
    let [(header, rest)] = &requests[..] else { panic!("{requests:?}") };
    assert!(statuses.is_empty() && has_flag(header, REPLACES) && has_flag(header, PROBES));
    assert_eq!((rest.batch, rest.max_bytes, rest.expires), (3, 80, Some(19_990_000_000)));

    // The former leader's late statuses concern a request that no longer exists.
    let timeout = status_with_counts("408 Request Timeout", 3, 80);
    let deadline = bench.owner.deadline();
    assert_eq!(bench.status(LEADERSHIP_CHANGE, &first), StatusAction::Withhold);
    assert_eq!(bench.status(&timeout, &first), StatusAction::Withhold);
    assert_eq!(bench.owner.deadline(), deadline);
    assert_eq!(bench.status(&timeout, header), StatusAction::RemoveTag);
    assert_eq!(bench.owner.deadline(), None);
}

/// A heartbeat that is too long for the expiry would make the resent request malformed, and a
/// client abandons a consumer permanently after such a refusal.
#[test]
fn resent_request_shortens_its_heartbeat_to_fit_the_remaining_expiry() {
    for (waited, heartbeat) in [(90, 400), (590, 200), (980, 10)] {
        let mut bench = Bench::new();
        let first = bench.pull(&json!({ "expires": SECOND, "idle_heartbeat": 400_000_000 }));
        bench.now = Duration::from_millis(waited);
        bench.status(LEADERSHIP_CHANGE, &first);
        assert_eq!(bench.run().0[0].1.heartbeat.as_millis(), heartbeat);
    }
}

/// Regression test: a request whose deliveries were waiting for their commit was served twice.
#[test]
fn remaining_batch_is_computed_only_after_the_request_withdrawn_status() {
    for pulls_meanwhile in [false, true] {
        let mut bench = Bench::new();
        bench.pull(&continuous(40));
        let (probes, _) = bench.run();
        assert!(has_flag(&probes[0].0, PROBES));

        bench.deliver(30, 1);
        if pulls_meanwhile {
            bench.pull(&continuous(5));
        }
        let withdrawn = status_with_counts("409 Request Withdrawn", 40, 0);
        assert_eq!(bench.status(&withdrawn, &probes[0].0), StatusAction::Withhold);
        let (requests, _) = bench.run();
        assert_eq!(requests[0].1.batch, 10);
        assert_eq!(has_flag(&requests[0].0, RESENT), !pulls_meanwhile);
    }
}

#[test]
fn resent_pulls_ask_only_for_undelivered_messages_and_never_exceed_their_original_batch() {
    for (delivered, expected) in [(0, vec![8, 4]), (3, vec![5, 4]), (9, vec![3]), (11, vec![1])] {
        let mut bench = Bench::new();
        bench.pull(&continuous(8));
        bench.pull(&continuous(4));
        bench.deliver(delivered, 1);
        bench.owner.receivers_changed(ReceiverChange::Appeared, bench.now);

        let (requests, _) = bench.run();
        assert_eq!(Vec::from_iter(requests.iter().map(|(_, it)| it.batch)), expected);
        let replacing = requests.iter().filter(|(header, _)| has_flag(header, REPLACES));
        assert_eq!(replacing.count(), 1);
    }
}

#[test]
fn at_most_two_pulls_are_tracked_for_a_client_that_keeps_sending_overlapping_pulls() {
    let mut bench = Bench::new();
    bench.pull(&continuous(10));
    for _ in 0..1_000 {
        bench.deliver(5, 1);
        assert!(!has_flag(&bench.pull(&continuous(5)), REPLACES));
        assert!(bench.owner.open_requests() <= 2);
    }
}

#[test]
fn the_first_pull_is_flagged_to_replace_older_pulls_only_if_it_asks_for_heartbeats() {
    assert!(has_flag(&Bench::new().pull(&continuous(1)), REPLACES));
    assert!(!has_flag(&Bench::new().pull(&json!({ "batch": 1 })), REPLACES));
}

/// Regression test: after a reconnect, the Java client's next request replaced the requests that
/// the client still counted, and `consume` stalled for more than a minute.
#[test]
fn the_first_pull_of_a_wildcard_subscription_adds_to_the_pulls_of_a_former_connection() {
    let connect = |random| Bench {
        owner: PullOwner::new("A", b"_INBOX.0123456789012345678901.*", random),
        now: Duration::ZERO,
    };
    let former = connect(1 << 20).pull(&continuous(500));
    let mut bench = connect(2 << 20);
    let first = bench.pull(&continuous(65));
    assert!(has_flag(&first, FIRST) && !has_flag(&first, REPLACES));
    assert!(!has_flag(&bench.pull(&continuous(1)), FIRST));
    let timeout = status_with_counts("408 Request Timeout", 435, 0);
    assert_eq!(bench.status(&timeout, &former), StatusAction::RemoveTag);

    // The client has abandoned its requests after two missed heartbeats.
    bench.now += Duration::from_secs(30);
    assert!(has_flag(&bench.pull(&continuous(500)), REPLACES));
}

#[test]
fn two_connections_get_the_same_pull_tag_only_if_they_use_the_same_random_inbox() {
    for (subscription, is_shared) in [
        ("_INBOX.Zu3Kd0PnVb6LqXr1sTaYcE", true),
        ("_INBOX.Zu3Kd0PnVb6LqXr1sTaYcE.*", true),
        ("_INBOX_of_all_workers.>", false),
        ("work", false),
    ] {
        let owners = [1, 2].map(|id| PullOwner::new("A", subscription.as_bytes(), id));
        let [first, second] = owners.map(|mut owner| owner.transmissions.next_tag());
        assert_eq!(first.inbox == second.inbox, is_shared, "{subscription}");
    }
}

/// Regression test: the heartbeat interval of an ended request made the owner forget the other
/// request.
#[test]
fn request_without_heartbeats_is_not_replaced_by_requests_with_heartbeats() {
    let mut bench = Bench::new();
    bench.pull(&json!({ "batch": 1, "expires": 60 * SECOND }));
    let short = json!({ "batch": 1, "expires": SECOND, "idle_heartbeat": SECOND / 2 });
    let first = bench.pull(&short);
    bench.status(&status_with_counts("408 Request Timeout", 1, 0), &first);
    bench.now = Duration::from_secs(4);
    assert!(!has_flag(&bench.pull(&short), REPLACES));
    assert_eq!(bench.owner.open_requests(), 2);
}

#[test]
fn a_missing_heartbeat_causes_one_resend_before_the_client_notices() {
    let mut bench = Bench::new();
    bench.pull(&json!({ "batch": 1, "expires": 600 * SECOND, "idle_heartbeat": 10 * SECOND }));
    bench.now = Duration::from_secs(10);
    assert_eq!(bench.owner.status(b"inbox", HEARTBEAT, bench.now), StatusAction::Deliver);

    assert_eq!(bench.run().0.len(), 1);
    assert_eq!(bench.now, Duration::from_secs(25));
    assert_eq!(bench.owner.deadline(), Some(Duration::from_secs(600) + STATUS_TIMEOUT));
}

/// Regression test: each request that ended twice made the Java client pull twice, until the client
/// occupied all waiting slots.
#[test]
fn a_client_has_one_open_request_throughout_a_long_outage() {
    let mut bench = Bench::new();
    bench.pull(&continuous(9));
    bench.now = Duration::from_secs(15);
    bench.owner.status(b"inbox", HEARTBEAT, bench.now);
    bench.owner.receivers_changed(ReceiverChange::Gone, bench.now);
    bench.run();
    assert_eq!(bench.sent(PullOutcome::Unreachable), []);
    assert_eq!(bench.run(), (vec![], vec![status_with_counts("408 Request Timeout", 9, 0)]));

    for _ in 0..5 {
        let PullAction::Send(header) = bench.publish("next", &continuous(9)) else { panic!() };
        assert!(has_flag(&header, REPLACES));
        assert_eq!(bench.sent(PullOutcome::Unreachable), []);
        assert_eq!(bench.owner.open_requests(), 1);

        // The client pulls again because it has missed two heartbeats.
        while bench.owner.deadline().is_some() {
            assert_eq!(bench.run().1, [""; 0]);
        }
    }
}

#[test]
fn an_unreachable_consumer_yields_a_503_unless_it_has_served_this_continuous_puller() {
    let fetch = json!({ "batch": 1, "expires": SECOND });
    for (was_served, body, outcome, waits) in [
        (true, continuous(1), PullOutcome::Unreachable, true),
        (true, continuous(1), PullOutcome::UnknownConsumer, false),
        (true, fetch, PullOutcome::Unreachable, false),
        (false, continuous(1), PullOutcome::Unreachable, false),
    ] {
        let mut bench = Bench::new();
        if was_served {
            bench.pull(&body);
            bench.deliver(1, 1);
        }
        bench.publish("next", &body);
        assert_eq!(bench.sent(outcome).is_empty(), waits, "{was_served} {body} {outcome:?}");
        assert_eq!(bench.owner.open_requests(), usize::from(waits));
    }
}

/// The new request must wait, because a Go leader does not drop requests that have been replaced.
#[test]
fn new_request_is_deferred_until_a_pending_resend_is_sent() {
    let mut bench = Bench::new();
    bench.pull(&continuous(2));
    assert_eq!(bench.status(LEADERSHIP_CHANGE, b""), StatusAction::Withhold);
    assert_eq!(bench.publish("next", &continuous(3)), PullAction::Defer);
    assert_eq!(Vec::from_iter(bench.run().0.iter().map(|(_, it)| it.batch)), [2, 3]);
}

/// Regression test: each reconnect of a leafnode permanently left one more waiting request at a Go
/// hub.
#[test]
fn the_client_gets_one_timeout_although_an_old_go_server_holds_copies_of_its_request() {
    let mut bench = Bench::new();
    let request = json!({ "batch": 1, "expires": 30 * SECOND });
    bench.pull(&request);
    for _ in 0..2 {
        bench.owner.receivers_changed(ReceiverChange::Appeared, bench.now);
        assert_eq!(bench.run().0.len(), 1);
    }

    let timeout = status_with_counts("408 Request Timeout", 1, 0);
    bench.now = Duration::from_secs(30);
    assert_eq!(bench.status(&timeout, b""), StatusAction::Deliver);
    assert_eq!(bench.status(&timeout, b""), StatusAction::Withhold);
    bench.pull(&request);
    assert_eq!(bench.status(&timeout, b""), StatusAction::Withhold);
    bench.now = Duration::from_secs(60);
    assert_eq!(bench.status(&timeout, b""), StatusAction::Deliver);
}

#[test]
fn final_statuses_from_a_go_server_end_the_tracked_request() {
    let statuses = [
        status_with_counts("408 Request Timeout", 2, 0),
        status_with_counts("409 Message Size Exceeds MaxBytes", 2, 0),
        "NATS/1.0 404 No Messages\r\n\r\n".to_owned(),
        "NATS/1.0 409 Consumer Deleted\r\n\r\n".to_owned(),
    ];
    for status in statuses {
        let mut bench = Bench::new();
        bench.pull(&continuous(3));
        bench.deliver(1, 1);
        assert_eq!(bench.status(&status, b""), StatusAction::Deliver);
        assert_eq!(bench.owner.open_requests(), 0, "{status}");
    }
}

#[test]
fn after_a_pull_that_cannot_be_tracked_statuses_are_passed_on_to_the_client() {
    let long = json!({ "batch": 1, "group": "g".repeat(MAX_REQUEST_BYTES) });
    for (subject, body, times) in [
        ("other", continuous(1), 1),
        ("next", json!({ "batch": "x" }), 1),
        ("next", json!({ "batch": 1, "max_bytes": 9 }), 1),
        ("next", long, 1),
        ("next", continuous(1), MAX_REQUESTS),
    ] {
        let mut bench = Bench::new();
        let first = bench.pull(&continuous(1));
        let last = (0..times).map(|_| bench.publish(subject, &body)).last();
        assert_eq!(last, Some(PullAction::Ignore), "{body}");
        assert_eq!(bench.status(LEADERSHIP_CHANGE, &first), StatusAction::RemoveTag);
        assert_eq!(bench.owner.deadline(), None);
    }
}

#[test]
fn shutdown_sends_a_status_only_for_interrupted_requests() {
    for is_interrupted in [false, true] {
        let mut bench = Bench::new();
        let request = bench.pull(&continuous(4));
        if is_interrupted {
            bench.status(LEADERSHIP_CHANGE, &request);
        }
        let mut effects = Vec::new();
        bench.owner.shut_down(&mut effects);
        let header = status_with_counts("409 Server Shutdown", 4, 0);
        let ended = is_interrupted.then(|| OwnerEffect::Status { reply: "inbox".into(), header });
        assert_eq!(effects, Vec::from_iter(ended));
    }
}

/// Regression test: a Go hub served the probe as a second request, whose messages then waited for
/// `ack_wait`.
#[test]
fn only_requests_known_to_be_lost_are_resent_if_the_consumer_refuses_probes() {
    type Event = fn(&mut Bench, &[u8]);
    let events: [(&str, Event, &[i64]); 7] = [
        ("reconnect", |_, _| {}, &[]),
        ("deferred", |bench, _| _ = bench.publish("next", &continuous(4)), &[4]),
        ("status", |bench, first| _ = bench.status(LEADERSHIP_CHANGE, first), &[7]),
        ("status of Go", |bench, _| _ = bench.status(LEADERSHIP_CHANGE, b""), &[7]),
        ("moved", |it, _| it.owner.receivers_changed(ReceiverChange::Moved, it.now), &[7]),
        (
            "no leader for the probe",
            |bench, _| {
                let (probes, _) = bench.run();
                bench.status(LEADERSHIP_CHANGE, &probes[0].0);
            },
            &[],
        ),
        (
            "link down",
            |bench, _| {
                bench.run();
                bench.sent(PullOutcome::Unreachable);
                bench.publish("next", &continuous(4));
                bench.sent(PullOutcome::Unreachable);
                bench.owner.receivers_changed(ReceiverChange::Appeared, bench.now);
            },
            &[4],
        ),
    ];
    for (name, event, resent) in events {
        let mut bench = Bench::new();
        let first = bench.pull(&continuous(10));
        bench.deliver(3, 1);
        bench.owner.receivers_changed(ReceiverChange::Appeared, bench.now);
        event(&mut bench, &first);
        assert_eq!(bench.refuse_probes(), resent, "{name}");

        bench.owner.receivers_changed(ReceiverChange::Appeared, bench.now);
        assert_eq!(bench.refuse_probes(), [0; 0], "{name}, then a reconnect");
    }
}

/// A consumer of version 0.3 refuses probes, and repeats the tag of the original request.
#[test]
fn a_pull_is_still_tracked_by_its_original_tag_after_the_consumer_refuses_a_probe() {
    let mut bench = Bench::new();
    let first = bench.pull(&continuous(10));
    bench.owner.receivers_changed(ReceiverChange::Appeared, bench.now);
    bench.refuse_probes();
    let timeout = status_with_counts("408 Request Timeout", 10, 0);
    assert_eq!(bench.status(&timeout, &first), StatusAction::RemoveTag);
    assert_eq!(bench.owner.open_requests(), 0);

    let header = b"NATS/1.0\r\nNats-Required-Api-Level: 99\r\n\r\n";
    let pull = PublishedPull { subject: b"next", reply: b"inbox", header, body: b"1" };
    assert_eq!(bench.owner.pull(pull, bench.now, &mut Vec::new()), PullAction::Ignore);
    assert_eq!(bench.status(REFUSAL, b""), StatusAction::Deliver);
}

/// Regression test: the client got "no responders" or nothing instead of the status.
#[test]
fn a_withheld_status_reaches_the_client_once_if_the_resend_fails() {
    fn headers(effects: Vec<OwnerEffect>) -> Vec<String> {
        let header = |effect| match effect {
            OwnerEffect::Status { header, .. } => header,
            other => panic!("{other:?}"),
        };
        effects.into_iter().map(header).collect()
    }

    type Failure = fn(&mut Bench, &[u8]) -> Vec<String>;
    let failures: [(&str, Failure); 5] = [
        ("unreachable", |bench, _| headers(bench.sent(PullOutcome::Unreachable))),
        ("unknown", |bench, _| headers(bench.sent(PullOutcome::UnknownConsumer))),
        ("no answer", |bench, _| bench.run().1),
        ("server down", |bench, probe| match bench.status("NATS/1.0 503\r\n\r\n", probe) {
            StatusAction::Replace(header) => vec![header],
            other => panic!("{other:?}"),
        }),
        ("+NXT", |bench, _| {
            let subject = b"$JS.ACK.S.c.1.1.1.1.0";
            let pull = PublishedPull { subject, reply: b"inbox", header: b"", body: b"+NXT" };
            let mut effects = Vec::new();
            assert_eq!(bench.owner.pull(pull, bench.now, &mut effects), PullAction::Ignore);
            headers(effects)
        }),
    ];
    for (name, failure) in failures {
        let mut bench = Bench::new();
        let first = bench.pull(&json!(5));
        bench.deliver(2, 1);
        let shutdown = status_with_counts("409 Server Shutdown", 3, 0);
        assert_eq!(bench.status(&shutdown, &first), StatusAction::Withhold);
        let probe = bench.run().0.remove(0).0;
        assert_eq!(failure(&mut bench, &probe), [shutdown], "{name}");

        let withdrawn = status_with_counts("409 Request Withdrawn", 3, 0);
        assert_eq!(bench.status(&withdrawn, &probe), StatusAction::Withhold, "{name}");
        assert_eq!(bench.owner.deadline(), None, "{name}");
    }
}

#[test]
fn the_status_of_an_untracked_request_reaches_the_client() {
    let mut bench = Bench::new();
    bench.pull(&json!(1));
    bench.deliver(1, 1);
    assert_eq!(bench.status(LEADERSHIP_CHANGE, b""), StatusAction::Deliver);

    let of_former_connection = b"NATS/1.0\r\nNats-Pull-Owner: a.ffff\r\n\r\n";
    assert_eq!(bench.status(LEADERSHIP_CHANGE, of_former_connection), StatusAction::RemoveTag);
    bench.pull(&continuous(1));
    bench.owner.receivers_changed(ReceiverChange::Appeared, bench.now);
    bench.run();
    assert_eq!(bench.status(LEADERSHIP_CHANGE, of_former_connection), StatusAction::Withhold);
}

#[test]
fn a_pull_that_the_pull_owner_has_timed_out_gets_no_second_status() {
    let mut bench = Bench::new();
    bench.pull(&json!({ "batch": 1, "expires": SECOND }));
    assert_eq!(bench.run().1.len(), 1);
    assert_eq!(bench.status(LEADERSHIP_CHANGE, b""), StatusAction::Withhold);
}

/// Regression test: the stopping server accepted the resent request, and the client received
/// nothing more.
#[test]
fn requests_are_not_resent_to_a_go_server_that_is_shutting_down() {
    let shutdown = status_with_counts("409 Server Shutdown", 4, 0);
    let mut bench = Bench::new();
    bench.pull(&json!(4));
    assert_eq!(bench.status(&shutdown, b""), StatusAction::Deliver);
    assert_eq!(bench.owner.open_requests(), 0);

    bench.pull(&continuous(4));
    assert_eq!(bench.status(&shutdown, b""), StatusAction::Withhold);
    assert_eq!(bench.refuse_probes(), [4]);
    assert!(bench.now > Duration::from_secs(15), "after a missing heartbeat");
}

//! Core messaging.

use super::deployment::Side::{Far, Near};
use super::{Case, Session};
use std::time::Duration;
use support::harness::{cases, eventually};

pub const CASES: &[Case] = &cases![
    messages_arrive_once_and_in_order,
    headers_reply_subjects_and_payloads_pass_unchanged,
    each_matching_subscription_gets_one_copy,
    replies_reach_an_inbox_that_is_new,
    requests_find_no_responder_once_the_service_has_left,
    each_queue_group_gets_a_message_once,
    a_subscription_ends_after_its_maximum,
];

fn messages_arrive_once_and_in_order(s: &mut Session<'_>) {
    for (from, to, subject) in [(Near, Far, "%.out"), (Far, Near, "%.in")] {
        let (mut publisher, mut subscriber) = (s.on(from), s.subscriber(to, subject));
        (0..500).for_each(|n| publisher.send(subject, &n.to_string()));
        (0..500).for_each(|n| _ = subscriber.expect(subject, &n.to_string()));
    }
}

fn headers_reply_subjects_and_payloads_pass_unchanged(s: &mut Session<'_>) {
    let mut subscriber = s.subscriber(Far, "%");
    for payload in [String::new(), "\r\nPING\r\n\0".to_owned(), "0123456789".repeat(100_000)] {
        s.client.send(&s.name, "re.ply", &[("K", "1"), ("k", "ä"), ("K", "2")], payload.as_bytes());
        let message = subscriber.expect("%", &payload);
        assert_eq!(message.header, "NATS/1.0\r\nK: 1\r\nk: ä\r\nK: 2\r\n\r\n");
        assert_eq!(message.reply, "re.ply");
    }
}

fn each_matching_subscription_gets_one_copy(s: &mut Session<'_>) {
    let filters: [(_, &[_]); 3] =
        [("%.a", &["%.a"]), ("%.*", &["%.a", "%.b"]), ("%.>", &["%.a", "%.b", "%.a.b"])];
    let subscribers = filters.map(|(filter, subjects)| (s.subscriber(Near, filter), subjects));
    let mut publisher = s.on(Far);
    ["%", "%.a", "%.b", "%.a.b"].iter().for_each(|subject| publisher.send(subject, "m"));
    publisher.send("%.a", "last");
    for (mut subscriber, subjects) in subscribers {
        subjects.iter().for_each(|subject| _ = subscriber.expect(subject, "m"));
        subscriber.expect("%.a", "last");
    }
}

fn replies_reach_an_inbox_that_is_new(s: &mut Session<'_>) {
    let mut service = s.subscriber(Far, "%");
    for n in 0..20 {
        let inbox = format!("{}.{n}", s.name);
        s.client.send_subscription(&inbox);
        s.client.send(&s.name, &inbox, &[], b"request");
        let request = service.expect("%", "request");
        service.send(&request.reply, "reply");
        s.expect(&inbox, "reply");
    }
}

fn requests_find_no_responder_once_the_service_has_left(s: &mut Session<'_>) {
    assert_eq!(s.client.request(&s.name, "").status(), Some(503));
    for subscription in ["%", "% workers"] {
        drop(s.subscriber(Far, subscription));
        let reply = eventually("a reply", || {
            s.client.try_request(&s.name, &[], b"", Duration::from_millis(200)).ok_or(String::new())
        });
        assert_eq!(reply.status(), Some(503));
    }
}

fn each_queue_group_gets_a_message_once(s: &mut Session<'_>) {
    let groups = [("% both", [Near, Far]), ("% far", [Far, Far])];
    let groups = groups.map(|(group, sides)| sides.map(|side| s.subscriber(side, group)));
    let mut members: Vec<_> = groups.into_iter().flatten().collect();
    members.iter_mut().for_each(|member| member.client.subscribe(&s.expand("%.end")));
    s.deployment.wait_for_interest(Far);
    (0..100).for_each(|n| s.send("%", &n.to_string()));
    s.send("%.end", "");
    for group in members.chunks_mut(2) {
        let mut numbers: Vec<u32> = Vec::new();
        for member in group {
            let next = || member.client.next_message().text().parse::<u32>().ok();
            numbers.extend(std::iter::from_fn(next));
        }
        numbers.sort_unstable();
        assert_eq!(numbers, Vec::from_iter(0..100));
    }
}

fn a_subscription_ends_after_its_maximum(s: &mut Session<'_>) {
    s.client.subscribe(&s.expand("%.end"));
    s.client.subscribe(&s.name);
    s.client.unsubscribe_after(2);
    s.client.flush();
    s.deployment.wait_for_interest(Near);
    let mut publisher = s.on(Far);
    ["%", "%", "%", "%.end"].iter().for_each(|subject| publisher.send(subject, "m"));
    ["%", "%", "%.end"].iter().for_each(|subject| _ = s.expect(subject, "m"));
}

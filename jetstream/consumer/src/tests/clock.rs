//! Running timers keep their duration when the wall clock is set.
//!
//! Deadlines used to stand still for an hour when the clock was set back by one, and all passed at
//! once when it was set forward.

use super::*;
use jetstream_util::time::Timestamp;

const HOUR: Duration = Duration::from_secs(3600);

impl Fixture {
    /// Sets the clock, as the driver does.
    fn set_clock(&mut self, to: Timestamp) {
        self.consumer.clock_stepped(self.now.set_wall(to));
    }
}

/// Calls the test with a clock that is set back, and one that is set forward.
fn both_ways(test: impl Fn(&dyn Fn(&mut Fixture))) {
    test(&|fixture| fixture.set_clock(fixture.now.wall.saturating_sub(HOUR)));
    test(&|fixture| fixture.set_clock(fixture.now.wall.saturating_add(HOUR)));
}

#[test]
fn requests_expire_and_get_heartbeats_on_time_after_a_clock_step() {
    both_ways(|step| {
        let mut fixture = Fixture::new(pull(|_| {}));
        fixture.pull("r", r#"{"batch":1,"expires":10000000000,"idle_heartbeat":3000000000}"#);
        fixture.advance(Duration::from_secs(2));
        step(&mut fixture);
        assert!(fixture.take_statuses().is_empty());
        fixture.advance(Duration::from_secs(1));
        assert_eq!(fixture.take_statuses().len(), 1, "a heartbeat");
        fixture.advance(Duration::from_millis(6_900));
        assert_eq!(fixture.take_statuses().len(), 2, "two more");
        fixture.advance(Duration::from_millis(200));
        let last = ("r".to_owned(), "408 Request Timeout".to_owned());
        assert_eq!(fixture.take_statuses(), [last]);
    });
}

#[test]
fn messages_are_redelivered_on_time_after_a_clock_step() {
    both_ways(|step| {
        let mut fixture = Fixture::new(push(|config| config.ack_wait = 30_000_000_000));
        fixture.publish_many(1);
        assert_eq!(fixture.take_sequences(), [1]);
        fixture.advance(Duration::from_secs(20));
        step(&mut fixture);
        fixture.advance(Duration::from_secs(9));
        assert_eq!(fixture.take_sequences(), [0; 0]);
        fixture.advance(Duration::from_secs(2));
        assert_eq!(fixture.take_sequences(), [1]);
    });
}

#[test]
fn push_consumers_send_heartbeats_on_time_after_a_clock_step() {
    both_ways(|step| {
        let mut fixture = Fixture::new(push(|config| config.idle_heartbeat = 5_000_000_000));
        fixture.advance(Duration::from_secs(3));
        step(&mut fixture);
        fixture.take_statuses();
        fixture.advance(Duration::from_secs(11));
        assert_eq!(fixture.take_statuses().len(), 2);
    });
}

#[test]
fn inactive_consumers_expire_on_time_after_a_clock_step() {
    both_ways(|step| {
        let mut fixture = Fixture::new(pull(|config| config.inactive_threshold = 60_000_000_000));
        fixture.advance(Duration::from_secs(30));
        step(&mut fixture);
        fixture.advance(Duration::from_secs(25));
        assert!(fixture.others.is_empty());
        fixture.advance(Duration::from_secs(10));
        assert!(fixture.others.contains(&ConsumerEffect::Delete));
    });
}

//! Killing the process does not change any schedule.

use super::*;
use crate::schedules::Schedules;

const HOURLY: &str = "NATS/1.0\r\nNats-Schedule: @every 1h\r\nNats-Schedule-Target: out\r\n\r\n";

/// The header of a message that the schedule on `subject` has published.
pub(super) fn firing(subject: &str, next: &str) -> String {
    format!("NATS/1.0\r\nNats-Scheduler: {subject}\r\nNats-Schedule-Next: {next}\r\n\r\n")
}

fn scheduling() -> Rig {
    Rig::small(400, |config| config.allow_msg_schedules = true)
}

fn schedules(rig: &mut Rig) -> &mut Schedules {
    rig.store().expiry.schedules_mut().unwrap()
}

/// Kills the store, keeps it down for longer than the interval of its schedules, and checks that
/// the schedules are unchanged.
fn kill_and_compare(rig: &mut Rig, context: &str) {
    let before = schedules(rig).encode(0);
    rig.store().sync().unwrap();
    rig.close_roughly();
    rig.wait(5_000.0);
    rig.assert_same_without_summaries(context);
    rig.open();
    schedules(rig).check_invariants();
    assert_eq!(schedules(rig).encode(0), before, "{context}");
}

#[test]
fn schedules_that_are_pending_fired_or_cancelled_keep_that_state_after_a_kill() {
    for has_file in [false, true] {
        let mut rig = scheduling();
        for subject in ["missed", "cancelled", "fired", "ended"] {
            rig.put_with(subject, HOURLY, "");
        }
        if has_file {
            rig.reopen();
        }

        rig.put_many("other", 50);
        rig.put("cancelled", "plain");
        rig.put_with("out", &firing("fired", "2100-01-01T00:00:00Z"), "");
        rig.put_with("out", &firing("ended", "purge"), "");
        rig.put_many("other", 50);
        rig.sum_up();
        kill_and_compare(&mut rig, &format!("with a file: {has_file}"));
        assert_eq!(schedules(&mut rig).len(), 2);
    }
}

#[test]
fn schedules_survive_a_kill_after_random_removals() {
    for seed in jetstream_util::seeds::chosen(0..6_u64) {
        let mut random = TestRandom(seed);
        let mut rig = scheduling();
        for step in 0..300 {
            let subject = format!("plan.{}", random.below(6));
            let fired = firing(&subject, &format!("2100-01-01T00:00:{:02}Z", step % 60));
            let (header, to) = match random.below(6) {
                0 | 1 => (HOURLY, subject.as_str()),
                2 => ("", subject.as_str()),
                _ => (fired.as_str(), "out"),
            };
            let stored = rig.put_with(to, header, "payload");

            match random.below(8) {
                0..=3 => assert!(rig.remove(stored)),
                4 => assert!(rig.store().erase(seq(stored), &mut TestRandom(1)).unwrap()),
                _ => {}
            }
            match random.below(30) {
                0 => rig.reopen(),
                1 => rig.sum_up(),
                2 if rig.store().blocks.len() > 1 => {
                    let position = rig.store().blocks.len() - 2;
                    rig.store().rewrite_live(position).unwrap();
                }
                3 | 4 => kill_and_compare(&mut rig, &format!("seed {seed} step {step}")),
                _ => {}
            }
        }
    }
}

#[test]
fn cancelled_schedule_in_a_stale_schedule_file_does_not_fire() {
    let mut rig = scheduling();
    rig.put_with("plan", HOURLY, "");
    let outdated = schedules(&mut rig).encode(3);
    rig.put("plan", "plain");
    rig.write_file("sched.db", &outdated);
    rig.kill_after_sync();
    assert_eq!(schedules(&mut rig).len(), 1);

    rig.tick_after(5_000.0);
    assert!(!rig.effects().iter().any(|it| matches!(it, StoreEffect::Publish { .. })));
    assert!(schedules(&mut rig).is_empty());
}

/// Regression test: the file was ignored but not removed, and the next recovery assumed that it
/// covered the new messages.
#[test]
fn schedule_file_ahead_of_the_store_does_not_hide_new_schedules() {
    let mut rig = scheduling();
    rig.put("other", "stays");
    let ahead = schedules(&mut rig).encode(4);
    rig.write_file("sched.db", &ahead);
    rig.kill_after_sync();

    for subject in ["one", "two", "three"] {
        rig.put_with(subject, HOURLY, "");
    }
    rig.kill_after_sync();
    assert_eq!(schedules(&mut rig).len(), 3);
}

#[test]
fn a_truncation_removes_the_schedules_of_its_messages() {
    let mut rig = scheduling();
    rig.put_with("stays", HOURLY, "");
    rig.put_with("goes", HOURLY, "");
    let now = rig.time();
    rig.store().truncate(seq(1), now).unwrap();
    assert_eq!(schedules(&mut rig).len(), 1);
}

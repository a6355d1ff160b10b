//! A crash at any disk call of a workload leaves the result of some prefix of the workload's
//! writes.

use super::*;
use jetstream_disk::Fault;

/// A model of the result of writes, without files.
#[derive(Clone, Debug, Default, PartialEq)]
struct Model {
    hard_state: HardState,
    start: Position,
    entries: Vec<Position>,
}

impl Model {
    fn apply(&mut self, write: &LogWrite) {
        match write {
            LogWrite::HardState(state) => self.hard_state = *state,
            LogWrite::Append(record) => self.entries.push(record.entry.position()),
            LogWrite::Truncate(last) => self.entries.retain(|entry| entry.index <= *last),
            LogWrite::Install(snapshot) => {
                self.start = snapshot.last;
                self.entries.clear();
            }
            LogWrite::Compact(snapshot) => {
                self.start = snapshot.last;
                self.entries.retain(|entry| entry.index > snapshot.last.index);
            }
            LogWrite::Peers(_) | LogWrite::Condition(_) => {}
        }
    }
}

/// Returns the batches of writes in a member's life: a leader's entries, another leader that
/// truncates them, snapshots, and a leader's snapshot beyond the log's end.
fn workload() -> Vec<Vec<LogWrite>> {
    let voted = |term, number| {
        LogWrite::HardState(HardState { term: Term(term), vote: Some(peer(number)) })
    };
    let append = |previous: (u64, u64), term, data| {
        LogWrite::Append(entry(Position::new(previous.0, previous.1), term, data))
    };
    vec![
        vec![voted(1, 1), append((0, 0), 1, "a"), append((1, 1), 1, "b")],
        vec![append((1, 2), 1, "c"), append((1, 3), 1, "d")],
        vec![voted(2, 2), LogWrite::Truncate(Index(2)), append((1, 2), 2, "other c")],
        vec![append((2, 3), 2, "other d"), append((2, 4), 2, "e")],
        vec![LogWrite::Compact(snapshot(Position::new(2, 4)))],
        vec![append((2, 5), 2, "f"), LogWrite::Peers(members())],
        vec![voted(4, 3), LogWrite::Install(snapshot(Position::new(3, 12)))],
        vec![append((3, 12), 4, "g"), append((4, 13), 4, "h")],
        vec![voted(5, 1), LogWrite::Truncate(Index(12)), append((3, 12), 5, "other g")],
    ]
}

/// Checks that the recovered state matches some prefix of the writes that includes all durable
/// writes.
fn check(found: &RecoveredState, states: &[Model], durable: usize, context: &str) {
    let synced = &states[durable];
    let explains = |state: &Model| {
        // Compare `LogSummary` values: the start position and the index at which each term begins
        // determine the position of every entry.
        let is_prefix = |positions: &[Position]| {
            let mut log = LogSummary::new(state.start);
            let mut previous = state.start;
            for position in positions {
                let mut record = entry(previous, position.term.0, "").entry.clone();
                record.entries.clear();
                log.push(&record);
                previous = *position;
            }
            log == found.log
        };
        let kept = state.entries.iter().zip(&synced.entries).take_while(|(a, b)| a == b).count();
        let kept = if state.start == synced.start { kept } else { 0 };
        (kept..=state.entries.len()).any(|len| is_prefix(&state.entries[..len]))
    };
    assert!(states[durable..].iter().any(explains), "{context}: {found:?} after {synced:?}");
    let votes = states[durable..].iter().map(|state| state.hard_state);
    assert!(votes.into_iter().any(|vote| vote == found.hard_state), "{context}: {found:?}");
}

/// Runs the workload until the disk crashes. Returns how many writes were durable, and the state
/// after each write.
fn run(disk: &SimDisk, open: &dyn Fn() -> LogOptions) -> (usize, Vec<Model>) {
    let mut states = vec![Model::default()];
    let mut durable = 0;
    let Ok((mut log, _)) = GroupLog::open(open(), at(0)) else { return (0, states) };
    for batch in workload() {
        for write in &batch {
            let mut state = states.last().expect("there is a first").clone();
            state.apply(write);
            states.push(state);
        }
        if !write(&mut log, &batch, at(0)) {
            assert!(disk.is_crashed());
            break;
        }
        durable = states.len() - 1;
    }
    (durable, states)
}

fn crash_everywhere(keys: Option<Keys>) {
    let whole = SimDisk::new(0);
    let options_on = |disk: &SimDisk| LogOptions { keys: keys.clone(), ..options(disk, GROUP) };
    run(&whole, &|| options_on(&whole));
    let calls = whole.calls();
    assert!(calls > 100, "{calls}");
    for call in 0..calls {
        let disk = SimDisk::new(call);
        disk.set_fault(call, Fault::Crash);
        let (durable, states) = run(&disk, &|| options_on(&disk));
        disk.power_loss();
        let context = format!("crash at call {call} of {calls}");
        let (mut log, found) =
            GroupLog::open(options_on(&disk), at(1)).unwrap_or_else(|e| panic!("{context}: {e}"));
        check(&found, &states, durable, &context);
        assert_eq!(found.condition, Condition::Sound, "{context}");
        // The log accepts further entries.
        let next = LogWrite::Append(entry(found.log.last(), 9, "next"));
        assert!(write(&mut log, &[next], at(1)), "{context}");
        let (_, again) = GroupLog::open(options_on(&disk), at(2)).expect(&context);
        assert_eq!(again.log.last().term, Term(9), "{context}");
    }
}

#[test]
#[ignore = "long"]
fn a_crash_at_any_call_leaves_a_prefix_of_the_writes() {
    crash_everywhere(None);
}

#[test]
#[ignore = "long"]
fn a_crash_at_any_call_leaves_a_prefix_of_the_writes_of_an_encrypted_log() {
    let keys = Keys { current: "key".into(), previous: String::new(), cipher: Cipher::Aes };
    crash_everywhere(Some(keys));
}

#[test]
fn a_crash_while_a_log_is_opened_loses_nothing() {
    let disk = SimDisk::new(5);
    let (durable, states) = run(&disk, &|| options(&disk, GROUP));
    disk.power_loss();
    for call in 0.. {
        let copy = disk.fork(call);
        copy.set_fault(call, Fault::Crash);
        let opened = GroupLog::open(options(&copy, GROUP), at(1));
        if !copy.is_crashed() {
            opened.expect("nothing fails");
            break;
        }
        drop(opened);
        copy.power_loss();
        let (_, found) = GroupLog::open(options(&copy, GROUP), at(1)).expect("opened");
        check(&found, &states, durable, &format!("crash at call {call} of the opening"));
    }
}

#[test]
#[ignore = "long"]
fn a_full_disk_fails_the_log_and_loses_nothing_that_was_confirmed() {
    let whole = SimDisk::new(0);
    run(&whole, &|| options(&whole, GROUP));
    for room in (0..whole.used() + 400).step_by(7) {
        let disk = SimDisk::new(room);
        disk.set_capacity(Some(room));
        let mut states = vec![Model::default()];
        let mut durable = 0;
        if let Ok((mut log, _)) = GroupLog::open(options(&disk, GROUP), at(0)) {
            for batch in workload() {
                for write in &batch {
                    let mut state = states.last().expect("there is a first").clone();
                    state.apply(write);
                    states.push(state);
                }
                if !write(&mut log, &batch, at(0)) {
                    let failure = log.failure().expect("it says why");
                    assert!(matches!(failure, StoreError::NoSpace(_)), "{failure}");
                    assert!(log.begin(at(9)).is_none(), "a failed log does nothing");
                    break;
                }
                durable = states.len() - 1;
            }
        }
        disk.set_capacity(None);
        let (_, found) = GroupLog::open(options(&disk, GROUP), at(1)).expect("there is room");
        check(&found, &states, durable, &format!("with room for {room} bytes"));
    }
}

use super::*;
use crate::conformance;
use crate::conformance::{Bench, Maker, START, Zeros, sequence};
use crate::deletes::{DeleteBlock, ReplicatedState};
use crate::filter::SubjectFilter;
use crate::{DiscardNewCheck, NewMessage, PurgeRequest, SnapshotRequest, Store};
use jetstream_api::types::{SimpleState, StreamSequence};
use proptest::prelude::*;
use std::collections::BTreeMap;
use std::time::Duration;

fn memory(config: StreamConfig) -> StreamConfig {
    StreamConfig { storage: StorageType::Memory, ..config }
}

pub(super) fn make(config: StreamConfig) -> Box<dyn Store> {
    Box::new(MemoryStore::new(memory(config)).expect("memory storage"))
}

fn bench(config: StreamConfig) -> Bench {
    let maker: Maker<'_> = &make;
    Bench::new(maker, config)
}

#[test]
fn memory_store_refuses_a_file_storage_configuration() {
    let config = StreamConfig { storage: StorageType::File, ..StreamConfig::default() };
    let refused = MemoryStore::new(config.clone()).map(|_| ());
    assert_eq!(refused, Err(StoreError::MemoryStorageRequired));
    let mut bench = bench(conformance::config());
    assert_eq!(bench.store.update_config(config, START), Err(StoreError::MemoryStorageRequired));
}

#[test]
fn accounted_size_of_a_message_is_its_parts_plus_sixteen_bytes() {
    let mut bench = bench(conformance::config());
    let stored = bench.put_full("foo", "unit:litre", b"Hello World", MessageTtl::Unset);
    assert_eq!(stored.expect("stored").bytes, 3 + 10 + 11 + 16);
}

#[test]
fn messages_with_ttl_never_are_visited_by_only_one_expiry_pass() {
    let config =
        StreamConfig { max_age: 1_000_000_000, allow_msg_ttl: true, ..conformance::config() };
    let mut bench = bench(config);
    for _ in 0..1_000 {
        let header = "NATS/1.0\r\nNats-TTL: never\r\n\r\n";
        bench.put_full("foo", header, b"", MessageTtl::Never).expect("stored");
    }
    let expire_one = |bench: &mut Bench| {
        bench.put("bar");
        bench.now = bench.now.saturating_add(Duration::from_secs(3));
        jetstream_util::work_counter::of(|| bench.store.tick(bench.now).expect("open")).0
    };
    assert!(expire_one(&mut bench) >= 1_000);
    assert!(expire_one(&mut bench) < 500);
    assert_eq!(bench.ends(), (1, 1_002, 1_000));

    bench.store.truncate(sequence(50), bench.now).expect("open");
    expire_one(&mut bench);
    assert_eq!(bench.ends(), (1, 51, 50));
}

#[test]
fn bytes_limit_drops_the_oldest() {
    let size = 3 + 512 + 16;
    let mut bench = bench(StreamConfig { max_bytes: size * 1024, ..conformance::config() });
    for _ in 0..1034 {
        bench.put_full("foo", "", &[0; 512], MessageTtl::Unset).expect("stored");
    }
    assert_eq!(bench.ends(), (11, 1034, 1024));
    assert_eq!(bench.state().bytes, 1024 * size as u64);
}

#[test]
fn unknown_sequences_are_not_found_and_removing_them_is_no_error() {
    let mut bench = bench(conformance::config());
    bench.put_many("foo", 3);
    bench.remove([2]);
    for absent in [0, 2] {
        assert_eq!(bench.store.load(sequence(absent)), Ok(None));
    }
    for absent in [0, 2, 9] {
        assert_eq!(bench.store.remove(sequence(absent)), Ok(false));
        assert_eq!(bench.store.erase(sequence(absent), &mut Zeros), Ok(false));
    }
}

#[test]
fn filtered_state_past_the_end_is_zero() {
    let mut bench = bench(conformance::config());
    bench.put_many("foo", 3);
    let state = bench.store.filtered_state(sequence(4), &SubjectFilter::All);
    assert_eq!(state, Ok(SimpleState::default()));
}

#[test]
fn subject_totals_are_counted_and_an_empty_filter_matches_nothing() {
    let mut bench = bench(conformance::config());
    for number in 0..300 {
        bench.put(if number % 3 == 0 { "foo.a" } else { "bar.a" });
    }
    let totals = |bench: &mut Bench, filter: &str| -> Vec<(String, u64)> {
        let totals = bench.store.subjects_totals(filter.as_bytes()).expect("open");
        let text = |subject: Box<[u8]>| String::from_utf8(subject.into()).expect("text");
        totals.into_iter().map(|(subject, total)| (text(subject), total)).collect()
    };
    let (foo, bar) = (("foo.a".to_owned(), 100), ("bar.a".to_owned(), 200));
    assert_eq!(totals(&mut bench, "foo.a"), std::slice::from_ref(&foo));
    assert_eq!(totals(&mut bench, "bar.*"), std::slice::from_ref(&bar));
    assert_eq!(totals(&mut bench, "*.*"), [bar.clone(), foo.clone()]);
    assert_eq!(totals(&mut bench, ">"), [bar, foo]);
    assert_eq!(totals(&mut bench, ""), []);
}

#[test]
fn purge_to_a_sequence_inside_the_stream_is_unsupported() {
    let mut store = MemoryStore::new(memory(conformance::config())).expect("memory storage");
    for _ in 0..3 {
        let message = NewMessage { subject: b"foo", ..NewMessage::default() };
        store.store_message(message, START).expect("stored");
    }
    assert_eq!(store.purge_to(2), Err(StoreError::PartialPurgeUnsupported));
}

#[test]
fn a_memory_store_does_not_support_snapshots_and_can_be_stopped_twice() {
    let mut bench = bench(conformance::config());
    let snapshot = bench.store.snapshot(SnapshotRequest::default()).map(|_| ());
    assert_eq!(snapshot.map_err(|error| error.to_string()), Err("no impl".to_owned()));
    assert_eq!(bench.store.stop(START), Ok(()));
    assert_eq!(bench.store.stop(START), Ok(()));
    assert_eq!(bench.store.delete(), Ok(()));
}

#[test]
fn subject_that_cannot_be_indexed_is_stored_but_not_found_by_subject() {
    let mut bench = bench(conformance::config());
    bench.put("foo.\u{7f}");
    bench.put("foo.a");
    assert_eq!(bench.state().num_subjects, 1);
    assert_eq!(
        bench.store.load(sequence(1)).expect("readable").map(|m| m.subject().to_vec()),
        Some(b"foo.\x7f".into())
    );
    assert_eq!(bench.pending(1, "foo.*", false), 1);
    bench.remove([1, 2]);
    assert_eq!(bench.ends(), (3, 2, 0));
}

#[test]
fn huge_sequence_gap_is_encoded_as_one_delete_range() {
    let mut bench = bench(conformance::config());
    bench.put("foo");
    let count = 1 << 50;
    bench.store.skip_many(sequence(2), count, START).expect("next");
    bench.put("foo");
    assert_eq!(bench.store.fast_state().num_deleted, count);
    let encoded = bench.store.encoded_state(0).expect("open");
    let state = ReplicatedState::decode(&encoded).expect("valid");
    assert_eq!(state.deleted, [DeleteBlock::Range { first: 2, count }]);
    assert_eq!(bench.pending(2, "foo", false), 1);
    let start = sequence(u64::MAX);
    assert_eq!(bench.store.skip_many(start, 1, START), Err(StoreError::SequenceMismatch));
    assert_eq!(
        bench.store.skip_many(sequence(0), u64::MAX, START),
        Err(StoreError::SequencesExhausted)
    );
}

#[test]
fn replicated_message_already_past_max_age_expires_promptly() {
    let max_age = 3_600_000_000_000;
    let mut bench = bench(StreamConfig { max_age, ..conformance::config() });
    bench.now = START.saturating_add(Duration::from_secs(7200));
    let message = NewMessage { subject: b"foo", ..NewMessage::default() };
    let check = DiscardNewCheck::Skip;
    let now = bench.now;
    bench.store.store_raw_message(message, sequence(1), START.wall, check, now).expect("next");
    bench.run(Duration::from_millis(250));
    assert_eq!(bench.ends(), (2, 1, 0));
}

#[test]
fn many_expired_messages_are_removed_in_several_passes() {
    let mut bench = bench(StreamConfig { max_age: 1_000_000_000, ..conformance::config() });
    bench.put_many("foo", 25_000);
    let deadline = bench.store.next_deadline(bench.now).expect("armed");
    bench.store.tick(bench.now.advanced_to(deadline)).expect("open");
    assert_eq!(bench.store.fast_state().messages, 15_000);
    assert_eq!(bench.store.next_deadline(bench.now), Some(deadline));
    bench.run(Duration::from_secs(2));
    assert_eq!(bench.store.fast_state().messages, 0);
}

#[test]
fn many_removals_are_proposed_in_several_passes() {
    let mut bench = bench(StreamConfig { max_age: 1_000_000_000, ..conformance::config() });
    bench.store.set_proposes_expiry(true);
    bench.put_many("foo", 10_500);
    bench.effects();
    bench.pass(Duration::from_secs(2));
    for proposals in [10_000, 500] {
        bench.store.tick(bench.now).expect("open");
        let mut effects = bench.effects();
        effects.retain(|effect| matches!(effect, StoreEffect::ProposeRemoval { .. }));
        assert_eq!(effects.len(), proposals);
    }
}

#[test]
fn removing_a_message_also_removes_its_ttl_timer() {
    let config = StreamConfig { allow_msg_ttl: true, ..conformance::config() };
    let mut store = MemoryStore::new(memory(config)).expect("memory storage");
    let header = b"NATS/1.0\r\nNats-TTL: 1h\r\n\r\n";
    let ttl = MessageTtl::Seconds(3_600);
    let message = NewMessage { subject: b"foo", header, payload: b"", ttl };
    store.store_message(message, START).expect("stored");
    assert_eq!(store.wheel.as_ref().map(TimeWheel::is_empty), Some(false));
    assert_eq!(store.remove(sequence(1)), Ok(true));
    assert_eq!(store.wheel.as_ref().map(TimeWheel::is_empty), Some(true));
}

/// The operations of the model test. A pick is reduced modulo the number of available choices.
#[derive(Clone, Debug)]
enum Op {
    Put(u8),
    Skip(u8),
    Remove(u64),
    Purge { subject: u8, below: u64, keep: u64 },
    Compact(u64),
    Truncate(u64),
    Probe(u64),
}

fn op() -> impl Strategy<Value = Op> {
    prop_oneof![
        20 => any::<u8>().prop_map(Op::Put),
        2 => any::<u8>().prop_map(Op::Skip),
        8 => any::<u64>().prop_map(Op::Remove),
        1 => (any::<u8>(), any::<u64>(), 0_u64..5)
            .prop_map(|(subject, below, keep)| Op::Purge { subject, below, keep }),
        1 => any::<u64>().prop_map(Op::Compact),
        1 => any::<u64>().prop_map(Op::Truncate),
        6 => any::<u64>().prop_map(Op::Probe),
    ]
}

const SUBJECTS: [&str; 6] = ["foo.a", "foo.b", "foo.a.b", "bar.a", "bar.b", "baz"];
const FILTERS: [&[&str]; 9] = [
    &[">"],
    &["foo.a"],
    &["foo.*"],
    &["foo.>"],
    &["*.a"],
    &["baz", "bar.*"],
    &["foo.a", "foo.*", "*.b"],
    &["none"],
    &["none.*", "none"],
];

/// A minimal reference store that maps sequences to subjects.
#[derive(Default)]
struct Model {
    messages: BTreeMap<u64, &'static str>,
    last: u64,
}

impl Model {
    fn first(&self) -> u64 {
        self.messages.first_key_value().map_or(self.last + 1, |(first, _)| *first)
    }

    fn matching(&self, filter: &SubjectFilter, from: u64) -> Vec<u64> {
        let matches = |(_, subject): &(&u64, &&'static str)| filter.matches(subject.as_bytes());
        self.messages.range(from..).filter(matches).map(|(number, _)| *number).collect()
    }

    fn probe(&self, store: &mut MemoryStore, start: u64) {
        for filters in FILTERS {
            let filter = SubjectFilter::any(filters);
            let from = self.matching(&filter, start);
            let next = store.find_next(&filter, start);
            assert_eq!(next.sequence().get(), from.first().copied().unwrap_or(self.last));
            let all = self.matching(&filter, 0);
            let before = all.iter().rev().find(|number| **number <= start);
            let previous = store.find_previous(&filter, start);
            assert_eq!(previous.found().map(|m| m.sequence().get()), before.copied());
            let state = store.state_from(start, &filter);
            assert_eq!(state.messages, from.len() as u64, "{filters:?} from {start}");
            if !filter.is_all() {
                assert_eq!(state.first.get(), from.first().copied().unwrap_or(0));
                assert_eq!(state.last.get(), from.last().copied().unwrap_or(0));
            }
            let mut last: BTreeMap<&str, u64> = BTreeMap::new();
            for number in &all {
                last.insert(self.messages[number], *number);
            }
            let ending = last.values().filter(|number| **number >= start).count();
            assert_eq!(store.subjects_ending_from(start, &filter), ending as u64);
            let mut lasts = BTreeMap::new();
            filter.visit(&store.subjects, |subject, state| {
                assert_eq!(lasts.insert(subject.to_vec(), state.last), None);
                true
            });
            let lasts: Vec<u64> = lasts.into_values().collect();
            assert_eq!(lasts, last.values().copied().collect::<Vec<_>>());
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(200))]
    #[test]
    #[ignore = "long"]
    fn memory_store_matches_a_model_under_random_operations(
        limit in 0_i64..4,
        ops in prop::collection::vec(op(), 0..150),
    ) {
        let config = StreamConfig { max_msgs_per_subject: limit, ..conformance::config() };
        let mut store = MemoryStore::new(memory(config)).expect("memory storage");
        let mut model = Model::default();
        let mut pushed = false;
        for op in ops {
            match op {
                Op::Put(pick) => {
                    let subject = SUBJECTS[usize::from(pick) % SUBJECTS.len()];
                    let message = NewMessage { subject: subject.as_bytes(), ..NewMessage::default() };
                    store.store_message(message, START).expect("no limit refuses");
                    model.last += 1;
                    model.messages.insert(model.last, subject);
                    let held: Vec<u64> = model.matching(&SubjectFilter::new(subject), 0);
                    if limit > 0 && held.len() as i64 > limit {
                        model.messages.remove(&held[0]);
                    }
                    pushed = true;
                }
                Op::Skip(count) => {
                    store.skip_many(StreamSequence::ZERO, u64::from(count), START).expect("room");
                    model.last += u64::from(count);
                    pushed |= count > 0;
                }
                Op::Remove(pick) => {
                    let number = pick % (model.last + 2);
                    let removed = store.remove(number.into()).expect("open");
                    prop_assert_eq!(removed, model.messages.remove(&number).is_some());
                }
                Op::Purge { subject, below, keep } => {
                    let filter = SubjectFilter::any(FILTERS[1 + usize::from(subject) % 8]);
                    let below = below % (model.last + 3);
                    let all = model.matching(&filter, 0);
                    let max = (all.len() as u64).saturating_sub(keep) as usize;
                    let gone: Vec<u64> = all
                        .into_iter()
                        .filter(|number| below == 0 || *number < below)
                        .take(max)
                        .collect();
                    let request = PurgeRequest { filter, below: below.into(), keep };
                    prop_assert_eq!(store.purge_matching(&request), Ok(gone.len() as u64));
                    gone.iter().for_each(|number| { model.messages.remove(number); });
                }
                Op::Compact(pick) if pushed => {
                    let to = 1 + pick % (model.last + 2);
                    let kept = model.messages.split_off(&to);
                    let gone = std::mem::replace(&mut model.messages, kept);
                    prop_assert_eq!(store.compact(to.into()), Ok(gone.len() as u64));
                    model.last = model.last.max(to - 1);
                }
                Op::Truncate(pick) if model.last > 0 => {
                    let to = 1 + pick % model.last;
                    store.truncate(to.into(), START).expect("open");
                    model.messages.split_off(&(to + 1));
                    model.last = to;
                }
                Op::Compact(_) | Op::Truncate(_) => {}
                Op::Probe(pick) => model.probe(&mut store, pick % (model.last + 3)),
            }
            while store.poll_effect().is_some() {}
            store.check_invariants();
            let state = store.fast_state();
            prop_assert_eq!(state.messages, model.messages.len() as u64);
            prop_assert_eq!(state.last_seq.get(), model.last);
            if pushed {
                prop_assert_eq!(state.first_seq.get(), model.first());
            }
        }
    }
}

#[test]
fn sparse_matches_are_found_after_appends_removals_and_truncations() {
    let mut bench = bench(conformance::config());
    let filter = SubjectFilter::new("bar.*");
    let next = |bench: &mut Bench, start: u64| {
        let found = bench.store.load_next(&filter, sequence(start)).expect("open").found();
        found.map(|message| message.sequence().get())
    };
    for round in 0..5 {
        bench.put_many("foo", 200);
        bench.put(&format!("bar.{}", round % 3));
    }
    // 201 bar.0, 402 bar.1, 603 bar.2, 804 bar.0, 1005 bar.1
    for (start, found) in [(0, 201), (202, 402), (403, 603), (604, 804), (805, 1005)] {
        assert_eq!(next(&mut bench, start), Some(found));
    }
    assert_eq!(next(&mut bench, 1006), None);
    assert_eq!(next(&mut bench, 300), Some(402), "back again");
    bench.remove([603]);
    assert_eq!(next(&mut bench, 403), Some(804), "what is removed is passed");
    bench.put_many("foo", 100);
    let new = bench.put("bar.new");
    assert_eq!(next(&mut bench, 805), Some(1005));
    assert_eq!(next(&mut bench, 1006), Some(new), "a subject that was not there");
    let other = SubjectFilter::new("bar.*.x");
    assert_eq!(bench.store.load_next(&other, sequence(1)).expect("open").found(), None);
    // After a truncation, a search must find the new messages that reuse the sequences.
    assert_eq!(next(&mut bench, 403), Some(804));
    bench.store.truncate(sequence(700), START).expect("open");
    bench.put_many("foo", 300);
    assert_eq!(next(&mut bench, 700), None);
    let last = bench.put("bar.1");
    assert_eq!(next(&mut bench, 700), Some(last));
    assert_eq!(next(&mut bench, 1), Some(201));
}

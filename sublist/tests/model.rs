//! Tests the sublist against a naive model, with random sequences of changes and queries.

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};

use proptest::prelude::*;
use proptest::test_runner::RngSeed;
use sublist::subject::{is_valid_literal_subject, match_literal};
use sublist::{Matches, Sublist, SublistError, Subscription};

#[derive(Debug)]
struct Sub {
    number: usize,
    subject: String,
    queue: Option<String>,
    weight: AtomicU32,
}

impl Subscription for Sub {
    fn subject(&self) -> &[u8] {
        self.subject.as_bytes()
    }

    fn queue(&self) -> Option<&[u8]> {
        self.queue.as_ref().map(String::as_bytes)
    }

    fn weight(&self) -> u32 {
        self.weight.load(Ordering::Relaxed)
    }
}

/// Returns whether a subject may be subscribed to. This is an independent, simple implementation.
fn is_valid(subject: &str) -> bool {
    let tokens: Vec<_> = subject.split('.').collect();
    let last = tokens.len() - 1;
    tokens.iter().enumerate().all(|(i, t)| !t.is_empty() && (*t != ">" || i == last))
}

/// Returns whether a subscription's filter matches a published subject.
fn fits(subject: &[&str], filter: &[&str]) -> bool {
    if subject.iter().any(|t| t.is_empty()) {
        return false;
    }
    match (subject, filter) {
        ([], []) => true,
        ([_, ..], [">"]) => true,
        ([_, subject @ ..], ["*", filter @ ..]) => fits(subject, filter),
        ([s, subject @ ..], [f, filter @ ..]) => s == f && fits(subject, filter),
        _ => false,
    }
}

#[derive(Default)]
struct Model {
    subs: Vec<Arc<Sub>>,
}

impl Model {
    /// Returns the numbers of the plain subscriptions, and each queue group with its members'
    /// numbers repeated by weight. All lists are sorted.
    fn expected(&self, selected: impl Fn(&str) -> bool) -> (Vec<usize>, Vec<(String, Vec<usize>)>) {
        let mut plain = Vec::new();
        let mut queues = std::collections::BTreeMap::<String, Vec<usize>>::new();
        for sub in self.subs.iter().filter(|s| selected(&s.subject)) {
            match &sub.queue {
                None => plain.push(sub.number),
                Some(q) => {
                    let slots = sub.weight.load(Ordering::Relaxed) as usize;
                    if slots > 0 {
                        let group = queues.entry(q.clone()).or_default();
                        group.extend(std::iter::repeat_n(sub.number, slots));
                    }
                }
            }
        }
        plain.sort_unstable();
        queues.values_mut().for_each(|group| group.sort_unstable());
        (plain, queues.into_iter().collect())
    }
}

fn found(matches: &Matches<Arc<Sub>>) -> (Vec<usize>, Vec<(String, Vec<usize>)>) {
    let mut plain: Vec<_> = matches.plain().iter().map(|s| s.number).collect();
    plain.sort_unstable();
    let mut queues: Vec<_> = matches
        .queues()
        .iter()
        .map(|g| {
            let mut members: Vec<_> = g.members().iter().map(|s| s.number).collect();
            members.sort_unstable();
            (String::from_utf8_lossy(g.name()).into_owned(), members)
        })
        .collect();
    queues.sort();
    (plain, queues)
}

#[derive(Clone, Debug)]
enum Step {
    Insert { subject: String, queue: Option<String>, weight: u32 },
    InsertAgain(prop::sample::Index),
    Remove(prop::sample::Index),
    RemoveUnknown(String),
    RemoveBatch(Vec<prop::sample::Index>),
    Weigh(prop::sample::Index, u32),
    Match(String),
}

fn token() -> impl Strategy<Value = &'static str> {
    prop::sample::select(&["a", "b", "cc", "a", "b", "*", "*", ">", "*a", ">>", ""][..])
}

fn subject() -> impl Strategy<Value = String> {
    // The trie splits long subjects before the walk, and short subjects during the walk.
    let long = "c".repeat(260);
    prop::collection::vec(token(), 1..5)
        .prop_map(move |tokens| tokens.join(".").replace("cc", &long))
}

fn valid_subject() -> impl Strategy<Value = String> {
    subject().prop_filter("valid", |s| is_valid(s))
}

fn step() -> impl Strategy<Value = Step> {
    use prop::sample::Index;
    let queue = prop::option::weighted(0.4, prop::sample::select(&["q", "r", "s"][..]));
    prop_oneof![
        8 => (valid_subject(), queue, 0_u32..4).prop_map(|(subject, queue, weight)| Step::Insert {
            subject,
            queue: queue.map(str::to_owned),
            weight,
        }),
        1 => (subject(), Just(None), Just(1))
            .prop_map(|(subject, queue, weight)| Step::Insert { subject, queue, weight }),
        1 => any::<Index>().prop_map(Step::InsertAgain),
        4 => any::<Index>().prop_map(Step::Remove),
        1 => subject().prop_map(Step::RemoveUnknown),
        1 => prop::collection::vec(any::<Index>(), 0..6).prop_map(Step::RemoveBatch),
        1 => (any::<Index>(), 0_u32..4).prop_map(|(index, weight)| Step::Weigh(index, weight)),
        8 => subject().prop_map(Step::Match),
    ]
}

/// Waves of subscriptions to one subject, large enough that the subject's indexes are built and
/// dropped. They are all plain, all in one queue group, or spread over many groups.
fn waves() -> impl Strategy<Value = Vec<Step>> {
    let subject = prop::sample::select(&["a.b", "a.*"][..]);
    let groups = prop::sample::select(&[0_usize, 1, 48][..]);
    let removals = prop::collection::vec(any::<prop::sample::Index>(), 0..48);
    let waves = prop::collection::vec((0_usize..48, removals), 2..6);
    (subject, groups, waves).prop_map(|(subject, groups, waves)| {
        let mut steps = Vec::new();
        for (insertions, removals) in waves {
            for n in 0..insertions {
                let queue = usize::checked_rem(n, groups).map(|group| format!("q{group}"));
                steps.push(Step::Insert { subject: subject.to_owned(), queue, weight: 1 });
            }
            steps.push(Step::Match("a.b".to_owned()));
            steps.extend(removals.into_iter().map(Step::Remove));
        }
        steps
    })
}

fn check_match(list: &Sublist<Arc<Sub>>, model: &Model, subject: &str) {
    let tokens: Vec<_> = subject.split('.').collect();
    let selected = |filter: &str| fits(&tokens, &filter.split('.').collect::<Vec<_>>());
    let expected = model.expected(selected);
    assert_eq!(found(&list.match_subject(subject.as_bytes())), expected, "{subject}");
    let mut buffer = Matches::new();
    list.match_into(subject.as_bytes(), &mut buffer);
    assert_eq!(found(&buffer), expected, "{subject}");
    let (plain, queue) = list.num_interest(subject.as_bytes());
    let slots: usize = expected.1.iter().map(|(_, group)| group.len()).sum();
    assert_eq!(plain, expected.0.len());
    assert!(slots == 0 || queue > 0);
    assert!(expected == Default::default() || list.has_interest(subject.as_bytes()));
    for sub in &model.subs {
        assert_eq!(
            match_literal(subject.as_bytes(), sub.subject.as_bytes()),
            selected(&sub.subject)
        );
    }
}

fn run(list: &Sublist<Arc<Sub>>, steps: Vec<Step>) {
    let mut model = Model::default();
    let mut number = 0;
    let mut new_sub = |subject: String, queue, weight| {
        number += 1;
        Arc::new(Sub { number, subject, queue, weight: AtomicU32::new(weight) })
    };
    for step in steps {
        let generation = list.generation();
        let mut changed = true;
        match step {
            Step::Insert { subject, queue, weight } => {
                let sub = new_sub(subject, queue, weight);
                if is_valid(&sub.subject) {
                    assert_eq!(list.insert(Arc::clone(&sub)), Ok(()));
                    model.subs.push(sub);
                } else {
                    assert_eq!(list.insert(sub), Err(SublistError::InvalidSubject));
                    changed = false;
                }
            }
            Step::InsertAgain(index) => {
                changed = false;
                if !model.subs.is_empty() {
                    assert_eq!(list.insert(Arc::clone(index.get(&model.subs))), Ok(()));
                }
            }
            Step::Remove(index) => {
                changed = !model.subs.is_empty();
                if changed {
                    let sub = model.subs.swap_remove(index.index(model.subs.len()));
                    assert_eq!(list.remove(&sub), Ok(()));
                    assert_eq!(list.remove(&sub), Err(SublistError::NotFound));
                }
            }
            Step::RemoveUnknown(subject) => {
                changed = false;
                let expected = match is_valid(&subject) {
                    true => SublistError::NotFound,
                    false => SublistError::InvalidSubject,
                };
                assert_eq!(list.remove(&new_sub(subject, None, 1)), Err(expected));
            }
            Step::RemoveBatch(indices) => {
                let mut batch = Vec::new();
                for index in indices {
                    let len = model.subs.len() - batch.len();
                    if len > 0 {
                        let at = index.index(len);
                        model.subs.swap(at, len - 1);
                        batch.push(Arc::clone(&model.subs[len - 1]));
                    }
                }
                model.subs.truncate(model.subs.len() - batch.len());
                changed = !batch.is_empty();
                assert_eq!(list.remove_batch(&batch), Ok(()));
            }
            Step::Weigh(index, weight) => {
                changed = !model.subs.is_empty();
                if changed {
                    let sub = index.get(&model.subs);
                    sub.weight.store(weight, Ordering::Relaxed);
                    list.update_remote_queue_sub(sub);
                }
            }
            Step::Match(subject) => {
                changed = false;
                check_match(list, &model, &subject);
            }
        }
        assert_eq!(list.generation() > generation, changed);
        assert_eq!(list.count(), model.subs.len() as u64);
        list.check_invariants();
    }
    // Check that every remaining subject matches correctly, and then remove all subscriptions.
    for sub in &model.subs {
        if is_valid_literal_subject(sub.subject.as_bytes()) {
            check_match(list, &model, &sub.subject);
        }
    }
    for sub in model.subs.drain(..) {
        list.remove(&sub).unwrap();
    }
    assert!(list.all().is_empty());
    list.check_invariants();
}

/// Runs the same cases every time. Finding new cases is the job of the fuzz target.
fn fixed_seed() -> ProptestConfig {
    ProptestConfig {
        cases: 384,
        failure_persistence: None,
        rng_seed: RngSeed::Fixed(0x5EED),
        ..ProptestConfig::default()
    }
}

proptest! {
    #![proptest_config(fixed_seed())]

    #[test]
    #[ignore = "long"]
    fn cached_list_agrees_with_the_model(steps in prop::collection::vec(step(), 1..80)) {
        run(&Sublist::with_cache(), steps);
    }

    #[test]
    #[ignore = "long"]
    fn uncached_list_agrees_with_the_model(steps in prop::collection::vec(step(), 1..80)) {
        run(&Sublist::without_cache(), steps);
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 64, ..fixed_seed() })]

    #[test]
    fn a_crowded_subject_agrees_with_the_model(steps in waves()) {
        run(&Sublist::without_cache(), steps);
    }
}

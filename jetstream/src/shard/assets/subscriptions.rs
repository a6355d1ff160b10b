//! A stream's subscriptions: its subjects, direct gets, and its mirror or sources.

use crate::shard::ids::GlobalStreamId;
use crate::shard::scheduler::run_queue::{NextStep, Progress, Runnable};
use crate::shard::{ShardContext, StreamEntry, StreamId, Target};
use crate::stream::SubscriptionId;
use crate::util::work_counter;
use std::collections::{BTreeSet, HashSet, VecDeque};
use std::sync::Arc;

/// The queue group of the servers that answer direct gets.
const DIRECT_QUEUE: &str = "_sys_";

/// The maximum number of subjects that are subscribed or unsubscribed in one turn.
const MAX_SUBSCRIBED_PER_TURN: usize = 100;

/// The cost of a subscription, in subject comparisons.
const STEPS_OF_A_SUBSCRIPTION: usize = 20;

/// What a stream is subscribed to.
///
/// Invariant: the host and the catalog's index have `subjects` once `changes` are applied.
#[derive(Default)]
pub(crate) struct Subscriptions {
    subjects: Arc<[String]>,
    changes: Option<Box<SubjectChanges>>,
    /// For direct gets, with their targets.
    direct: Vec<(String, Target)>,
    sources: BTreeSet<SubscriptionId>,
}

impl Subscriptions {
    /// Whether subscriptions are still to be made or ended.
    pub fn is_changing(&self) -> bool {
        self.changes.is_some()
    }

    fn set_subjects(&mut self, wanted: Arc<[String]>) {
        self.changes
            .get_or_insert_default()
            .extend(SubjectChanges::between(&self.subjects, &wanted));
        self.subjects = wanted;
    }

    pub fn has_source(&self, source: SubscriptionId) -> bool {
        self.sources.contains(&source)
    }

    pub fn set_source(&mut self, source: SubscriptionId, is_subscribed: bool) {
        if is_subscribed {
            self.sources.insert(source);
        } else {
            self.sources.remove(&source);
        }
    }
}

/// The subjects that a stream must still subscribe to or unsubscribe from.
#[derive(Default)]
struct SubjectChanges {
    dropped: VecDeque<String>,
    added: VecDeque<String>,
}

impl SubjectChanges {
    fn between(before: &Arc<[String]>, after: &Arc<[String]>) -> SubjectChanges {
        if Arc::ptr_eq(before, after) {
            return SubjectChanges::default();
        }
        let (had, has): (HashSet<&String>, HashSet<&String>) =
            (before.iter().collect(), after.iter().filter(|_| !before.is_empty()).collect());
        SubjectChanges {
            // Drop the newest first, so that each is found at once.
            dropped: before.iter().rev().filter(|s| !has.contains(s)).cloned().collect(),
            added: after.iter().filter(|s| !had.contains(s)).cloned().collect(),
        }
    }

    fn extend(&mut self, later: SubjectChanges) {
        self.dropped.extend(later.dropped);
        self.added.extend(later.added);
    }
}

impl StreamEntry {
    /// Makes the stream's subscriptions match its configuration. Many changes take several turns, and messages and
    /// requests for the stream wait until then.
    pub(crate) fn update_subscriptions(&mut self, cx: &mut ShardContext<'_>) {
        let config = self.stream.config();
        // In a cluster, rate limits follow the assignments, which every server has.
        if cx.settings.clustered.is_none() {
            cx.out.limit_rate(&self.account, &self.name, Some(config));
        }
        // A sealed stream subscribes too, so that publishers get an error.
        let wanted = if self.stream.leads() { config.subjects.clone() } else { [].into() };
        self.subscriptions.set_subjects(wanted);
        self.update_direct_subscriptions(cx);
        if !self.change_subjects(cx) {
            cx.backlog.open(&mut self.store_queue);
            cx.ready.push(Runnable::Stream(self.id));
        }
    }

    /// Applies a bounded number of subscription changes. Returns whether all are done.
    pub(crate) fn change_subjects(&mut self, cx: &mut ShardContext<'_>) -> bool {
        let Some(changes) = &mut self.subscriptions.changes else { return true };
        let (owner, target) = (&self.account, Target::Publish(self.id));
        let key = GlobalStreamId::new(cx.shard, self.id);
        for _ in 0..MAX_SUBSCRIBED_PER_TURN {
            work_counter::count(STEPS_OF_A_SUBSCRIPTION);
            if let Some(subject) = changes.dropped.pop_front() {
                cx.out.unsubscribe(owner, &subject, target);
                cx.catalog.assignments().forget_subjects(owner, key, &[subject]);
            } else if let Some(subject) = changes.added.pop_front() {
                cx.out.subscribe(owner, self.id.client(), &subject, None, target);
                cx.catalog.assignments().index_subject(owner, key, &subject);
            } else {
                cx.catalog.assignments().mark_indexed(
                    owner,
                    &self.name,
                    &self.subscriptions.subjects,
                );
                self.subscriptions.changes = None;
                if !self.responses.is_empty() {
                    // These replies waited for the subscriptions.
                    self.mark_dirty(cx);
                }
                return true;
            }
        }
        false
    }

    /// Subscribes to direct gets as the configuration says. A replica answers them only while it is current.
    pub(crate) fn update_direct_subscriptions(&mut self, cx: &mut ShardContext<'_>) {
        let config = self.stream.config();
        let is_current = self.stream.replica_status().is_current;
        let mut direct = Vec::new();
        if config.allow_direct && is_current {
            direct = direct_subjects(&self.name, self.id);
        }
        // The leader of a mirror waits until it has caught up with the origin.
        let is_follower = is_current && !self.stream.leads() && config.mirror_direct;
        if let Some(mirror) = config.mirror.as_ref().filter(|m| m.external.is_none() && is_follower)
        {
            direct.extend(direct_subjects(&mirror.name, self.id));
        }
        for (subject, target) in &self.subscriptions.direct {
            if !direct.iter().any(|(wanted, _)| wanted == subject) {
                cx.out.unsubscribe(&self.account, subject, *target);
            }
        }
        for (subject, target) in &direct {
            if !self.subscriptions.direct.iter().any(|(present, _)| present == subject) {
                let queue = Some(DIRECT_QUEUE);
                cx.out.subscribe(&self.account, self.id.client(), subject, queue, *target);
            }
        }
        self.subscriptions.direct = direct;
    }

    /// Lets a mirror that has caught up answer direct gets for its origin too.
    pub(crate) fn serve_origin_gets(&mut self, cx: &mut ShardContext<'_>) {
        let config = self.stream.config();
        let Some(mirror) = config.mirror.as_ref().filter(|m| m.external.is_none()) else { return };
        if !config.mirror_direct {
            return;
        }
        for (subject, target) in direct_subjects(&mirror.name, self.id) {
            if !self.subscriptions.direct.iter().any(|(present, _)| *present == subject) {
                let queue = Some(DIRECT_QUEUE);
                cx.out.subscribe(&self.account, self.id.client(), &subject, queue, target);
                self.subscriptions.direct.push((subject, target));
            }
        }
    }

    /// Ends the subscriptions of the stream and its consumers.
    pub(crate) fn unsubscribe_all(&self, cx: &mut ShardContext<'_>) {
        if cx.settings.clustered.is_none() {
            cx.out.limit_rate(&self.account, &self.name, None);
        }
        self.consumers
            .ids()
            .for_each(|id| super::consumers::unsubscribe(id, &self.account, cx.out));
        for source in &self.subscriptions.sources {
            cx.out.unsubscribe_all(Target::Source(self.id, *source));
        }
        for target in [Target::Publish, Target::DirectGet, Target::DirectGetLast, Target::StreamAck]
        {
            cx.out.unsubscribe_all(target(self.id));
        }
    }

    /// The steps that remove the subjects of a deleted stream from the catalog's index.
    pub(crate) fn forget_subjects(&self) -> NextStep {
        let (id, account) = (self.id, self.account.clone());
        let subjects = self.subscriptions.subjects.clone();
        let mut left = subjects.len();
        Box::new(move |shard, _, _| {
            let (end, key) = (left, GlobalStreamId::new(shard.shard, id));
            left = left.saturating_sub(MAX_SUBSCRIBED_PER_TURN);
            let gone = subjects.get(left..end).unwrap_or_default();
            work_counter::count(gone.len());
            shard.catalog.assignments().forget_subjects(&account, key, gone);
            if left == 0 { Progress::Done(()) } else { Progress::More }
        })
    }
}

/// The subjects for direct gets from a stream of that name.
fn direct_subjects(name: &str, id: StreamId) -> Vec<(String, Target)> {
    vec![
        (format!("$JS.API.DIRECT.GET.{name}"), Target::DirectGet(id)),
        (format!("$JS.API.DIRECT.GET.{name}.>"), Target::DirectGetLast(id)),
    ]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_difference_of_the_subjects_changes() {
        let subjects = |all: &str| all.split(' ').map(str::to_owned).collect();
        let mut subscriptions = Subscriptions { subjects: subjects("a b c"), ..Default::default() };
        subscriptions.set_subjects(subjects("b d"));
        let changes = subscriptions.changes.expect("changes");
        assert_eq!(changes.dropped, ["c", "a"]);
        assert_eq!(changes.added, ["d"]);
    }
}

//! The differences that are meant. Each quotes docs/compatibility.md, and is counted in the report.
//! In the modes with the Go server, ours is the left side.

use super::{Context, Mismatch};
use crate::mode::Mode;
use crate::programs::User;
use serde_json::Value;

/// A documented difference, and how to recognise it.
pub struct Deliberate {
    /// Words of docs/compatibility.md.
    pub sentence: &'static str,
    pub effect: Effect,
    modes: &'static [Mode],
    applies: fn(&Context, &Mismatch) -> bool,
}

/// What a deliberate difference means for the rest of the program.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Effect {
    /// Only this value differs. Everything else is still compared.
    Shows,
    /// Only this value of the state differs, and it may until the sides agree on it again.
    Lasts,
    /// The sides now hold different things, and the program ends.
    Diverges,
}

const WITH_GO: &[Mode] = &[Mode::Go, Mode::GoCluster];
const ALL: &[Mode] = &[Mode::Go, Mode::GoCluster, Mode::Replicas, Mode::Storage];

const TABLE: &[Deliberate] = &[
    Deliberate {
        sentence: "A consumer whose filters are removed goes on delivering",
        effect: Effect::Diverges,
        modes: WITH_GO,
        applies: |cx, at| {
            (at.has("num_pending") || at.has("/delivered/"))
                && at.is_left_ahead()
                && cx.has_changed(at, |old, new| has_filter(old) && !has_filter(new))
        },
    },
    Deliberate {
        sentence: "A new `deliver_group` takes effect at once",
        effect: Effect::Diverges,
        modes: WITH_GO,
        applies: |cx, at| {
            at.has("push_bound")
                && cx.has_changed(at, |old, new| old["deliver_group"] != new["deliver_group"])
        },
    },
    Deliberate {
        sentence: "A consumer that an update makes durable, or ephemeral, gets the default",
        effect: Effect::Diverges,
        modes: WITH_GO,
        applies: |cx, at| {
            cx.is("CONSUMER")
                && !cx.sends("inactive_threshold")
                && at.has("config/inactive_threshold")
                && at.left.is_none()
        },
    },
    Deliberate {
        sentence: "A change of `priority_policy` unpins the client",
        effect: Effect::Diverges,
        modes: WITH_GO,
        applies: |cx, at| {
            cx.is("CONSUMER")
                && at.has("UNPINNED")
                && cx.has_changed(at, |old, new| old["priority_policy"] != new["priority_policy"])
        },
    },
    Deliberate {
        sentence: "A purge that makes room below `max_ack_pending` resumes delivery",
        effect: Effect::Diverges,
        modes: WITH_GO,
        applies: |cx, at| {
            cx.purges()
                && at.has("delivered/consumer_seq")
                && !at.has("follower")
                && at.is_left_ahead()
        },
    },
    Deliberate {
        sentence: "An empty message does not end a pull request through a service import",
        effect: Effect::Diverges,
        modes: WITH_GO,
        applies: |cx, at| {
            let is_guests = at.has("Guest pull") || (at.has("reply/") && cx.step.by == User::Guest);
            is_guests && at.right.is_none() && cx.has_pulled_empty_message()
        },
    },
    Deliberate {
        sentence: "A restored consumer is where it was at the backup",
        effect: Effect::Diverges,
        modes: WITH_GO,
        applies: |cx, at| cx.is("backup") && at.is_position(),
    },
    Deliberate {
        sentence: "Backups of the same stream differ in size",
        effect: Effect::Shows,
        modes: ALL,
        applies: |_, at| at.has("RESTORE_COMPLETE") && at.has("/bytes"),
    },
    Deliberate {
        sentence: "`ack_floor` and `delivered.stream_seq` may or may not include removed messages",
        effect: Effect::Lasts,
        modes: ALL,
        applies: |cx, at| {
            at.is_position() && (cx.purges() || (cx.reloads() && cx.mode.is_clustered()))
        },
    },
    Deliberate {
        sentence: "`last_ts` is exact for a message that no consumer of an interest stream wants",
        effect: Effect::Lasts,
        modes: WITH_GO,
        applies: |cx, at| {
            let is_interest = |observation: &Value| {
                observation["reply"][0]["body"]["config"]["retention"] == "interest"
            };
            at.has("last_ts") && cx.is("publish") && cx.history.iter().any(is_interest)
        },
    },
    Deliberate {
        sentence: "A wrong `Nats-Expected-Last-Msg-Id` in a fast batch is reported like the",
        effect: Effect::Diverges,
        modes: WITH_GO,
        applies: |cx, at| {
            cx.is("publish (fast)") && cx.sends("Nats-Expected-Last-Msg-Id") && at.has("reply")
        },
    },
    Deliberate {
        sentence: "The reply to a mirror's creation already shows its filter and transforms",
        effect: Effect::Shows,
        modes: WITH_GO,
        applies: |cx, at| {
            cx.is("STREAM.CREATE")
                && at.right.is_none()
                && !at.has("config")
                && (at.has("mirror/filter_subject") || at.has("mirror/subject_transforms"))
        },
    },
    Deliberate {
        sentence: "the audit advisory of a refused request has the request",
        effect: Effect::Shows,
        modes: &[Mode::GoCluster],
        applies: |cx, at| {
            at.path.ends_with("/request")
                && at.right.is_none()
                && cx.right["reply"][0]["body"]["error"].is_object()
        },
    },
    Deliberate {
        sentence: "Followers show the state that their group has committed",
        effect: Effect::Shows,
        modes: &[Mode::GoCluster],
        applies: |_, at| at.has("/follower/") && at.has("state/") && at.left.is_none(),
    },
    Deliberate {
        sentence: "The `ack_floor` of a new replicated consumer is 0",
        effect: Effect::Lasts,
        modes: &[Mode::Replicas],
        applies: |cx, at| {
            cx.step.call().contains(".CREATE")
                && at.has("ack_floor/stream_seq")
                && at.right == Some(0.into())
        },
    },
    Deliberate {
        sentence: "The audit advisory of a replicated purge or message deletion lacks the request",
        effect: Effect::Shows,
        modes: &[Mode::Replicas],
        applies: |cx, at| {
            (cx.is("STREAM.PURGE") || cx.is("STREAM.MSG.DELETE"))
                && at.path.ends_with("/request")
                && at.right.is_none()
        },
    },
    Deliberate {
        sentence: "Deleting a message that does not exist gives error 10043 in memory",
        effect: Effect::Shows,
        modes: &[Mode::Storage],
        applies: |cx, at| {
            cx.is("STREAM.MSG.DELETE")
                && at.has("/error/")
                && cx.left["reply"][0]["body"]["error"]["err_code"] == 10043
        },
    },
];

/// Returns the deliberate difference that a mismatch is a case of. `before` has the places that
/// were explained after the previous step.
pub(super) fn explain(
    context: &Context,
    at: &Mismatch,
    before: &[(String, &'static Deliberate)],
) -> Option<&'static Deliberate> {
    let mut lasting = before.iter().filter(|(_, entry)| entry.effect == Effect::Lasts);
    if let Some((_, entry)) = lasting.find(|(path, _)| is_same_value(path, &at.path)) {
        return Some(entry);
    }
    TABLE.iter().find(|entry| entry.modes.contains(&context.mode) && (entry.applies)(context, at))
}

/// Returns whether `path` is a place of the state, or that place's field in a message.
fn is_same_value(place: &str, path: &str) -> bool {
    let field = place.strip_prefix("state/").and_then(|rest| rest.split_once('/'));
    field.is_some_and(|(_, field)| {
        path == place || (!path.starts_with("state/") && path.ends_with(field))
    })
}

fn has_filter(config: &Value) -> bool {
    config["filter_subject"].is_string() || config["filter_subjects"].is_array()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_deliberate_difference_is_documented() {
        let page = include_str!("../../../../docs/compatibility.md");
        let page = page.split_whitespace().collect::<Vec<_>>().join(" ");
        for entry in TABLE {
            assert!(page.contains(entry.sentence), "{}", entry.sentence);
        }
    }
}

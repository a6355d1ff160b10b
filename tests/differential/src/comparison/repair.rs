//! Extra steps that let a program continue after a deliberate difference.
//!
//! Most deliberate differences leave one consumer in different states, for example because the Go
//! server's consumer has stalled. Both sides then delete the consumer and create it again. Ignoring
//! the consumer instead would weaken the comparison of all later steps.

use super::context::{consumer_of, deliveries, has_config};
use super::deliberate::CONSUMERS;
use super::{Context, Mismatch};
use crate::programs::{Action, Step, is_update};

/// What both sides must do before the program's next step.
#[derive(PartialEq, Debug)]
pub enum Repair {
    /// Request the info of this consumer, such as `A.C`.
    Reread(String),
    /// Delete the consumer, and repeat the step that created it.
    Recreate { consumer: String, creation: Step },
}

/// Returns the repair for a divergence, if its mismatches concern one consumer and no other state.
pub(super) fn recreation(context: &Context, mismatches: &[Mismatch]) -> Option<Repair> {
    let mut affected = CONSUMERS.into_iter().filter(|name| differs(context, mismatches, name));
    let consumer = affected.next()?;
    if affected.next().is_some()
        || mismatches.iter().any(|at| at.is_state() && at.asset() != consumer)
    {
        return None;
    }

    let creations = context.observed_steps().filter(|(step, seen)| {
        let Action::Consumer { on, request, .. } = &step.action else { return false };
        on == consumer && !is_update(request) && has_config(seen)
    });
    let (creation, _) = creations.last()?;
    Some(Repair::Recreate { consumer: consumer.into(), creation: creation.clone() })
}

/// Returns whether a consumer's state, advisories, replies or deliveries differ.
fn differs(context: &Context, mismatches: &[Mismatch], consumer: &str) -> bool {
    let [left, right] = [context.left, context.right].map(|side| {
        deliveries(side).filter(|it| consumer_of(it) == consumer).map(|it| &it["stream_seq"])
    });
    let is_addressed = context.step.target() == Some(consumer);
    !left.eq(right)
        || mismatches.iter().any(|at| {
            at.asset().ends_with(consumer) || (is_addressed && at.path.starts_with("reply"))
        })
}

//! The state of work that is due later: timers, compaction, maintenance, and the removals that a
//! disk error has postponed. The folders `removal` and `upkeep` do that work.

pub(super) mod displacements;
pub(super) mod maintenance_plan;
pub(super) mod overdue_limits;
pub(super) mod pending_erasures;
pub(super) mod reclaimer;
pub(super) mod remote_blocks;
pub(super) mod snapshot_flag;
pub(super) mod space_reserve;
pub(super) mod timers;

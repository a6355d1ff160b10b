//! Which messages a store has: its blocks, its totals and its subjects. Nothing here writes a file.

pub(super) mod block_list;
pub(super) mod block_size;
pub(super) mod subject_totals;
pub(super) mod subjects;
pub(super) mod surcharge;
pub(super) mod totals;

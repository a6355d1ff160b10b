//! The faults of a run. Each seed has only a few faults, because with all faults at once nothing
//! would make progress.

use jetstream_util::random::Random;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Fault {
    Loss,
    Reordering,
    Doubles,
    Partitions,
    OneWayPartitions,
    Flapping,
    PowerLoss,
    PowerLossEverywhere,
    Kill,
    Pause,
    SlowSyncs,
    FailingSyncs,
    Damage,
    Membership,
    Transfers,
    SlowApply,
}

impl Fault {
    const ALL: [Fault; 16] = [
        Fault::Loss,
        Fault::Reordering,
        Fault::Doubles,
        Fault::Partitions,
        Fault::OneWayPartitions,
        Fault::Flapping,
        Fault::PowerLoss,
        Fault::PowerLossEverywhere,
        Fault::Kill,
        Fault::Pause,
        Fault::SlowSyncs,
        Fault::FailingSyncs,
        Fault::Damage,
        Fault::Membership,
        Fault::Transfers,
        Fault::SlowApply,
    ];

    /// Whether the Go server survives this fault without data loss.
    fn is_harmless(self) -> bool {
        !matches!(
            self,
            Fault::Reordering
                | Fault::Doubles
                | Fault::PowerLoss
                | Fault::PowerLossEverywhere
                | Fault::FailingSyncs
                | Fault::Damage
                | Fault::Membership
        )
    }
}

#[derive(Clone, Debug)]
pub(super) struct Faults(Vec<Fault>);

impl Faults {
    /// Picks random faults. If the group `is_mixed`, only those that the Go server survives.
    pub(super) fn some(is_mixed: bool, random: &mut Random) -> Faults {
        let is_chosen = |fault: &Fault| random.below(3) == 0 && (!is_mixed || fault.is_harmless());
        Faults(Fault::ALL.into_iter().filter(is_chosen).collect())
    }

    pub(super) fn none() -> Faults {
        Faults(Vec::new())
    }

    pub(super) fn has(&self, fault: Fault) -> bool {
        self.0.contains(&fault)
    }

    /// Returns `true` once in `rarity` calls on average, if the run has this fault.
    pub(super) fn happens(&self, fault: Fault, rarity: u64, random: &mut Random) -> bool {
        self.has(fault) && random.below(rarity) == 0
    }

    pub(super) fn any(&self, random: &mut Random) -> Option<Fault> {
        let at = random.below(self.0.len().max(1) as u64) as usize;
        self.0.get(at).copied()
    }
}

//! Timers and thresholds of a group, and its start configuration.

use std::time::Duration;

use super::types::PeerId;

/// The configuration of one group member.
#[derive(Clone, Debug)]
pub struct Config {
    /// This member.
    pub id: PeerId,
    /// A hash of the group's name, the same at all members.
    pub group: u64,
    /// True for stream and consumer groups, whose members the meta layer decides. In `_meta_`, the
    /// only unmanaged group, the leader adds any peer that responds.
    pub managed: bool,
    /// The members that the meta layer has assigned, including members that are leaving. Empty in
    /// `_meta_`, where they are unknown. See [`Raft::assign`](super::Raft::assign).
    pub assigned: Vec<PeerId>,
    /// This member starts for the first time: its empty log is no sign of a loss.
    pub initializing: bool,
    /// Whether this member joins an existing group. A joining member does not campaign before its
    /// log has an entry.
    pub joining: bool,
    /// Whether only this member has the data from before the log was created. Such a member does
    /// not vote for a candidate with an empty log.
    pub has_only_state: bool,
    /// See [`Raft::set_extensions`](super::Raft::set_extensions).
    pub has_extensions: bool,
    /// The [`Liveness::id`](super::Liveness::id) of the shard that runs this member.
    pub shard: u64,
    /// Seed of the engine's random numbers. Must differ between members and between starts.
    pub seed: u64,
    /// Timers and thresholds.
    pub parameters: Parameters,
    /// The safeguard that the simulator disables, to check that it detects the loss.
    #[cfg(any(test, debug_assertions))]
    pub without: Option<Safeguard>,
}

impl Config {
    /// The configuration for restarting an existing group, with default parameters.
    pub fn new(id: PeerId, group: u64, seed: u64) -> Config {
        Config {
            id,
            group,
            managed: true,
            assigned: Vec::new(),
            initializing: false,
            joining: false,
            has_only_state: false,
            has_extensions: false,
            shard: 0,
            seed,
            parameters: Parameters::default(),
            #[cfg(any(test, debug_assertions))]
            without: None,
        }
    }
}

/// Timers and thresholds. The defaults are the Go server's, unless a comment says otherwise. The
/// simulator uses smaller values, so that rare events happen often.
#[derive(Clone, Debug)]
pub struct Parameters {
    /// How long a follower waits for its leader before it campaigns.
    pub election_timeout: (Duration, Duration),
    /// How soon a member campaigns when it has a specific reason: its log is more up to date than a
    /// candidate's log, the leader's server is gone, or a vote was split.
    pub campaign_timeout: (Duration, Duration),
    /// How soon the target of a leader transfer campaigns.
    pub transfer_timeout: Duration,
    /// How long a member that must not campaign yet waits before it tries again.
    pub campaign_retry: Duration,
    /// How often a candidate repeats its request within a term. The Go server asks once.
    pub vote_repeat: Duration,
    /// The longest interval between a leader's messages.
    pub heartbeat: Duration,
    /// How often a leader checks whether it hears from a quorum, and also how long a reply counts
    /// towards that check.
    pub quorum_check: Duration,
    /// How long an entry that arrived early waits for its missing predecessors. The Go server does
    /// not wait.
    pub reorder_wait: Duration,
    /// How long a catch-up may make no progress.
    pub catch_up_stall: Duration,
    /// How long a catch-up may wait for its turn while other catch-ups of its server make
    /// progress. The Go server does not wait.
    pub catch_up_turn: Duration,
    /// The number of bytes that the Go server sends for one catch-up request.
    pub catch_up_window: usize,
    /// The number of bytes that are read at once for a member that is catching up.
    pub catch_up_chunk: usize,
    /// The maximum total size of the entries that arrived early and are buffered.
    pub ahead_bytes: usize,
    /// The maximum bytes and the maximum number of proposals in one append entry.
    pub batch: (usize, usize),
    /// The maximum backlog of entries that are committed but not applied, or written but not
    /// committed. At this backlog, a leader steps down and a follower accepts no more entries.
    pub overrun: u64,
    /// The backlog at which an overrun follower accepts entries again.
    pub overrun_end: u64,
    /// How long a removed member is not re-added automatically.
    pub removed: Duration,
    /// How long a rescue lasts.
    pub rescue: Duration,
    /// The interval between a damaged member's inquiries. Longer than an election timeout, because
    /// an inquiry resets the election timer of Go servers.
    pub inquiry: Duration,
}

impl Parameters {
    /// Returns the time without a message after which a member counts as absent. The time is less
    /// than the election timeout. It is also how long a group must be idle to become quiescent.
    pub fn silence(&self) -> Duration {
        3 * self.heartbeat
    }
}

impl Default for Parameters {
    fn default() -> Parameters {
        let milliseconds = Duration::from_millis;
        Parameters {
            election_timeout: (milliseconds(4000), milliseconds(9000)),
            campaign_timeout: (milliseconds(100), milliseconds(800)),
            transfer_timeout: milliseconds(10),
            campaign_retry: milliseconds(1000),
            vote_repeat: milliseconds(250),
            heartbeat: milliseconds(1000),
            quorum_check: milliseconds(10_000),
            reorder_wait: milliseconds(20),
            catch_up_stall: milliseconds(2000),
            catch_up_turn: milliseconds(15_000),
            catch_up_window: 2 << 20,
            catch_up_chunk: 256 << 10,
            ahead_bytes: 4 << 20,
            batch: (256 << 10, 512),
            overrun: 100_000,
            overrun_end: 10_000,
            removed: milliseconds(300_000),
            rescue: milliseconds(300_000),
            inquiry: milliseconds(12_000),
        }
    }
}

/// A rule without which a confirmed entry can be lost, or missed by a read. The simulator disables
/// one at a time and must detect the loss.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Safeguard {
    /// A vote is sent only once it is durable.
    VotesAreSaved,
    /// A confirmation is sent only once the entry is durable.
    EntriesAreSaved,
    /// A sync that ends after a truncation confirms nothing that was truncated.
    TruncationVoidsSyncs,
    /// Only entries of the leader's own term are committed by counting confirmations.
    OnlyOwnTermCommits,
    /// The vote of a damaged member counts as empty. Without this rule, a damaged member votes like
    /// a sound member.
    DamagedVotesAreEmpty,
    /// A damaged member votes only after it has heard from all other members, and only for the most
    /// up-to-date log among them.
    DamagedVotersInquire,
    /// A member that lost its votes confirms nothing until the others have reported their terms.
    LostVotesAreInquired,
    /// A damaged member becomes sound only once its log matches the leader's log as it was at some
    /// time after the damage.
    SoundnessIsFresh,
    /// Only one membership change is in progress at a time, and a leader makes its first change
    /// only after committing an entry of its own term.
    OneMembershipChange,
    /// A member votes only for a log that is at least as up to date as its own.
    BetterLogsWin,
    /// An old message that matches the log does not truncate the later entries.
    MatchingEntriesStay,
    /// A read waits until a quorum has confirmed the leader's term.
    ReadsNeedQuorum,
    /// A read waits for the first entry of the leader's term.
    ReadsAwaitOwnTerm,
    /// A read waits for a round that began after the read arrived.
    ReadRoundsAreFresh,
    /// A member that lost its votes does not confirm a leader's term for a read.
    LostVotesConfirmNoReads,
}

impl Safeguard {
    /// All safeguards.
    pub const ALL: [Safeguard; 15] = [
        Safeguard::VotesAreSaved,
        Safeguard::EntriesAreSaved,
        Safeguard::TruncationVoidsSyncs,
        Safeguard::OnlyOwnTermCommits,
        Safeguard::DamagedVotesAreEmpty,
        Safeguard::DamagedVotersInquire,
        Safeguard::LostVotesAreInquired,
        Safeguard::SoundnessIsFresh,
        Safeguard::OneMembershipChange,
        Safeguard::BetterLogsWin,
        Safeguard::MatchingEntriesStay,
        Safeguard::ReadsNeedQuorum,
        Safeguard::ReadsAwaitOwnTerm,
        Safeguard::ReadRoundsAreFresh,
        Safeguard::LostVotesConfirmNoReads,
    ];
}

//! The kinds of problems that a server reports, and the findings of the server's components.
//!
//! Each kind has a section with the same name in docs/runbook.md.

use serde::{Deserialize, Serialize};
use std::fmt::{self, Display};
use std::time::Duration;

/// The maximum number of characters that are kept of a text. Clients and other servers control
/// parts of these texts.
const MAX_TEXT_CHARS: usize = 400;

/// How bad a problem is.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Severity {
    /// Work is delayed, or one more failure would stop it.
    Warning,
    /// Work fails, or data is lost.
    Critical,
}

/// Who can fix a problem.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Owner {
    /// Whoever runs the servers.
    Operator,
    /// The users of the account. Such a problem fails no probe.
    Account,
}

/// What all problems of one kind have in common.
#[derive(Clone, Copy, Debug)]
pub struct Description {
    /// The name in documents, labels and the runbook.
    pub name: &'static str,
    /// The severity of the problem.
    pub severity: Severity,
    /// Who can fix the problem.
    pub owner: Owner,
    /// How long a finding must last to be a problem, so that an election or a reconnect is not
    /// reported.
    pub grace: Duration,
    /// A short human-readable title.
    pub title: &'static str,
    /// The recommended action.
    pub action: &'static str,
}

macro_rules! kinds {
    ($(
        $(#[$doc:meta])*
        $kind:ident = $name:literal, $severity:ident, $owner:ident, $grace_seconds:literal,
        $title:literal, $action:literal;
    )*) => {
        /// The kind of a problem.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
        pub enum Kind {
            $($(#[$doc])* $kind,)*
        }

        impl Kind {
            /// Every kind, the critical ones first.
            pub const ALL: &[Kind] = &[$(Kind::$kind,)*];

            /// Returns what all problems of this kind have in common.
            pub fn description(self) -> Description {
                match self {
                    $(Kind::$kind => Description {
                        name: $name,
                        severity: Severity::$severity,
                        owner: Owner::$owner,
                        grace: Duration::from_secs($grace_seconds),
                        title: $title,
                        action: $action,
                    },)*
                }
            }
        }
    };
}

kinds! {
    /// JetStream is configured, and does not run or does not answer.
    JetStreamStopped = "jetstream_stopped", Critical, Operator, 4, "JetStream has stopped",
        "Mend the cause that the server's log names, and restart the server.";
    /// The meta group has no leader, or no quorum.
    NoMetaLeader = "no_meta_leader", Critical, Operator, 4, "No meta leader",
        "Start the missing servers.";
    /// The disk of a store has no room.
    DiskFull = "disk_full", Critical, Operator, 0, "Disk is full",
        "Make room on the disk, or purge streams.";
    /// A stream or consumer cannot open, read or write its files, or the disk hangs.
    StoreFailed = "store_failed", Critical, Operator, 0, "Store has failed",
        "Mend the disk or the file, and restart the server if the problem stays.";
    /// Messages are damaged, and no replica has them.
    MessagesLost = "messages_lost", Critical, Operator, 0, "Messages are lost",
        "Check the disk. Restore a backup, or accept the loss.";
    /// A stream has started again without its messages.
    StreamEmptied = "stream_emptied", Critical, Operator, 0, "Stream was re-created empty",
        "Restore a backup, or accept the loss.";
    /// A server keeps the files of a stream that its cluster could not take over.
    StreamSetAside = "stream_set_aside", Critical, Operator, 0, "Stream was set aside",
        "Export and restore it if you need it. Then move its files out of the store.";
    /// The system account reaches a meta group that this server is not in.
    ForeignCluster = "foreign_cluster", Critical, Operator, 10, "Two clusters are linked",
        "Remove the link between them, or move all streams to one of them first.";
    /// A follower's messages differ from its leader's.
    ReplicaDiffers = "replica_differs", Critical, Operator, 0, "Replica differs",
        "Remove the wrong replica, so that it is copied again.";
    /// A stream has no leader or no quorum, or needs a newer server.
    StreamUnavailable = "stream_unavailable", Critical, Operator, 4, "Stream is unavailable",
        "Start its missing servers.";
    /// A consumer of an available stream has no quorum.
    ConsumerUnavailable = "consumer_unavailable", Critical, Operator, 4, "Consumer is unavailable",
        "Start its missing servers.";
    /// A certificate of a port or remote has expired.
    CertificateExpired = "certificate_expired", Critical, Operator, 0, "Certificate has expired",
        "Replace its files; the server loads them by itself.";
    /// A stream refuses messages at the storage limit of a server.
    ServerLimit = "server_limit", Critical, Operator, 0, "Server is at its limit",
        "Purge streams, or raise max_file_store or max_memory_store.";
    /// A stream refuses messages at a limit of its account.
    AccountLimit = "account_limit", Critical, Account, 0, "Account is at its limit",
        "Purge streams, or have the account's limit raised.";
    /// A stream refuses messages at its `max_msgs` or `max_bytes`.
    StreamLimit = "stream_limit", Critical, Account, 0, "Stream is at its limit",
        "Raise its limit, or consume or purge its messages.";
    /// A limit of a work queue, or a time to live, removes jobs that nobody has acknowledged.
    JobsDiscarded = "jobs_discarded", Critical, Account, 0, "Work queue discards jobs",
        "Add workers, raise its limit, or set discard to new.";
    /// The server refuses clients at its `max_connections`.
    ConnectionLimit = "connection_limit", Critical, Operator, 0, "Server refuses connections",
        "Close leaked connections, or raise max_connections.";
    /// The server refuses clients at the connection limit of their account.
    AccountConnectionLimit = "account_connection_limit", Critical, Account, 0,
        "Account refuses connections",
        "Close leaked connections, or have the account's limit raised.";
    /// An authorization service does not answer, so logins fail.
    CalloutUnanswered = "callout_unanswered", Critical, Account, 0, "Auth callout does not answer",
        "Start the authorization service, and check its connection.";
    /// An OIDC provider has supplied no signing key, so its users cannot log in.
    OidcKeysMissing = "oidc_keys_missing", Critical, Operator, 10, "OIDC provider has no keys",
        "Start the identity provider, or mend what the server's log names.";
    /// The last reload of the configuration has failed.
    ReloadFailed = "reload_failed", Warning, Operator, 0, "Reload has failed",
        "Correct the configuration, and reload it again.";
    /// A server cannot reach its remote storage, or a stream cannot move its blocks.
    RemoteStorageFailing = "remote_storage_failing", Warning, Operator, 4, "Remote storage is failing",
        "Fix the cause before the disk fills up. The server retries by itself.";
    /// The audit log has recently failed to write a line.
    AuditLinesDropped = "audit_lines_dropped", Warning, Operator, 0, "Audit log drops lines",
        "Make room on the disk of the audit log, or fix that disk.";
    /// This server has an audit log, and another server has none.
    AuditIncomplete = "audit_incomplete", Warning, Operator, 4, "Server has no audit log",
        "Run this version with audit_log on all servers.";
    /// An account has `sender_header`, and another server does not apply the same setting.
    SenderUnverified = "sender_unverified", Warning, Operator, 4, "Server does not verify senders",
        "Run this version with the same sender_header on all servers.";
    /// A server that may become the meta leader lacks this server's policies or declared streams.
    PoliciesDiffer = "policies_differ", Warning, Operator, 4, "Servers have different policies",
        "Run this version with the same policies and declared streams on all servers.";
    /// A declared stream does not exist.
    DeclaredStreamMissing = "declared_stream_missing", Warning, Operator, 4,
        "Declared stream is missing",
        "Restore it, fix the cause and reload, or remove its declaration.";
    /// A declared stream has another configuration than its declaration.
    DeclaredStreamDiffers = "declared_stream_differs", Warning, Operator, 0,
        "Declared stream differs", "Edit the stream, or correct its file and reload.";
    /// A member of the meta group cannot be reached.
    ServerOffline = "server_offline", Warning, Operator, 4, "Server is offline",
        "Start it or mend its routes. If it is lost for good, remove it.";
    /// A server fails its readiness probe.
    ServerUnhealthy = "server_unhealthy", Warning, Operator, 10, "Server is not ready",
        "Read its /healthz?details=true. Restart no other server meanwhile.";
    /// A replica of a stream is behind, stopped or not placed.
    StreamDegraded = "stream_degraded", Warning, Operator, 4, "Stream lacks a replica",
        "Wait for the catch-up, or start or add a server. Restart no other server meanwhile.";
    /// A configured route, gateway or leafnode remote is not connected.
    LinkDown = "link_down", Warning, Operator, 4, "Link is down",
        "Start the other side, or mend what the server's log names.";
    /// A certificate of a port or remote expires soon.
    CertificateExpiring = "certificate_expiring", Warning, Operator, 0, "Certificate expires soon",
        "Replace its files; the server loads them by itself.";
    /// A replicated stream stamps its messages with a time that its leader's clock has not reached.
    TimestampsAhead = "timestamps_ahead", Warning, Operator, 0, "Time stamps are ahead",
        "Set the clocks right. Then wait until that time, or create the stream again.";
    /// The server keeps closing connections, or refusing commands, for one reason.
    ClientErrors = "client_errors", Warning, Operator, 0, "Clients keep failing",
        "Find the clients in the server's log, and fix them or their permissions.";
    /// A rule of this server keeps dropping or refusing messages.
    MessagesDropped = "messages_dropped", Warning, Operator, 0, "Server drops messages",
        "Follow the remedy that the server's log names for the rule.";
    /// A stream keeps refusing messages, for another reason than a storage limit.
    PublishesRefused = "publishes_refused", Warning, Account, 0, "Stream refuses messages",
        "Fix the publishers, or change the setting that refuses their messages.";
    /// The JetStream API keeps refusing an account's requests.
    RequestsRefused = "requests_refused", Warning, Account, 0, "JetStream refuses requests",
        "Fix the clients, or have the limit raised that refuses their requests.";
    /// An origin has removed messages before a mirror or source had copied them.
    MessagesNotCopied = "messages_not_copied", Warning, Account, 0, "Messages were not copied",
        "Raise the limits of the origin, and accept the loss.";
    /// Retention has removed messages before a durable consumer had processed them.
    MessagesMissed = "messages_missed", Warning, Account, 0, "Consumer has missed messages",
        "Start or add clients, or raise the stream's limits. Then accept the loss.";
    /// A mirror or source receives nothing from its origin.
    OriginUnreachable = "origin_unreachable", Warning, Account, 4, "Origin is unreachable",
        "Bring the origin back, or mend the link or import that leads to it.";
    /// A mirror's messages differ from the messages of its restored or recreated origin.
    MirrorDiverged = "mirror_diverged", Warning, Account, 0, "Mirror differs from its origin",
        "Delete the mirror, and create it again.";
    /// No stream stores a consumer's dead letters.
    DeadLettersStuck = "dead_letters_stuck", Warning, Account, 0, "Dead letters are stuck",
        "Create a stream for the dead-letter subject, or make room in it.";
    /// Most messages of a consumer reach its `max_deliver`, or are terminated.
    MessagesExhausted = "messages_exhausted", Warning, Account, 0, "Consumer gives up messages",
        "Fix its clients. Then publish the failed messages again.";
    /// Most deliveries of a consumer end in a NAK or a timeout.
    DeliveriesFailing = "deliveries_failing", Warning, Account, 0, "Deliveries keep failing",
        "Fix its clients, or raise ack_wait if they are only slow.";
    /// A consumer is at its `max_ack_pending`, and acknowledgements are overdue.
    AckPendingFull = "ack_pending_full", Warning, Account, 4, "Consumer waits for acknowledgements",
        "Have its clients acknowledge or terminate the messages, or raise max_ack_pending.";
    /// Under order per key, a message makes other messages wait for long.
    KeyBlocked = "key_blocked", Warning, Account, 0, "Key is blocked",
        "Fix the clients so that they process the named message, or terminate it.";
    /// A consumer has many pending messages, and delivers none.
    ConsumerBacklog = "consumer_backlog", Warning, Account, 4, "Consumer is not read",
        "Start its clients, or pause or delete it.";
    /// The status page has not received the statistics of a server. Only the status page reports
    /// this problem.
    FiguresMissing = "figures_missing", Warning, Operator, 0, "Figures are missing",
        "Check that the server runs, and ask its own monitoring port.";
}

/// The location of a problem. If all names are empty, the problem concerns the server itself.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(default)]
pub struct Location {
    /// The account, whose users may see the problem.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub account: String,
    /// A stream of the account.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub stream: String,
    /// A consumer of the stream.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub consumer: String,
    /// An origin, server, link or certificate.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub item: String,
}

impl Display for Location {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Location { account, stream, consumer, item } = self;
        match [account, stream, consumer, item].map(String::as_str) {
            ["", _, _, ""] => f.write_str("this server"),
            ["", ..] => write!(f, "'{item}'"),
            [_, "", ..] => write!(f, "account '{account}'"),
            [_, _, "", _] => write!(f, "stream '{account} > {stream}'"),
            _ => write!(f, "consumer '{account} > {stream} > {consumer}'"),
        }
    }
}

/// Something that is wrong at this moment.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Finding {
    /// What is wrong.
    pub kind: Kind,
    /// The location of the problem.
    pub place: Location,
    /// A sentence that the users of the account may read.
    pub cause: String,
    /// Details that only the operator may read, such as an error with a path.
    pub detail: String,
}

impl Finding {
    /// A finding about the server itself.
    pub fn new(kind: Kind, cause: impl Display) -> Finding {
        Finding { kind, place: Location::default(), cause: one_line(cause), detail: String::new() }
    }

    /// Sets the account, stream and consumer that the finding concerns. The trailing names may be
    /// empty.
    #[must_use]
    pub fn of(mut self, names: [&str; 3]) -> Finding {
        let [account, stream, consumer] = names.map(str::to_owned);
        self.place = Location { account, stream, consumer, item: self.place.item };
        self
    }

    /// Names the origin, server, link or certificate.
    #[must_use]
    pub fn with_item(mut self, item: impl Display) -> Finding {
        self.place.item = one_line(item);
        self
    }

    /// Adds details that only the operator may read.
    #[must_use]
    pub fn with_detail(mut self, detail: impl Display) -> Finding {
        self.detail = one_line(detail);
        self
    }
}

fn one_line(text: impl Display) -> String {
    let printable =
        |letter: char| if jetstream_util::text::is_unprintable(letter) { ' ' } else { letter };
    text.to_string().chars().take(MAX_TEXT_CHARS).map(printable).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn untrusted_text_is_truncated_and_cannot_forge_a_log_line() {
        let cause = Finding::new(Kind::OriginUnreachable, "a\r\n".repeat(1000)).cause;
        assert_eq!((cause.len(), cause.lines().count()), (MAX_TEXT_CHARS, 1));
    }
}

//! Finds the stored streams and consumers that work differently than on a Go server.

use super::accounts::{Flow, covers};
use super::{NoteKind, Notes};
use jetstream_api::config::{ConsumerConfig, RetentionPolicy, StreamConfig};
use jetstream_api::destination::Purpose;
use jetstream_api::guarantees::Guarantees;
use jetstream_api::remote::{self, RemoteAfter};
use jetstream_api::stream::config::{MAX_SUBJECTS, check_lengths};
use nats_base::config::options::Options;
use sublist::subject::subjects_overlap;

const OVER_LIMIT: &str = "a configuration exceeds a fixed limit, so it is served but cannot be \
                          created again or restored; split the stream or consumer";

pub(super) fn check_stream(
    name: &str,
    account: &str,
    config: &StreamConfig,
    flows: &[Flow],
    notes: &mut Notes,
) {
    if check_lengths(config, 0).is_err() {
        notes.may_break(name, OVER_LIMIT);
    }
    if let Some(republish) = &config.republish {
        check_destination(name, Purpose::Republish, &republish.destination, notes);
    }
    let externals =
        config.mirror.iter().chain(&config.sources).filter_map(|it| it.external.as_ref());
    for external in externals {
        check_destination(name, Purpose::OriginApi, &external.api_prefix, notes);
    }
    if config.allow_msg_schedules && config.retention == RetentionPolicy::Interest {
        let text = "an interest stream refuses a schedule whose own subject no consumer takes; add a \
                    consumer for the subjects of schedules";
        notes.may_break(name, text);
    }
    if config.sealed && config.allow_msg_ttl {
        let text =
            "a sealed stream keeps messages past their TTL; delete the stream when they must go";
        notes.may_break(name, text);
    }
    check_mirror(name, config, notes);

    // Key-value and object buckets are exempt, because they roll up only single subjects, which is
    // always allowed.
    let is_bucket = config.name.starts_with("KV_") || config.name.starts_with("OBJ_");
    if config.allow_msg_schedules || (config.allow_rollup_hdrs && !is_bucket) {
        let incoming = || flows.iter().filter(|flow| flow.to == account);
        let reaches = |flow: &&Flow| config.subjects.iter().any(|it| overlap(it, &flow.received));
        let shares_all = |from: &str| {
            let is_shared = |it: &String| {
                incoming().any(|flow| flow.from == from && covers(&flow.received, it))
            };
            config.sources.is_empty() && config.subjects.iter().all(is_shared)
        };
        if !incoming().filter(reaches).all(|flow| shares_all(&flow.from)) {
            let text = "another account's rollups and schedules are refused if they act on subjects \
                        that no import covers; import those subjects too";
            notes.may_break(name, text);
        }
    }
}

pub(super) fn check_reads(name: &str, config: &StreamConfig, options: &Options, notes: &mut Notes) {
    let server = Guarantees { reads: options.jetstream.read_consistency, ..Guarantees::default() };
    if options.is_clustered()
        && config.num_replicas == 2
        && server.of_stream(config).reads.is_linearizable()
    {
        let text = "gets of a stream with two replicas fail while either server is down; use three \
                    replicas, or the metadata `read_consistency=eventual`";
        notes.may_break(name, text);
    }
}

/// Says what a stream with remote storage needs before a rollback. `remote_blocks` is `None` if this
/// server's files of the stream have no mark.
pub(super) fn check_remote(
    name: &str,
    config: &StreamConfig,
    remote_blocks: Option<u64>,
    options: &Options,
    notes: &mut Notes,
) {
    const OFFLINE: &str = "a Go server and version 0.4 keep";
    let blocks = remote_blocks.unwrap_or(0);
    if blocks > 0 && options.jetstream.remote_storage.is_none() {
        let text =
            format!("{name} has remote blocks, which cannot be read without `remote_storage`");
        notes.add(NoteKind::Problem, "jetstream", &text);
    }

    let text = if remote::age(config).is_some() {
        format!(
            "{OFFLINE} {name} offline, because it uses remote storage (remote blocks of this server: \
             {blocks}); recall them first with the metadata `remote_after=never`"
        )
    } else if remote_blocks.is_some() {
        format!(
            "{OFFLINE} {name} offline, because its recall has not finished (remote blocks of this \
             server: {blocks}); keep this server running"
        )
    } else if remote::is_marked(config) {
        format!(
            "{OFFLINE} {name} offline, because its recall has not finished on all replicas; keep all \
             servers running"
        )
    } else if RemoteAfter::of(config) == Some(RemoteAfter::Never) {
        format!("the recall of {name} has finished, so a Go server opens it")
    } else {
        return;
    };
    notes.add(NoteKind::WayBack, "", &text);
}

fn check_mirror(name: &str, config: &StreamConfig, notes: &mut Notes) {
    let Some(mirror) = &config.mirror else { return };
    if !config.mirror_direct {
        return;
    }
    if mirror.foreign_api_prefix().is_none() {
        let text = "a mirror answers no direct gets for an origin in its own cluster or on its own \
                    server; read the mirror under its own name";
        notes.add(NoteKind::Differs, "", &format!("{name}: {text}"));
    }
    let is_partial = !matches!(mirror.filter_subject.as_str(), "" | ">")
        || !mirror.subject_transforms.is_empty()
        || config.subject_transform.is_some()
        || mirror.opt_start_seq > 1
        || mirror.opt_start_time.is_some()
        || config.retention != RetentionPolicy::Limits;
    if is_partial {
        let text = "a mirror that copies a part of its origin answers few or no direct gets for the \
                    origin; read the mirror under its own name";
        notes.may_break(name, text);
    }
}

pub(super) fn check_consumer(
    name: &str,
    account: &str,
    config: &ConsumerConfig,
    flows: &[Flow],
    notes: &mut Notes,
) {
    if config.filters().count() > MAX_SUBJECTS {
        notes.may_break(name, OVER_LIMIT);
    }
    // The consumer of a mirror or source is not affected, because its receiver subscribes to
    // exactly the deliver subject.
    if !config.is_push() || config.is_internal() {
        return;
    }
    check_destination(name, Purpose::Deliveries, &config.deliver_subject, notes);
    if flows.iter().any(|flow| flow.from == account && covers(&flow.sent, &config.deliver_subject))
    {
        let text = "a receiver in another account gets a delivery without its subject if the receiver \
                    also listens on that subject; import the stream's subjects too, or \
                    subscribe to exactly the deliver subject";
        notes.may_break(name, text);
    }
}

fn check_destination(name: &str, purpose: Purpose, subject: &str, notes: &mut Notes) {
    if purpose.is_reserved(subject.as_bytes()) {
        let text = "a reserved subject is refused as a deliver subject or republish destination, \
                    and as an external API prefix; choose an ordinary subject";
        notes.may_break(name, text);
    }
}

fn overlap(a: &str, b: &str) -> bool {
    subjects_overlap(a.as_bytes(), b.as_bytes())
}

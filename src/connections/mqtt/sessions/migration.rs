//! Migration from servers before 2.10, which kept one stream per session and all retained messages
//! under one subject. It runs when the current streams are set up, before clients are served. An
//! old stream without a session record is left alone.

use super::context::Purpose;
use super::streams::Streams;
use super::{ApiResponse, Effect, Failure, IdHash, Level, Sessions};
use crate::mqtt::api::{self, Request, code};
use crate::mqtt::names::{RETAINED, RETAINED_PREFIX, SESSIONS};
use crate::mqtt::record::Record;
use crate::mqtt::retained::subject_of_older;
use ::sublist::subject::is_valid_literal_subject;
use serde_json::{Value, json};

/// The name prefix of the old per-session streams.
const SESSION_PREFIX: &str = "$MQTT_sess_";
/// The single subject under which older servers stored all retained messages.
const RETAINED_SUBJECT: &str = "$MQTT.rmsgs";
/// The number of attempts for a step that gets no response.
const ATTEMPTS: u8 = 3;

/// A request of the migration; its reply may lead to more steps.
#[derive(Clone, Debug)]
pub(super) enum MigrationStep {
    /// List the streams, from that offset.
    List(u64),
    /// Load the session record from this stream.
    Load(String),
    /// Store the record in the current sessions stream; the old stream is deleted next.
    Store(String, IdHash, Vec<u8>),
    Remove(String),
    /// Update the stream of retained messages.
    Configure(Value),
    /// Load the next retained message from that sequence on.
    Next(u64),
    /// Store the message under its own subject; the old copy with that sequence is deleted next.
    Retain(u64, String, Vec<u8>),
    Forget(u64),
}

/// Returns the migration steps for a retained messages stream with this configuration.
pub(super) fn steps_for_retained(config: &Value) -> Vec<MigrationStep> {
    let subjects = json!([format!("{RETAINED_PREFIX}>")]);
    let one_each = json!(1);
    let had = config.get("subjects");
    let kept = config.get("max_msgs_per_subject");
    if config.get("mirror").is_some_and(|mirror| !mirror.is_null())
        || (had == Some(&subjects) && kept == Some(&one_each))
    {
        return Vec::new();
    }

    let (mut first, mut last) = (config.clone(), config.clone());
    for config in [&mut first, &mut last] {
        if let Some(config) = config.as_object_mut() {
            config.insert("subjects".to_owned(), subjects.clone());
        }
    }
    if let Some(last) = last.as_object_mut() {
        last.insert("max_msgs_per_subject".to_owned(), one_each);
    }
    // Set the per-subject limit last: while all messages share one subject, the limit would keep
    // only one message.
    vec![MigrationStep::Configure(first), MigrationStep::Next(0), MigrationStep::Configure(last)]
}

impl MigrationStep {
    pub(super) fn is_of_retained(&self) -> bool {
        matches!(self, Self::Configure(_) | Self::Next(_) | Self::Retain(..) | Self::Forget(_))
    }

    fn request(&self, domain: &str) -> Request {
        match self {
            MigrationStep::List(offset) => api::stream_names(*offset),
            MigrationStep::Load(stream) => api::load_last(stream, stream),
            MigrationStep::Store(_, hash, record) => {
                api::save_session(*hash, domain, 0, record.clone())
            }
            MigrationStep::Remove(stream) => api::delete_stream(stream),
            MigrationStep::Configure(config) => api::update_stream(RETAINED, config),
            MigrationStep::Next(sequence) => api::load_next(RETAINED, RETAINED_SUBJECT, *sequence),
            MigrationStep::Retain(_, subject, body) => api::store(subject.clone(), body.clone()),
            MigrationStep::Forget(sequence) => api::delete_message(RETAINED, *sequence),
        }
    }

    /// Returns the steps that follow from the response.
    fn next(self, response: Result<ApiResponse, Failure>) -> Result<Vec<MigrationStep>, String> {
        let response = match response {
            Ok(response) => response,
            Err(failure) if failure.is(code::NO_MESSAGE) => return Ok(Vec::new()),
            Err(failure) => return Err(failure.to_string()),
        };
        Ok(match self {
            MigrationStep::List(offset) => {
                let names = response.streams.unwrap_or_default();
                let next = offset + names.len() as u64;
                let more = (next < response.total && !names.is_empty())
                    .then_some(MigrationStep::List(next));
                let old = names.into_iter().filter(|name| name.starts_with(SESSION_PREFIX));
                // Finish listing before deleting streams, which would shift the offsets.
                more.into_iter().chain(old.map(MigrationStep::Load)).collect()
            }
            MigrationStep::Load(stream) => {
                let message = response.message.unwrap_or_default();
                let hash = Record::session_of(&message.payload()).map_err(|error| {
                    format!("unmarshal of session record in stream {stream:?}: {error}")
                })?;
                vec![MigrationStep::Store(stream, hash, message.payload())]
            }
            MigrationStep::Store(stream, ..) => vec![MigrationStep::Remove(stream)],
            MigrationStep::Next(_) => {
                let Some(message) = response.message else { return Ok(Vec::new()) };
                let sequence = message.seq;
                let body = message.payload();
                let subject = subject_of_older(&body)
                    .map(|subject| format!("{RETAINED_PREFIX}{subject}"))
                    .filter(|subject| !subject.contains([' ', '\t', '\r', '\n']))
                    .filter(|subject| is_valid_literal_subject(subject.as_bytes()));
                let taken = subject.map(|subject| MigrationStep::Retain(sequence, subject, body));
                taken.into_iter().chain([MigrationStep::Next(sequence + 1)]).collect()
            }
            MigrationStep::Retain(sequence, ..) => vec![MigrationStep::Forget(sequence)],
            MigrationStep::Remove(_) | MigrationStep::Configure(_) | MigrationStep::Forget(_) => {
                Vec::new()
            }
        })
    }
}

impl Sessions {
    /// Runs the next migration step, or starts serving clients if none is left.
    pub(super) fn migrate(&mut self) {
        let Some((step, _)) = self.older.front() else { return self.streams_are_ready() };
        self.streams = Streams::Migrating;
        let request = step.request(&self.context.settings.session_domain);
        self.context.ask(None, Purpose::Migration, request);
    }

    /// Handles the response to the current migration step.
    pub(super) fn migration_replied(&mut self, response: Result<ApiResponse, Failure>) {
        let Some((step, attempts)) = self.older.pop_front() else { return };
        if let Err(Failure::Other(_)) = response
            && attempts + 1 < ATTEMPTS
        {
            self.older.push_front((step, attempts + 1));
            return self.migrate();
        }
        let is_copying = matches!(step, MigrationStep::Next(_) | MigrationStep::Retain(..));
        match step.next(response) {
            Ok(steps) => steps.into_iter().rev().for_each(|s| self.older.push_front((s, 0))),
            Err(text) => {
                let text = format!("Unable to transfer what an older server has stored: {text}");
                self.context.effect(Effect::Log(Level::Warn, text.clone()));
                if is_copying {
                    // Fail the setup: the limit set in the last step would remove messages that are
                    // not copied yet, and a later copy would replace messages that clients have
                    // retained in the meantime.
                    return self.fail_setup(&text);
                }
            }
        }
        self.migrate();
    }

    /// Queues a search for old per-session streams if the sessions stream was just created.
    pub(super) fn look_for_older(&mut self, created: &str) {
        if created == SESSIONS {
            self.older.push_back((MigrationStep::List(0), 0));
        }
    }
}

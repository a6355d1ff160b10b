//! The streams that an account's sessions need. They are looked up for the first client, and
//! created if missing.

use super::context::Purpose;
use super::migration::steps_for_retained;
use super::{ApiResponse, Effect, Failure, Level, Outcome, Sessions, Task};
use crate::mqtt::api::{self, code};
use crate::mqtt::names::{MESSAGES, RELEASES, RETAINED, SESSIONS, SESSIONS_PREFIX, STAGED};
use jetstream_api::config::{DiscardPolicy, RetentionPolicy, StorageType, StreamConfig};

/// The setup state of the streams.
pub(super) enum Streams {
    /// Not looked up yet.
    Unknown,
    /// Waiting for this many replies. Also holds the first failure, if any.
    Requested(usize, Option<String>),
    /// The streams exist, and the data of older servers is being migrated to them.
    Migrating,
    /// The streams exist.
    Ready,
}

/// The name of each stream, and its description for messages.
const ALL: [(&str, &str); 5] = [
    (SESSIONS, "sessions"),
    (MESSAGES, "messages"),
    (STAGED, "QoS2 incoming messages"),
    (RELEASES, "QoS2 outgoing PUBREL"),
    (RETAINED, "retained messages"),
];

/// The configuration of a stream that is to be created.
fn config(name: &str, domain: &str, replicas: usize) -> StreamConfig {
    let mut config = StreamConfig {
        name: name.to_owned(),
        storage: StorageType::File,
        num_replicas: i64::try_from(replicas).unwrap_or(1),
        ..StreamConfig::default()
    };
    let subject = match name {
        SESSIONS => {
            config.max_msgs_per_subject = 1;
            format!("{SESSIONS_PREFIX}{domain}>")
        }
        MESSAGES => {
            config.retention = RetentionPolicy::Interest;
            "$MQTT.msgs.>".to_owned()
        }
        STAGED => {
            config.max_msgs_per_subject = 1;
            config.discard = DiscardPolicy::New;
            config.discard_new_per_subject = true;
            "$MQTT.qos2.in.>".to_owned()
        }
        RELEASES => {
            config.retention = RetentionPolicy::Interest;
            "$MQTT.out.>".to_owned()
        }
        _ => {
            config.max_msgs_per_subject = 1;
            "$MQTT.rmsgs.>".to_owned()
        }
    };
    config.subjects = vec![subject].into();
    config
}

impl Sessions {
    /// Returns whether the streams exist.
    pub(super) fn has_streams(&self) -> bool {
        matches!(self.streams, Streams::Ready)
    }

    /// Returns whether the streams are ready, and starts the lookup if it has not begun.
    pub(super) fn streams_ready(&mut self) -> bool {
        match self.streams {
            Streams::Ready => true,
            Streams::Requested(..) | Streams::Migrating => false,
            Streams::Unknown => {
                let settings = &self.context.settings;
                let domain = settings.domain.as_ref();
                let text = format!(
                    "Creating MQTT streams/consumers with replicas {} for account {:?}{}",
                    settings.replicas,
                    settings.account,
                    domain.map_or(String::new(), |domain| format!(" in domain {domain:?}"))
                );
                self.context.effect(Effect::Log(Level::Notice, text));
                self.look_up_streams();
                false
            }
        }
    }

    /// Starts sweeping the streams without waiting for a client, if all streams exist.
    pub fn wake(&mut self, now: u64) {
        self.context.now = now;
        if matches!(self.streams, Streams::Unknown) && !self.is_stopping {
            self.is_waking = true;
            self.look_up_streams();
        }
    }

    fn look_up_streams(&mut self) {
        self.streams = Streams::Requested(ALL.len(), None);
        for (at, (name, _)) in ALL.iter().enumerate() {
            self.context.ask(None, Purpose::Stream(at, false), api::stream_info(name));
        }
    }

    pub(super) fn streams_replied(
        &mut self,
        purpose: Purpose,
        response: Result<ApiResponse, Failure>,
    ) {
        let Purpose::Stream(at, creates) = purpose else { return };
        let Some((name, text)) = ALL.get(at) else { return };
        let account = self.context.settings.account.clone();
        let failed = match response {
            Ok(response) if !creates => {
                self.compare(name, text, &response);
                if let (RETAINED, Some(config)) = (*name, &response.config) {
                    self.older.extend(steps_for_retained(config).into_iter().map(|s| (s, 0)));
                }
                None
            }
            Ok(_) => {
                self.look_for_older(name);
                None
            }
            Err(failure) if !creates && !self.is_waking && failure.is(code::STREAM_NOT_FOUND) => {
                let settings = &self.context.settings;
                let config = config(name, &settings.session_domain, settings.replicas);
                let request = api::create_stream(&config);
                return self.context.ask(None, Purpose::Stream(at, true), request);
            }
            // Another server has created the stream in the meantime.
            Err(failure) if creates && failure.is(code::STREAM_NAME_IN_USE) => None,
            Err(failure) if creates => {
                Some(format!("create {text} stream for account {account:?}: {failure}"))
            }
            Err(failure) => {
                Some(format!("lookup {text} stream for account {account:?}: {failure}"))
            }
        };

        let Streams::Requested(open, failure) = &mut self.streams else { return };
        *open -= 1;
        if failure.is_none() {
            *failure = failed;
        }
        if *open > 0 {
            return;
        }

        let was_waking = std::mem::take(&mut self.is_waking);
        match failure.take() {
            None => self.migrate(),
            Some(_) if was_waking => {
                // Do not refuse the clients that have connected in the meantime. They restart the
                // lookup.
                self.streams = Streams::Unknown;
                self.older.clear();
                self.advance_all();
            }
            Some(text) => self.fail_setup(&text),
        }
    }

    /// Refuses the clients that wait for the streams. The next client triggers another attempt.
    pub(super) fn fail_setup(&mut self, text: &str) {
        // Drop the migration steps for retained messages, because the next lookup of the streams
        // plans them again.
        self.older.retain(|(step, _)| !step.is_of_retained());
        self.streams = Streams::Unknown;
        for session in self.sessions.values_mut() {
            let running = session.flow.take().map(|flow| flow.job);
            for job in running.into_iter().chain(session.jobs.drain(..)) {
                if let Task::Connect(_) | Task::Subscribe(_) | Task::Unsubscribe(..) = job.work {
                    self.context.notify(job.connection, Outcome::Failed(text.to_owned()));
                } else if let (Task::Retire(_), Some(connection)) = (job.work, session.connection) {
                    self.context.notify(connection, Outcome::Retired(Vec::new()));
                }
            }
            session.evicting = None;
        }
        self.sessions.retain(|_, session| session.connection.is_some() || session.will.is_some());
    }

    /// Marks the streams as ready and runs the waiting jobs.
    pub(super) fn streams_are_ready(&mut self) {
        self.streams = Streams::Ready;
        self.queue_first_sweep();
        self.advance_all();
        self.sweep();
    }

    /// Warns if an existing stream has a different number of replicas than configured.
    fn compare(&mut self, name: &str, text: &str, response: &ApiResponse) {
        let settings = &self.context.settings;
        let (current, wanted) = (response.replicas(), settings.replicas);
        if settings.replicas_configured && current != wanted {
            let text = format!(
                "MQTT {text} stream replicas mismatch: current is {current} but configuration is \
                 {wanted} for '{} > {name}'",
                settings.account
            );
            self.context.effect(Effect::Log(Level::Warn, text));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stream_configurations_match_the_go_server() {
        let json = |name| serde_json::to_value(config(name, "hub.", 1)).unwrap();
        for (name, subject, retention, per_subject, discard) in [
            (SESSIONS, "$MQTT.sess.hub.>", "limits", 1, "old"),
            (MESSAGES, "$MQTT.msgs.>", "interest", 0, "old"),
            (STAGED, "$MQTT.qos2.in.>", "limits", 1, "new"),
            (RELEASES, "$MQTT.out.>", "interest", 0, "old"),
            (RETAINED, "$MQTT.rmsgs.>", "limits", 1, "old"),
        ] {
            let config = json(name);
            assert_eq!(config["subjects"], serde_json::json!([subject]));
            assert_eq!(config["retention"], retention);
            assert_eq!(config["max_msgs_per_subject"], per_subject);
            assert_eq!(config["discard"], discard);
            assert_eq!(config["storage"], "file");
        }
        assert_eq!(json(STAGED)["discard_new_per_subject"], true);
    }
}

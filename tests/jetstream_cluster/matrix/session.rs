//! The context of a case: a client on the near side, and a unique name.

use super::deployment::{Deployment, Side};
use serde_json::{Value, json};
use support::harness::{Client, Message, assert_contains, merged};

/// Cases share their servers. In the subjects and JSON bodies that are passed to a session, `%`
/// stands for the session's name, which is also the name of its stream.
pub struct Session<'a> {
    pub deployment: &'a Deployment,
    pub client: Client,
    pub name: String,
}

impl<'a> Session<'a> {
    pub fn new(deployment: &'a Deployment) -> Session<'a> {
        Session { deployment, client: deployment.client(Side::Near), name: deployment.new_name() }
    }

    /// Another connection with the same name.
    pub fn on(&self, side: Side) -> Session<'a> {
        Session { client: self.deployment.client(side), name: self.name.clone(), ..*self }
    }

    /// Another connection, with a subscription that all servers know.
    pub fn subscriber(&self, side: Side, subject: &str) -> Session<'a> {
        let mut other = self.on(side);
        other.client.subscribe(&self.expand(subject));
        self.deployment.wait_for_interest(side);
        other
    }

    pub fn expand(&self, text: &str) -> String {
        text.replace('%', &self.name)
    }

    pub fn send(&mut self, subject: &str, payload: &str) {
        self.client.send(&self.expand(subject), "", &[], payload.as_bytes());
    }

    /// See [`Client::ask`].
    #[track_caller]
    pub fn ask(&mut self, subject: &str, headers: &[(&str, &str)], payload: &str) -> Message {
        self.client.ask(&self.expand(subject), headers, payload.as_bytes())
    }

    /// Asserts the subject and payload of the next message.
    #[track_caller]
    pub fn expect(&mut self, subject: &str, payload: &str) -> Message {
        let message = self.client.next_message();
        let is_expected = message.subject == self.expand(subject) && message.text() == payload;
        assert!(
            is_expected,
            "expected {payload:.50} on {subject}: {:.500}",
            format!("{message:?}")
        );
        message
    }

    #[track_caller]
    pub fn expect_status(&mut self, status: u16) -> Message {
        let message = self.client.next_message();
        assert_eq!(message.status(), Some(status), "{message:?}");
        message
    }

    /// The reply to an API call. `null` is an empty body.
    #[track_caller]
    pub fn call(&mut self, call: &str, body: Value) -> Message {
        let body = if body.is_null() { String::new() } else { self.expand(&body.to_string()) };
        self.ask(&self.client.api_subject(call), &[], &body)
    }

    /// An API call that must succeed.
    #[track_caller]
    pub fn api(&mut self, call: &str, body: Value) -> Value {
        let response = self.call(call, body).json();
        assert_contains(&response, json!({ "error": null }));
        response
    }

    /// Waits until the stream's state contains `state`.
    #[track_caller]
    pub fn wait_for_state(&mut self, state: Value) {
        self.client.wait_for(&self.expand("STREAM.INFO.%"), json!({ "state": state }));
    }

    /// Waits until a consumer's info contains `info`.
    #[track_caller]
    pub fn wait_for_consumer(&mut self, consumer: &str, info: Value) {
        self.client.wait_for(&format!("CONSUMER.INFO.{}.{consumer}", self.name), info);
    }

    /// Creates the stream on the far side, by default for `%.>`. Returns its configuration.
    #[track_caller]
    pub fn create_stream(&mut self, options: Value) -> Value {
        let config =
            merged(json!({ "name": "%", "subjects": ["%.>"] }), self.deployment.placement());
        let info = self.api("STREAM.CREATE.%", merged(config, options));
        self.deployment.lead_elsewhere(&self.name, &info);
        info["config"].clone()
    }

    /// Creates a consumer, by default a durable one whose messages need acknowledgements.
    #[track_caller]
    pub fn create_consumer(&mut self, name: &str, options: Value) -> Value {
        let config = json!({ "name": name, "durable_name": name, "ack_policy": "explicit" });
        let body = json!({ "stream_name": "%", "config": merged(config, options) });
        let info = self.api(&format!("CONSUMER.CREATE.%.{name}"), body);
        self.deployment.lead_elsewhere(&format!("{}.{name}", self.name), &info);
        info
    }

    /// Creates a pull consumer on which nothing is pending, and waits until pulls reach it.
    #[track_caller]
    pub fn create_pull_consumer(&mut self, name: &str, options: Value) {
        self.create_consumer(name, options);
        self.wait_for_pulls(name);
    }

    /// Waits until pulls reach a consumer on which nothing is pending.
    #[track_caller]
    pub fn wait_for_pulls(&mut self, name: &str) {
        // The reply to the creation may overtake the interest in pulls, also on Go servers.
        let subject = self.client.api_subject(&format!("CONSUMER.MSG.NEXT.{}.{name}", self.name));
        let reply = support::harness::eventually("the consumer", || {
            let wait = std::time::Duration::from_millis(500);
            let reply = self.client.try_request(&subject, &[], br#"{"no_wait":true}"#, wait);
            reply.filter(|reply| reply.status() != Some(503)).ok_or(String::new())
        });
        assert_eq!(reply.status(), Some(404), "{reply:?}");
    }

    /// Publishes a message that must be stored; returns its sequence.
    #[track_caller]
    pub fn store(&mut self, subject: &str, payload: &str) -> u64 {
        let ack = self.ask(subject, &[], payload).json();
        assert_contains(&ack, json!({ "stream": self.name, "error": null }));
        ack["seq"].as_u64().expect("a sequence")
    }

    pub fn pull(&mut self, consumer: &str, body: Value) {
        self.client.pull(&self.name, consumer, body);
    }

    /// Sends an acknowledgement of some kind, and waits for its confirmation.
    #[track_caller]
    pub fn acknowledge(&mut self, message: &Message, kind: &str) {
        let reply = self.ask(&message.reply, &[], kind);
        assert!(reply.header.is_empty() && reply.payload.is_empty(), "{reply:?}");
    }
}

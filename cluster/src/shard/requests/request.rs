//! An API request, and the ways to reply to it.
//!
//! Invariant: every response that this module sends is also counted and audited.

use crate::meta::assignment::Requester;
use crate::meta::convergence::Asset;
use crate::meta::op::Op;
use crate::shard::ClusterContext;
use jetstream::shard::{CompletedRequest, Level, Requester as Sender, Target};
use jetstream_api::command::{self, Admission, Body, Command};
use jetstream_api::decode::{Object, looks_like_json};
use jetstream_api::error::{ApiError, ErrorKind};
use jetstream_api::headers;
use jetstream_api::message::Incoming;
use jetstream_api::responses::{Response, Success};
use jetstream_api::subjects::Call;
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::Value;

/// An API request from a client of this server or of another server.
pub(crate) struct Request<'a> {
    /// The account whose streams the request addresses.
    pub account: String,
    pub subject: &'a str,
    pub message: &'a Incoming,
    pub client: Requester,
    /// The header `Nats-Request-Info`, from which `client` was read.
    pub info: Value,
}

/// A request that is kept for a later turn.
pub(crate) struct PendingRequest {
    message: Incoming,
    info: Value,
}

impl PendingRequest {
    pub(crate) fn new(request: &Request<'_>) -> PendingRequest {
        PendingRequest { message: request.message.clone(), info: request.info.clone() }
    }

    pub(crate) fn message(&self) -> &Incoming {
        &self.message
    }

    /// Decodes the stored request again and calls `f` with it. Decoding gives the same result as
    /// the first time.
    pub(crate) fn resume(self, f: impl FnOnce(Request<'_>)) {
        if let Some(request) = Request::new(&self.message, self.info) {
            f(request);
        }
    }
}

/// The client of a request, as the header `Nats-Request-Info` describes it.
pub(crate) struct RequestInfo<'a>(pub &'a Value);

impl Sender for RequestInfo<'_> {
    fn info(&self) -> Value {
        let mut info = self.0.clone();
        if let Some(members) = info.as_object_mut() {
            members.remove("jwt");
            members.remove("alts");
        }
        info
    }
}

impl<'a> Request<'a> {
    pub(crate) fn new(message: &'a Incoming, info: Value) -> Option<Request<'a>> {
        let subject = std::str::from_utf8(&message.subject).ok()?;
        let client = Requester::decode(info.to_string().as_bytes()).ok()?;
        Some(Request { account: client.owner().to_owned(), subject, message, client, info })
    }

    /// Returns the reply subject in the form that assignments store.
    pub(crate) fn reply(&self) -> String {
        String::from_utf8_lossy(&self.message.reply).into_owned()
    }

    /// Returns the client to record in an assignment that this request changes; the audit advisory
    /// names this client. The recorded client also determines the asset's account, so the `former`
    /// client is kept if the request comes from another account, such as the system account.
    pub(crate) fn client_in_place_of(&self, former: &Requester) -> Requester {
        if self.client.owner() == former.owner() { self.client.clone() } else { former.clone() }
    }

    /// Decodes and validates the request in the same way as a standalone server.
    pub(crate) fn parse(
        &self,
        call: &Call<'_>,
        cx: &mut ClusterContext<'_>,
    ) -> Result<Command, ApiError> {
        let header = &self.message.header;
        let admission = self.admission(cx);
        self.with_body(cx, |body| command::parse(call, self.subject, header, body, admission))
    }

    fn admission(&self, cx: &ClusterContext<'_>) -> Admission {
        Admission { is_enabled: cx.engine.accounts().is_enabled(&self.account), is_clustered: true }
    }

    fn with_body<T>(
        &self,
        cx: &mut ClusterContext<'_>,
        read: impl FnOnce(&mut Body<'_>) -> T,
    ) -> T {
        let mut body = Body::new(&self.message.payload, cx.engine.settings().strict);
        let value = read(&mut body);
        if let Some(warning) = body.warning(&self.account, self.subject) {
            cx.out.log(Level::Warn, &warning);
        }
        value
    }

    /// Decodes the body of an administration request. Only clusters have such requests.
    pub(crate) fn read<T: DeserializeOwned + Default>(
        &self,
        shape: &'static Object,
        cx: &mut ClusterContext<'_>,
    ) -> Result<T, ApiError> {
        self.with_body(cx, |body| body.read(shape))
    }

    /// Decodes an optional body. Returns the default value if the body does not look like JSON.
    pub(crate) fn read_optional<T: DeserializeOwned + Default>(
        &self,
        shape: &'static Object,
        cx: &mut ClusterContext<'_>,
    ) -> Result<T, ApiError> {
        if looks_like_json(&self.message.payload) { self.read(shape, cx) } else { Ok(T::default()) }
    }

    /// Decodes a required body. An empty body is a bad request.
    pub(crate) fn read_required<T: DeserializeOwned + Default>(
        &self,
        shape: &'static Object,
        cx: &mut ClusterContext<'_>,
    ) -> Result<T, ApiError> {
        if self.message.payload.trim_ascii().is_empty() {
            return Err(ErrorKind::BadRequest.into());
        }
        self.read(shape, cx)
    }

    /// Answers a request with an error.
    pub(crate) fn refuse(&self, call: &Call<'_>, error: ApiError, cx: &mut ClusterContext<'_>) {
        self.send_and_record(&command::error_response(call, call.response_type(), error), true, cx);
    }

    /// Answers a request with `success` or an error.
    pub(crate) fn reply_success(
        &self,
        call: &Call<'_>,
        outcome: Result<(), ApiError>,
        cx: &mut ClusterContext<'_>,
    ) {
        let body = Success { success: outcome.is_ok() };
        self.respond(call.response_type(), outcome.err(), body, cx);
    }

    /// Sends a response of type `kind`, counts the response and publishes its audit advisory.
    pub(crate) fn respond(
        &self,
        kind: String,
        error: Option<ApiError>,
        body: impl Serialize,
        cx: &mut ClusterContext<'_>,
    ) {
        let is_error = error.is_some();
        self.send_and_record(&Response { kind, error, body }.to_json(), is_error, cx);
    }

    /// Sends an already encoded response, counts the response and publishes its audit advisory.
    pub(crate) fn send_and_record(&self, json: &[u8], is_error: bool, cx: &mut ClusterContext<'_>) {
        cx.send_response(&self.message.reply, json);
        let replied = CompletedRequest {
            account: &self.account,
            subject: self.subject,
            request: &self.message.payload,
            response: json,
            is_error,
            requester: &RequestInfo(&self.info),
        };
        cx.engine_context().record_response(&replied);
    }

    /// Replies with an error, as the meta leader, if no server can reply for an asset.
    pub(crate) fn refuse_unavailable(
        &self,
        asset: &Asset,
        call: &Call<'_>,
        cx: &mut ClusterContext<'_>,
    ) {
        let verdict = cx.meta.check_available(asset, cx.nodes);
        self.refuse_as_meta_leader(call, verdict, cx);
    }

    /// Replies with the error in `verdict`, if any. An admission error of the request itself takes
    /// precedence.
    pub(crate) fn refuse_as_meta_leader(
        &self,
        call: &Call<'_>,
        verdict: Result<(), ApiError>,
        cx: &mut ClusterContext<'_>,
    ) {
        if let Err(error) = self.admission(cx).check(&self.message.header).and(verdict) {
            // Report the cluster as unavailable if this meta leader is isolated, because its error
            // may be stale: a successor may have created the asset, or may be able to reach the
            // asset's servers.
            let is_isolated = cx.groups.is_isolated_leader(cx.meta.id(), cx.time);
            let error = if is_isolated { ErrorKind::ClusterNotAvail.into() } else { error };
            self.refuse(call, error, cx);
        }
    }

    /// Hands the request to the engine of this shard, which replies.
    pub(crate) fn serve_locally(&self, cx: &mut ClusterContext<'_>) {
        let message = self.message.clone();
        let sender = RequestInfo(&self.info);
        cx.engine.received(Target::Api, &self.account, message, &sender, cx.now, cx.out);
    }
}

/// Parses the `Nats-Request-Info` header, in which the client's server identifies the requester.
pub(crate) fn request_info(message: &Incoming) -> Option<Value> {
    serde_json::from_slice(headers::value(&message.header, headers::REQUEST_INFO)?).ok()
}

/// Counts the response to a request that went through a log, and publishes its audit advisory. The
/// log does not carry the request's body.
pub(crate) fn audit_logged(
    client: &Requester,
    subject: &str,
    response: &[u8],
    is_error: bool,
    cx: &mut ClusterContext<'_>,
) {
    let info = serde_json::from_slice(&client.encode_whole()).unwrap_or_default();
    let account = client.owner();
    let requester = &RequestInfo(&info);
    let replied =
        CompletedRequest { account, subject, request: b"", response, is_error, requester };
    cx.engine_context().record_response(&replied);
}

/// Audits a client's deletion of a stream or consumer after the meta group has committed the
/// deletion.
pub(crate) fn audit_deletion(op: &Op, cx: &mut ClusterContext<'_>) {
    let (client, subject) = match op {
        Op::RemoveStream(gone) if !gone.reply.is_empty() => (&gone.client, &gone.subject),
        Op::RemoveConsumer(gone) if !gone.reply.is_empty() => (&gone.client, &gone.subject),
        _ => return,
    };
    if let Some(call) = Call::parse(subject) {
        let response =
            Response { kind: call.response_type(), error: None, body: Success { success: true } };
        audit_logged(client, subject, &response.to_json(), false, cx);
    }
}

#[cfg(test)]
mod tests {
    use crate::shard::tests::operator::{assert_has, assert_refused, durable, ephemeral};
    use crate::shard::tests::script::error_code;
    use crate::shard::tests::stream_api::advisories;
    use crate::shard::tests::test_cluster::TestCluster;

    use serde_json::{Value, json};

    #[test]
    fn account_info_is_answered_once_and_counts_the_requests_of_all_servers() {
        let mut cluster = TestCluster::new(3);
        for (name, replicas) in [("A", 1), ("B", 2), ("C", 3)] {
            cluster.add_stream(json!({ "name": name, "num_replicas": replicas }));
            assert_eq!(error_code(&cluster.try_consumer(name, ephemeral())), 0);
            assert_refused(&cluster.info(&format!("{name}.missing")), 10014, "");
        }
        assert_refused(&cluster.info("MISSING"), 10059, "");
        assert_eq!(cluster.call_at_once(&[("INFO".to_owned(), Value::Null)]), [0]);
        let info = cluster.call("INFO", Value::Null);
        assert_has!(info, { "streams": 3, "consumers": 3, "api": { "total": 11, "errors": 4 } });
        assert_refused(&cluster.call_as_system("INFO", Value::Null), 10039, "");
    }

    /// Regression test: after a "not found" error, nats-pure created a second consumer, and then
    /// got every update twice.
    #[test]
    #[ignore = "long"]
    fn a_consumer_is_offline_while_its_server_is_down() {
        for (policy, durable) in [("none", ""), ("none", "w"), ("all", "")] {
            let mut cluster = TestCluster::with_stream(json!({}));
            let config = json!({ "name": "w", "durable_name": durable, "ack_policy": policy, "num_replicas": 1 });
            cluster.add_consumer(config);
            let host = cluster.leader("S.w");
            cluster.kill(host, false);
            cluster.seconds(20);
            assert_refused(&cluster.info("S.w"), 10119, "");
        }
    }

    /// Regression test: deletions and purges had no audit advisory in a cluster.
    #[test]
    #[ignore = "long"]
    fn each_request_is_audited_and_restarts_repeat_no_advisory() {
        let mut cluster = TestCluster::new(3);
        let inbox = cluster.subscribe(0, "$JS.EVENT.ADVISORY.>");
        let without_elections = |cluster: &mut TestCluster| {
            let mut kinds = advisories(cluster, inbox);
            kinds.retain(|kind| !kind.ends_with("LEADER_ELECTED"));
            kinds
        };
        cluster.add_stream(json!({}));
        cluster.add_stream(json!({ "name": "T", "num_replicas": 1 }));
        cluster.add_consumer(json!({}));
        cluster.add_consumer(durable("single", json!({ "num_replicas": 1 })));
        let created = ["CONSUMER.CREATED", "CONSUMER.CREATED", "STREAM.CREATED", "STREAM.CREATED"];
        assert_eq!(without_elections(&mut cluster), [["API"; 4], created].concat());
        for server in [0, 1, 2, 0, 1, 2] {
            cluster.kill(server, false);
            cluster.start(server);
            cluster.seconds(6);
        }
        assert_eq!(without_elections(&mut cluster), [""; 0]);
        cluster.fill(0..1);
        cluster.call_ok("STREAM.MSG.DELETE.S", json!({ "seq": 1 }));
        cluster.call_ok("STREAM.PURGE.S", Value::Null);
        assert_eq!(without_elections(&mut cluster), ["API"; 2]);
        cluster.call_ok("CONSUMER.DELETE.S.single", Value::Null);
        assert_eq!(without_elections(&mut cluster), ["API", "CONSUMER.DELETED"]);
        cluster.call_ok("STREAM.DELETE.S", Value::Null);
        assert_eq!(without_elections(&mut cluster), ["API", "CONSUMER.DELETED", "STREAM.DELETED"]);
    }
}

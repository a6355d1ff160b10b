//! Everything that a tenant can send: a valid example of each input, and its fields.
//!
//! In an example, `{n}` stands for the number of the case. The stream `S` on `s.>` and its pull
//! consumer `c` exist.

use super::archives;
use super::tenant::Tenant;
use super::values::{
    HEADER_VALUES, Mutation, NAMES, UPLOADED_FILES, Values, of_example, of_field, of_object,
};
use jetstream_api::decode::Object;
use jetstream_api::shapes::*;
use serde_json::{Value, json};

/// Headers that the server interprets on any message, API requests included.
const REQUEST_HEADERS: &str = "Nats-Request-Info Nats-Required-Api-Level Nats-Trace-Dest \
    Nats-Trace-Only Nats-Trace-Hop Nats-Trace-Origin-Account Accept-Encoding traceparent \
    Uber-Trace-Id X-B3-Sampled Nats-Pin-Id Nats-Stream-Identity Nats-Response-Type Nats-Measures";
const STREAM_HEADERS: &str = "Nats-Msg-Id Nats-Expected-Stream Nats-Expected-Last-Msg-Id \
    Nats-Expected-Last-Sequence Nats-Expected-Last-Subject-Sequence \
    Nats-Expected-Last-Subject-Sequence-Subject Nats-Rollup Nats-TTL Nats-Marker-Reason \
    Nats-Stream-Source Nats-Msg-Size Nats-Stream Nats-Subject Nats-Sequence Nats-Time-Stamp \
    Nats-Scheduler Nats-Schedule-Next Nats-Dead-Letter-Sequence Nats-Trace-Dest KV-Operation";
const SCHEDULE_HEADERS: &str = "Nats-Schedule Nats-Schedule-Target Nats-Schedule-Source \
    Nats-Schedule-TTL Nats-Schedule-Rollup Nats-Schedule-Time-Zone";
const BATCH_HEADERS: &str = "Nats-Batch-Id Nats-Batch-Sequence Nats-Batch-Commit";
const MQTT_HEADERS: &str = "Nmqtt-Pub Nmqtt-PubRel Nmqtt-Subject Nmqtt-Mapped Nmqtt-Publisher \
    Nmqtt-Expiry Nmqtt-Content-Type Nmqtt-Correlation-Data Nmqtt-Payload-Format Nmqtt-Ack \
    Nmqtt-Response-Topic Nmqtt-User-Property Nmqtt-RFlags Nmqtt-ROrigin Nmqtt-RSource Nmqtt-RTopic";

type Sender = Box<dyn Fn(&mut Tenant, &Value)>;

/// One kind of input.
pub struct Surface {
    pub name: &'static str,
    pub mutations: Vec<Mutation>,
    example: Value,
    send: Sender,
}

impl Surface {
    /// An input whose fields are those of the example.
    fn new(
        name: &'static str,
        send: impl Fn(&mut Tenant, &Value) + 'static,
        example: Value,
    ) -> Self {
        Surface { name, mutations: of_example("", &example), example, send: Box::new(send) }
    }

    /// Adds fields that the example leaves out.
    fn optional(mut self, fields: Value) -> Self {
        self.mutations.extend(of_example("", &fields));
        self
    }

    /// Replaces the fields with the fields of a request's shape.
    fn shape(self, object: &Object) -> Self {
        Surface { mutations: of_object("", object), ..self }
    }

    /// Replaces the fields with the given headers.
    fn headers(self, names: &str) -> Self {
        self.fields(names, &HEADER_VALUES)
    }

    /// Replaces the fields with the given fields and values.
    fn fields(self, names: &str, values: &'static Values) -> Self {
        let of_name = |name| of_field(&format!("/{name}"), values);
        Surface { mutations: names.split(' ').flat_map(of_name).collect(), ..self }
    }

    fn only(mut self, prefix: &str) -> Self {
        self.mutations.retain(|mutation| mutation.pointer.starts_with(prefix));
        self
    }

    /// Drops the mutations of fields in `mirror` and `sources`. The server accepts those fields
    /// only in a request with a valid mirror or source, so separate surfaces test them.
    fn without_origins(mut self) -> Self {
        let is_origin = |at: &str| at.contains("/mirror/") || at.contains("/sources/");
        self.mutations.retain(|mutation| !is_origin(&mutation.pointer));
        self
    }

    /// Sends the example with these changes.
    pub fn run(&self, tenant: &mut Tenant, mutations: &[&Mutation]) {
        let example = self.example.to_string().replace("{n}", &tenant.case().to_string());
        let mut input = serde_json::from_str(&example).expect("JSON");
        mutations.iter().for_each(|mutation| mutation.apply(&mut input));
        (self.send)(tenant, &input);
    }
}

pub fn all() -> Vec<Surface> {
    let groups = [streams(), files(), consumers(), requests(), messages(), connections(), mqtt()];
    groups.into_iter().flatten().collect()
}

fn streams() -> Vec<Surface> {
    let plain = json!({ "name": "H{n}", "subjects": ["h{n}.>"] });
    let (local, external) = (
        json!({ "name": "S" }),
        json!({ "name": "S", "external": { "api": "far", "deliver": "d" } }),
    );
    let mut durable = external.clone();
    durable["consumer"] = json!({ "name": "durable", "deliver_subject": "d.{n}" });
    let create = |name, example| {
        Surface::new(name, Tenant::create_stream, example).shape(&STREAM_CONFIG_REQUEST)
    };
    let origin = json!({
        "is_mirror": true,
        "response": {
            "name": "c", "delivered": { "stream_seq": 0 },
            "config": { "deliver_subject": "d.{n}", "opt_start_seq": 0 },
        },
        "subject": "a", "stream_seq": 1, "consumer_seq": 1, "time": 1, "pending": 0,
        "flow_control": "$JS.FC.fc",
        "heartbeat": { "Nats-Last-Consumer": 1, "Nats-Last-Stream": 1, "Nats-Consumer-Stalled": "$JS.FC.fc" },
    });
    let mut source_origin = origin.clone();
    source_origin["is_mirror"] = json!(false);
    let refusal = json!({
        "response": { "error": { "code": 0, "err_code": 0, "description": "" } },
        "response_header": { "Nats-Stream-Identity": "" },
    });
    let (date, pair) = ("2020-01-01T00:00:00Z", json!({ "consumer_seq": 1, "stream_seq": 1 }));
    let backup = json!({
        "state": { "messages": 1, "bytes": 40, "consumer_count": 1, "created": date },
        "message": { "subject": "h{n}.a", "header": "", "sequence": 1, "time": 1 },
        "consumer_name": "c",
        "consumer": {
            "created": date,
            "config": { "durable_name": "c", "ack_policy": "explicit", "deliver_subject": "d" },
            "state": {
                "delivered": pair, "ack_floor": { "consumer_seq": 0, "stream_seq": 0 },
                "pending": { "1": { "Sequence": 1, "Timestamp": 1 } }, "redelivered": { "1": 1 },
            },
        },
    });
    let mut archive = Surface::new("backup", Tenant::restore_backup, backup.clone())
        .optional(json!({ "state": { "first_seq": 1, "last_seq": 1 } }));
    archive.mutations.retain(|mutation| !mutation.pointer.starts_with("/consumer/config/"));
    archive.mutations.extend(of_object("/consumer/config", &CONSUMER_CONFIG));
    let restore = move |tenant: &mut Tenant, request: &Value| {
        tenant.restore(request, &archives::backup(&backup))
    };
    let files = json!({
        "stream": { "Created": date, "name": "H{n}", "first_seq": 0, "max_age": 0, "max_msgs": 0 },
        "message": { "subject": "h{n}.a", "header": "", "sequence": 1, "time": 1 },
        "block": 1, "directory": "c", "ack_floor": 0, "delivered": 0,
    });
    let mut tar = Surface::new("tar", Tenant::restore_tar, files);
    tar.example["consumer"] = json!({
        "Created": date, "Name": "c", "ack_policy": "explicit", "ack_wait": 30_000_000_000_u64,
        "deliver_subject": "d",
    });
    tar.mutations.extend(of_object("/consumer", &CONSUMER_META));
    vec![
        create("stream", plain.clone()).without_origins(),
        create("mirror", json!({ "name": "H{n}", "mirror": local })).only("/mirror/"),
        create("source", json!({ "name": "H{n}", "sources": [local] })).only("/sources/"),
        create("external-mirror", json!({ "name": "H{n}", "mirror": external })).only("/mirror/"),
        create("durable-source", json!({ "name": "H{n}", "sources": [durable] })).only("/sources/"),
        Surface::new("update", Tenant::update_stream, plain.clone())
            .shape(&STREAM_CONFIG_REQUEST)
            .without_origins(),
        Surface::new("origin", Tenant::play_origin, origin).optional(refusal),
        Surface::new("sourced", Tenant::play_origin, source_origin),
        Surface::new("restore", restore, json!({ "config": plain, "state": {} }))
            .shape(&RESTORE_REQUEST)
            .without_origins(),
        archive,
        tar,
    ]
}

/// Inputs that could become files, or the names of files.
fn files() -> Vec<Surface> {
    let names = |name, storage: &str| {
        let example = json!({ "stream": "H{n}", "consumer": "c", "storage": storage });
        Surface::new(name, Tenant::name_assets, example).fields("stream consumer", &NAMES)
    };
    let claims = json!({ "blocks": 2, "messages": 1, "bytes": 40, "time": 1 });
    vec![
        names("file-names", "file"),
        names("memory-names", "memory"),
        Surface::new("index", Tenant::restore_index, claims),
        Surface::new("inflating", Tenant::restore_inflating, json!({ "is_compressed": true })),
        Surface::new("unfinished", Tenant::leave_uploads_open, json!({}))
            .fields("file", &UPLOADED_FILES),
    ]
}

fn consumers() -> Vec<Surface> {
    let pull = json!({ "stream_name": "S", "config": { "durable_name": "c{n}", "ack_policy": "explicit" } });
    let push = json!({
        "stream_name": "S", "config": { "deliver_subject": "d.{n}", "ack_policy": "all" },
    });
    let next = json!({
        "max_bytes": 0, "no_wait": false, "idle_heartbeat": 0, "group": "", "min_pending": 0,
        "min_ack_pending": 0, "id": "", "priority": 0,
    });
    let ack = json!({
        "deliveries": 1, "stream_seq": 1, "consumer_seq": 1, "time": 1, "pending": 0,
        "delay": 1, "batch": 1, "reason": "",
    });
    vec![
        Surface::new("pull-consumer", Tenant::create_consumer, pull.clone())
            .shape(&CREATE_CONSUMER_REQUEST),
        Surface::new("push-consumer", Tenant::create_consumer, push)
            .shape(&CREATE_CONSUMER_REQUEST),
        Surface::new("changed-consumer", Tenant::update_consumer, pull)
            .shape(&CREATE_CONSUMER_REQUEST),
        Surface::new("next", Tenant::pull, json!({ "batch": 2, "expires": 1_000_000_000 }))
            .optional(next),
        Surface::new("ack", Tenant::acknowledge, ack),
        Surface::new(
            "dead-letter",
            Tenant::reply_to_dead_letter,
            json!({ "stream": "x", "seq": 1 }),
        ),
    ]
}

fn requests() -> Vec<Surface> {
    let call = |name, call: &'static str, example| {
        Surface::new(
            name,
            move |tenant: &mut Tenant, body: &Value| tenant.call(call, body),
            example,
        )
    };
    let shaped: [(&str, &str, &Object); 22] = [
        ("names", "STREAM.NAMES", &STREAM_NAMES_REQUEST),
        ("list", "STREAM.LIST", &STREAM_LIST_REQUEST),
        ("info", "STREAM.INFO.S", &STREAM_INFO_REQUEST),
        ("purge", "STREAM.PURGE.S", &STREAM_PURGE_REQUEST),
        ("get", "STREAM.MSG.GET.S", &MSG_GET_REQUEST),
        ("direct-get", "DIRECT.GET.S", &MSG_GET_REQUEST),
        ("delete", "STREAM.MSG.DELETE.S", &MSG_DELETE_REQUEST),
        ("consumer-names", "CONSUMER.NAMES.S", &CONSUMERS_REQUEST),
        ("consumer-list", "CONSUMER.LIST.S", &CONSUMERS_REQUEST),
        ("pause", "CONSUMER.PAUSE.S.c", &CONSUMER_PAUSE_REQUEST),
        ("unacked", "CONSUMER.UNACKED.S.c", &CONSUMER_UNACKED_REQUEST),
        ("redeliver", "CONSUMER.REDELIVER.S.c", &CONSUMER_REDELIVER_REQUEST),
        ("unpin", "CONSUMER.UNPIN.S.c", &CONSUMER_UNPIN_REQUEST),
        ("stepdown", "STREAM.LEADER.STEPDOWN.S", &STEPDOWN_REQUEST),
        ("consumer-stepdown", "CONSUMER.LEADER.STEPDOWN.S.c", &STEPDOWN_REQUEST),
        ("remove-peer", "STREAM.PEER.REMOVE.S", &STREAM_PEER_REQUEST),
        ("evacuate", "STREAM.PEER.EVACUATE.S", &STREAM_PEER_REQUEST),
        ("consumer-remove-peer", "CONSUMER.PEER.REMOVE.S.c", &STREAM_PEER_REQUEST),
        ("consumer-evacuate", "CONSUMER.PEER.EVACUATE.S.c", &STREAM_PEER_REQUEST),
        ("remove-server", "SERVER.REMOVE", &SERVER_PEER_REQUEST),
        ("move", "ACCOUNT.STREAM.MOVE.V.KEPT", &STREAM_MOVE_REQUEST),
        ("rescue", "META.RESCUE", &META_RESCUE_REQUEST),
    ];
    let monitoring = json!({
        "sort": "", "auth": true, "subscriptions": true, "subscriptions_detail": true, "offset": 0,
        "limit": 0, "cid": 0, "mqtt_client": "", "state": 0, "user": "", "acc": "",
        "filter_subject": "", "accounts": [""], "include_unused": true, "server_name": "",
        "cluster": "", "host": "", "tags": [""], "domain": "",
    });
    let mut all = vec![
        call("batch-get", "DIRECT.GET.S", json!({ "seq": 1, "batch": 3 })).shape(&MSG_GET_REQUEST),
        call("multi-get", "DIRECT.GET.S", json!({ "multi_last": ["s.>"] })).shape(&MSG_GET_REQUEST),
        call("snapshot", "STREAM.SNAPSHOT.S", json!({ "deliver_subject": "d" }))
            .shape(&SNAPSHOT_REQUEST),
        call("reset", "CONSUMER.RESET.S.c", json!({ "seq": 1 })),
        Surface::new("monitoring", Tenant::monitor, json!({})).optional(monitoring),
    ];
    all.extend(shaped.map(|(name, subject, shape)| call(name, subject, json!({})).shape(shape)));
    all
}

fn messages() -> Vec<Surface> {
    let schedule =
        json!({ "Nats-Schedule": "@at 2020-01-01T00:00:00Z", "Nats-Schedule-Target": "s.target" });
    let batch = json!({ "Nats-Batch-Id": "{n}", "Nats-Batch-Sequence": 1, "Nats-Batch-Commit": 1 });
    let fast = json!({ "id": "{n}", "flow": 1, "gap": "ok", "sequence": 2, "operation": 2 });
    vec![
        Surface::new("request-header", Tenant::request_with_headers, json!({}))
            .headers(REQUEST_HEADERS),
        Surface::new(
            "traced",
            Tenant::request_with_headers,
            json!({ "Nats-Trace-Dest": "hostile" }),
        )
        .headers("Nats-Trace-Hop Nats-Trace-Origin-Account Accept-Encoding"),
        Surface::new("stream-header", Tenant::store, json!({})).headers(STREAM_HEADERS),
        Surface::new("schedule", Tenant::store, schedule).headers(SCHEDULE_HEADERS),
        Surface::new("batch", Tenant::store, batch).headers(BATCH_HEADERS),
        Surface::new("counter", Tenant::count, json!({ "Nats-Incr": "+1" }))
            .headers("Nats-Incr Nats-Counter-Sources Nats-Stream-Source"),
        Surface::new("fast-batch", Tenant::publish_fast_batch, fast),
        Surface::new("large-message", Tenant::source_large_message, json!({ "below_limit": 0 })),
    ]
}

fn connections() -> Vec<Surface> {
    let login = |user| json!({ "user": user, "pass": "p", "headers": true, "name": "hostile{n}" });
    let common = json!({
        "version": "", "nkey": "", "jwt": "", "sig": "", "auth_token": "", "lang": "",
        "protocol": 0, "account": "", "new_account": true, "proxy_sig": "", "remote_account": "",
    });
    let lists = json!({ "allow": [""], "deny": [""] });
    let client = json!({
        "echo": true, "verbose": true, "pedantic": true, "tls_required": true,
        "no_responders": true, "import": lists, "export": lists,
    });
    let leaf = json!({
        "server_id": "", "domain": "", "is_hub": true, "cluster": "", "jetstream": true,
        "deny_pub": [""], "isolate": true, "compress_mode": "", "gateway": "",
    });
    let info = json!({
        "server_id": "", "server_name": "", "cluster": "", "domain": "", "remote_account": "",
        "acc_is_sys": true, "connect_info": true, "max_payload": 0, "compression": "",
        "leafnode_urls": [""], "import": lists, "export": lists, "ldm": true,
    });
    let words = json!({
        "subject": "a", "reply": "hostile", "queue": "q", "weight": 1, "header": "", "body": "",
    });
    vec![
        Surface::new("client-connect", Tenant::connect_client, login("a"))
            .optional(common.clone())
            .optional(client),
        Surface::new("leaf-connect", Tenant::connect_leaf, login("a"))
            .optional(common)
            .optional(leaf.clone()),
        Surface::new("restricted-leaf", Tenant::connect_restricted_leaf, json!({})).optional(leaf),
        Surface::new("leaf-info", Tenant::send_leaf_info, json!({})).optional(info),
        Surface::new("client-command", Tenant::send_client_commands, words.clone()),
        Surface::new("leaf-command", Tenant::send_leaf_commands, words),
    ]
}

fn mqtt() -> Vec<Surface> {
    let device = json!({
        "id": "d{n}", "user": "a", "keep_alive": 0, "will_topic": "w", "will": "w", "filter": "#",
        "options": 1, "topic": "t",
    });
    let mut version5 = device.clone();
    version5["v5"] = json!({
        "session_expiry": 5, "receive_maximum": 10, "maximum_packet_size": 1_000_000,
        "will_delay": 0, "expiry": 5, "content_type": "c", "response_topic": "r",
        "correlation_data": "c", "key": "k", "value": "v",
    });
    let record = json!({
        "origin": "x", "filter": "t", "qos": 1, "group": "g", "shared_filter": "t", "expiry": 5,
        "expires_at": 4_000_000_000_u64, "identifier": 1,
        "consumer": {
            "durable_name": "d{n}", "deliver_subject": "$MQTT.sub.{n}", "deliver_group": "",
            "filter_subject": "$MQTT.msgs.t", "max_ack_pending": 1, "ack_wait": 0,
        },
    });
    vec![
        Surface::new("mqtt", Tenant::play_device, device),
        Surface::new("mqtt5", Tenant::play_device, version5).optional(json!({ "group": "" })),
        Surface::new("mqtt-record", Tenant::forge_session, record),
        Surface::new("mqtt-header", Tenant::forge_mqtt_messages, json!({ "Nmqtt-Pub": 2 }))
            .headers(MQTT_HEADERS),
    ]
}

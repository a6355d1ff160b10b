//! How the tenant sends each input, and then makes the servers use what they have accepted.
//!
//! Nothing here asserts: the servers may refuse whatever they like.

use super::archives;
use super::connection::{Connection, Socket};
use super::deployment::{Addresses, EDGE, SERVERS, SMALL_LIMIT};
use super::values::{bytes, number, text};
use jetstream_util::random::Random;
use nats_base::identity::name_hash;
use serde_json::{Value, json};
use support::harness::{Client, Message};
use support::mqtt_wire::{self, Device, packet, variable};

const MAX_PAYLOAD: usize = 1 << 20;

/// Where the streams of a batch of cases live: their domain, replicas and storage.
#[derive(Clone, Copy, Debug)]
pub struct Target(&'static str, usize, &'static str);

impl Target {
    pub const REPLICATED: Target = Target("hub", 3, "file");
    pub const WEIGHTED: [Target; 6] = [
        Target::REPLICATED,
        Target::REPLICATED,
        Target::REPLICATED,
        Target("hub", 3, "memory"),
        Target("hub", 1, "file"),
        Target("edge", 1, "file"),
    ];

    /// Adds the target's settings that the stream's configuration does not set itself.
    fn place(self, config: &Value) -> Value {
        merged(json!({ "num_replicas": self.1, "storage": self.2 }), config)
    }
}

pub struct Tenant {
    addresses: Addresses,
    target: Target,
    case: usize,
    /// The server to which `client` is connected.
    entry: usize,
    client: Connection,
}

impl Tenant {
    /// Creates the stream `S` and its consumer `c`.
    pub fn new(addresses: Addresses, target: Target) -> Tenant {
        let entry = if target.0 == "edge" { EDGE } else { 0 };
        let mut owner = Client::connect(addresses.clients[entry], "a");
        owner.create_stream(target.place(&json!({
            "name": "S", "subjects": ["s.>"], "max_msgs": 8, "allow_direct": true,
            "allow_rollup_hdrs": true, "allow_msg_ttl": true, "allow_atomic": true,
            "allow_batched": true, "allow_msg_schedules": true,
            "republish": { "src": "s.>", "dest": "again.>" },
        })));
        owner.create_consumer("S", json!({ "durable_name": "c", "ack_policy": "explicit" }));
        owner.publish("s.a", "hostile");
        let client = Connection::login(addresses.clients[entry], "a");
        Tenant { addresses, target, case: 0, entry, client }
    }

    /// Connects to any server; returns its number.
    pub fn begin_case(&mut self, case: usize, random: &mut Random) -> usize {
        self.case = case;
        self.enter(random.below(SERVERS as u64) as usize);
        self.entry
    }

    pub fn case(&self) -> usize {
        self.case
    }

    fn enter(&mut self, entry: usize) {
        (self.entry, self.client) = (entry, Connection::login(self.addresses.clients[entry], "a"));
    }

    fn api_subject(&self, call: &str) -> String {
        let is_local = (self.entry == EDGE) == (self.target.0 == "edge");
        if is_local {
            format!("$JS.API.{call}")
        } else {
            format!("$JS.{}.API.{call}", self.target.0)
        }
    }

    /// The response to a request that succeeded.
    fn api(&mut self, call: &str, body: &Value) -> Option<Value> {
        let reply = self.client.request(&self.api_subject(call), "", &bytes(&text(body)));
        let response = reply.map_or(json!({ "error": "no reply" }), |reply| reply.json());
        println!("  {call:.40} {:.160}", text(&response["error"]));
        response["error"].is_null().then_some(response)
    }

    /// Sends a request whose reply may take long or never come.
    fn send(&mut self, call: &str, header: &str, body: &Value) {
        let reply = self.client.inbox();
        self.client.publish(&self.api_subject(call), &reply, header, &bytes(&text(body)));
    }

    pub fn call(&mut self, call: &str, body: &Value) {
        self.send(call, "", body);
        self.api("STREAM.INFO.S", &Value::Null);
        self.pull(&json!({ "batch": 8, "no_wait": true }));
    }

    pub fn pull(&mut self, request: &Value) {
        self.send("CONSUMER.MSG.NEXT.S.c", "", request);
        self.client.request("s.a", "", b"hostile");
    }

    pub fn monitor(&mut self, options: &Value) {
        for service in ["SERVER.PING.CONNZ", "ACCOUNT.PING.STATZ", "ACCOUNT.V.JSZ", "USER.INFO"] {
            self.client.publish(
                &format!("$SYS.REQ.{service}"),
                "hostile",
                "",
                &bytes(&text(options)),
            );
        }
        self.client.flush();
    }

    /// The stream of this case, with nothing hostile in it.
    fn plain_stream(&self) -> Value {
        json!({ "name": format!("H{}", self.case), "subjects": [format!("h{}.>", self.case)] })
    }

    fn put_stream(&mut self, verb: &str, config: &Value) -> Option<Value> {
        self.api(&format!("STREAM.{verb}.{}", token(&config["name"])), &self.target.place(config))
    }

    fn use_stream(&mut self, config: &Value) {
        let name = token(&config["name"]);
        for _ in 0..3 {
            self.client.publish(&format!("h{}.a", self.case), "hostile", "", b"hostile");
        }
        let reader = json!({ "stream_name": name, "config": { "deliver_subject": "read" } });
        self.api(&format!("CONSUMER.CREATE.{name}"), &reader);
        let details = json!({ "deleted_details": true, "subjects_filter": ">" });
        self.api(&format!("STREAM.INFO.{name}"), &details);
    }

    pub fn create_stream(&mut self, config: &Value) {
        if self.put_stream("CREATE", config).is_some() {
            self.use_stream(config);
        }
    }

    pub fn update_stream(&mut self, config: &Value) {
        self.put_stream("CREATE", &self.plain_stream());
        self.client.publish(&format!("h{}.a", self.case), "", "", b"hostile");
        if self.put_stream("UPDATE", config).is_some() {
            self.use_stream(config);
        }
    }

    /// Answers for the external origin of a mirror or source.
    pub fn play_origin(&mut self, input: &Value) {
        let (name, api) = (format!("H{}", self.case), format!("origin{}", self.case));
        let mut origin = Connection::login(self.addresses.clients[self.entry], "a");
        origin.send_line(&format!("SUB {api}.> 1"));
        origin.flush();
        let source = json!({ "name": "O", "external": { "api": api, "deliver": "d" } });
        let config = if input["is_mirror"] == true {
            json!({ "name": name, "mirror": source })
        } else {
            json!({ "name": name, "sources": [source] })
        };
        self.put_stream("CREATE", &config);
        let Some(request) = origin.find(|m| m.subject.contains("CONSUMER.CREATE")) else { return };
        let header = header_block(&input["response_header"]);
        origin.publish(&request.reply, "", &header, &bytes(&text(&input["response"])));
        origin.flush();
        self.api(&format!("STREAM.INFO.{name}"), &Value::Null);

        // Only a leafnode may send the reply subject of a delivery.
        let mut leaf = self.leaf();
        let place = joined(input, &["stream_seq", "consumer_seq", "time", "pending"]);
        let ack = format!("$JS.ACK.O.c.1.{place}@{}", text(&input["subject"]));
        let heartbeat =
            header_block(&input["heartbeat"]).replacen("1.0", "1.0 100 Idle Heartbeat", 1);
        for to in [text(&request.json()["config"]["deliver_subject"]), format!("d.{}", self.case)] {
            leaf.publish(&to, &ack, "", b"hostile");
            leaf.publish(&to, "", &heartbeat, b"");
            let flow_control = "NATS/1.0 100 FlowControl Request\r\n\r\n";
            leaf.publish(&to, &text(&input["flow_control"]), flow_control, b"");
        }
        leaf.flush();
        self.use_stream(&config);
    }

    pub fn restore_backup(&mut self, backup: &Value) {
        self.restore(
            &json!({ "config": self.plain_stream(), "state": {} }),
            &archives::backup(backup),
        );
    }

    pub fn restore_tar(&mut self, files: &Value) {
        self.restore(&json!({ "config": self.plain_stream(), "state": {} }), &archives::tar(files));
    }

    /// Acts as `user` on the single server, then in the cluster: they handle files differently.
    fn in_both_domains(&mut self, user: &str, act: impl Fn(&mut Tenant)) {
        let target = self.target;
        for (entry, domain) in [(EDGE, "edge"), (self.entry % 3, "hub")] {
            self.entry = entry;
            self.target = Target(domain, if entry == EDGE { 1 } else { target.1 }, target.2);
            self.client = Connection::login(self.addresses.clients[entry], user);
            act(self);
        }
        self.target = target;
    }

    /// Runs a stream and a consumer with these names through their whole lifecycle.
    pub fn name_assets(&mut self, names: &Value) {
        self.in_both_domains("a", |tenant| {
            let named = json!({ "name": names["stream"], "storage": names["storage"] });
            let config = merged(tenant.plain_stream(), &named);
            let (stream, consumer) = (token(&names["stream"]), token(&names["consumer"]));
            // An earlier case may have used the name with the other storage.
            tenant.api(&format!("STREAM.DELETE.{stream}"), &Value::Null);
            tenant.create_stream(&config);

            let create = json!({ "stream_name": stream, "config": { "durable_name": consumer } });
            for (verb, body) in [("CREATE", &create), ("DELETE", &Value::Null), ("CREATE", &create)]
            {
                tenant.api(&format!("CONSUMER.{verb}.{stream}.{consumer}"), body);
            }
        });
    }

    pub fn restore_index(&mut self, claims: &Value) {
        self.restore_in_small_account(&archives::indexed_tar(&format!("H{}", self.case), claims));
    }

    pub fn restore_inflating(&mut self, input: &Value) {
        let (name, is_compressed) = (format!("H{}", self.case), input["is_compressed"] == true);
        self.restore_in_small_account(&archives::inflating_tar(&name, SMALL_LIMIT, is_compressed));
    }

    fn restore_in_small_account(&mut self, archive: &[u8]) {
        let request = json!({ "config": self.plain_stream(), "state": {} });
        // Do not read the stream: a read would make the server correct the forged values.
        self.in_both_domains("small", |tenant| _ = tenant.upload(&request, archive));
    }

    /// Starts many restores on one server, and stops each in the midst of a huge file.
    pub fn leave_uploads_open(&mut self, input: &Value) {
        let (name, config) = (format!("H{}", self.case), self.plain_stream());
        let archive = archives::unfinished(&name, &text(&input["file"]));
        let request = json!({ "config": config, "state": {} }).to_string();
        let mut client = Client::connect(self.addresses.clients[EDGE], "small");
        let start = |_| client.request(&format!("$JS.API.STREAM.RESTORE.{name}"), &request).json();
        let started: Vec<Value> = (0..12).map(start).collect();

        // Send all at once, because a server ends an upload that is idle for a few seconds.
        let mut uploader = Connection::login(self.addresses.clients[EDGE], "small");
        let reply = uploader.inbox();
        for upload in &started {
            uploader.publish(&text(&upload["deliver_subject"]), &reply, "", &archive);
        }
        for _ in &started {
            uploader.read();
        }
    }

    pub fn restore(&mut self, request: &Value, archive: &[u8]) {
        if self.upload(request, archive) {
            self.use_stream(&request["config"]);
        }
    }

    /// Returns whether the server has accepted the request, and so has got the archive.
    fn upload(&mut self, request: &Value, archive: &[u8]) -> bool {
        let config = self.target.place(&request["config"]);
        let request = json!({ "config": config, "state": request["state"] });
        let call = format!("STREAM.RESTORE.{}", token(&config["name"]));
        let Some(started) = self.api(&call, &request) else { return false };
        for chunk in [archive, &[]] {
            let reply = self.client.request(&text(&started["deliver_subject"]), "", chunk);
            println!("  chunk {:.160}", reply.unwrap_or_default().text());
        }
        true
    }

    pub fn create_consumer(&mut self, request: &Value) {
        // Some fields are accepted only together with another.
        let pinned = json!({ "priority_policy": "pinned_client", "priority_groups": ["g"] });
        let companions = [
            ("opt_start_seq", json!({ "deliver_policy": "by_start_sequence" })),
            ("opt_start_time", json!({ "deliver_policy": "by_start_time" })),
            ("flow_control", json!({ "idle_heartbeat": 1_000_000_000 })),
            ("priority_groups", pinned.clone()),
            ("priority_policy", pinned.clone()),
            ("priority_timeout", pinned),
        ];
        let mut request = request.clone();
        for (field, companion) in companions {
            if !request["config"][field].is_null() {
                request["config"] = merged(companion, &request["config"]);
            }
        }
        let call = match &request["config"]["durable_name"] {
            Value::Null => "CONSUMER.CREATE.S".to_owned(),
            name => format!("CONSUMER.CREATE.S.{}", token(name)),
        };
        let Some(info) = self.api(&call, &request) else { return };
        let name = token(&info["name"]);
        let next = json!({ "batch": 8, "group": request["config"]["priority_groups"][0] });
        self.send(&format!("CONSUMER.MSG.NEXT.S.{name}"), "", &next);
        let stored = self.client.request("s.a", "", b"hostile").unwrap_or_default().json();
        for verb in ["-NAK", "+TERM"] {
            let ack = format!("$JS.ACK.S.{name}.1.{}.1.1.0", stored["seq"]);
            self.client.publish(&ack, "", "", verb.as_bytes());
        }
        self.api(&format!("CONSUMER.INFO.S.{name}"), &Value::Null);
    }

    /// Creates the consumer of this case, and takes a message from it.
    fn fetch(&mut self, metadata: Value) -> Option<Message> {
        let name = format!("c{}", self.case);
        let config =
            json!({ "durable_name": name, "ack_policy": "explicit", "metadata": metadata });
        self.client.publish("s.a", "", "", b"hostile");
        let request = json!({ "stream_name": "S", "config": config });
        self.api(&format!("CONSUMER.CREATE.S.{name}"), &request)?;
        self.send(&format!("CONSUMER.MSG.NEXT.S.{name}"), "", &Value::Null);
        self.client.find(|message| message.reply.starts_with("$JS.ACK."))
    }

    pub fn update_consumer(&mut self, request: &Value) {
        self.fetch(Value::Null);
        self.create_consumer(request);
    }

    pub fn acknowledge(&mut self, input: &Value) {
        let Some(message) = self.fetch(json!({ "dead_letter_subject": "s.dead" })) else { return };
        let place = joined(input, &["deliveries", "stream_seq", "consumer_seq", "time", "pending"]);
        let bodies = [
            "+WPI".to_owned(),
            format!("-NAK {}", json!({ "delay": input["delay"] })),
            format!("+TERM {}", text(&input["reason"])),
            format!("+NXT {}", input["batch"]),
        ];
        for subject in [format!("$JS.ACK.S.c{}.{place}", self.case), message.reply] {
            bodies
                .iter()
                .for_each(|body| self.client.publish(&subject, "hostile", "", &bytes(body)));
        }
        self.api(&format!("CONSUMER.INFO.S.c{}", self.case), &Value::Null);
    }

    pub fn reply_to_dead_letter(&mut self, response: &Value) {
        self.client.send_line("SUB dead 1");
        let Some(message) = self.fetch(json!({ "dead_letter_subject": "dead" })) else { return };
        self.client.publish(&message.reply, "", "", b"+TERM");
        if let Some(letter) = self.client.find(|message| message.subject == "dead") {
            self.client.publish(&letter.reply, "", "", &bytes(&text(response)));
            self.client.flush();
        }
    }

    /// Sends the request through every server, because the request takes a different path from each
    /// server.
    pub fn request_with_headers(&mut self, headers: &Value) {
        let header = header_block(headers);
        for entry in 0..SERVERS {
            self.enter(entry);
            for call in ["INFO", "STREAM.DELETE.KEPT", "ACCOUNT.PURGE.V", "STREAM.INFO.S"] {
                self.send(call, &header, &Value::Null);
            }
            for subject in ["$SYS.REQ.USER.INFO", "shared.service", "shared.stream"] {
                self.client.publish(subject, "hostile", &header, b"");
            }
            self.client.flush();
        }
        self.send("CONSUMER.MSG.NEXT.S.c", &header, &Value::Null);
        self.api("INFO", &Value::Null);
    }

    pub fn store(&mut self, headers: &Value) {
        let subject = format!("s.{}", self.case);
        self.client.publish(&subject, "hostile", &header_block(headers), b"hostile");
        self.pull(&json!({ "batch": 8, "no_wait": true }));
        self.api("DIRECT.GET.S", &json!({ "last_by_subj": subject }));
    }

    pub fn count(&mut self, headers: &Value) {
        self.put_stream("CREATE", &json!({ "name": "COUNTER", "allow_msg_counter": true }));
        for _ in 0..2 {
            self.client.request("COUNTER", &header_block(headers), b"");
        }
    }

    pub fn publish_fast_batch(&mut self, input: &Value) {
        let batch = joined(input, &["id", "flow", "gap"]);
        for place in ["1.0".to_owned(), joined(input, &["sequence", "operation"])] {
            self.client.publish("s.a", &format!("hostile.{batch}.{place}.$FI"), "", b"hostile");
        }
        self.client.request("s.a", "", b"hostile");
    }

    /// The servers add headers to a message that is as large as a client may send.
    pub fn source_large_message(&mut self, input: &Value) {
        let (origin, copy) = (self.plain_stream(), format!("COPY{}", self.case));
        self.put_stream("CREATE", &origin);
        let payload = vec![b'x'; MAX_PAYLOAD - number(&input["below_limit"]) as usize % 256];
        self.client.request(&format!("h{}.a", self.case), "", &payload);
        self.create_stream(&json!({ "name": copy, "sources": [{ "name": origin["name"] }] }));
        self.api(&format!("STREAM.MSG.GET.H{}", self.case), &json!({ "seq": 1 }));
    }

    /// A client's description of itself becomes part of advisories and assignments.
    pub fn connect_client(&mut self, connect: &Value) {
        self.client = Connection::client(self.addresses.clients[self.entry], connect);
        self.api("CONSUMER.CREATE.S", &json!({ "stream_name": "S", "config": {} }));
    }

    fn leaf(&self) -> Connection {
        let connect = json!({ "user": "a", "pass": "p", "headers": true, "cluster": "own" });
        Connection::leaf(self.addresses.leafnodes, &connect)
    }

    pub fn connect_leaf(&mut self, connect: &Value) {
        use_leaf(Connection::leaf(self.addresses.leafnodes, connect));
    }

    pub fn send_leaf_info(&mut self, info: &Value) {
        let mut leaf = self.leaf();
        leaf.send_line(&format!("INFO {info}"));
        use_leaf(leaf);
    }

    /// Tries every way to a subject that the user may not publish to.
    pub fn connect_restricted_leaf(&mut self, fields: &Value) {
        let connect = merged(json!({ "user": "restricted", "pass": "p", "headers": true }), fields);
        let mut leaf = Connection::leaf(self.addresses.leafnodes, &connect);
        leaf.publish("ok.a", "", &header_block(&json!({ "Nats-Trace-Dest": "locked" })), b"");
        leaf.flush();
        let prefixes = self.addresses.gateway_replies.iter().map(String::as_str);
        for prefix in prefixes.take(2).chain(["", "$MQTT.msgs."]) {
            // A violation may close the connection.
            let mut leaf = Connection::leaf(self.addresses.leafnodes, &connect);
            leaf.publish(&format!("{prefix}locked"), "", "", b"");
            leaf.flush();
        }
    }

    pub fn send_client_commands(&mut self, words: &Value) {
        let client = Connection::login(self.addresses.clients[self.entry], "a");
        self.send_commands(client, "SUB", words);
    }

    pub fn send_leaf_commands(&mut self, words: &Value) {
        self.send_commands(self.leaf(), "LS+", words);
    }

    fn send_commands(&mut self, mut sender: Connection, subscribe: &str, words: &Value) {
        let [subject, reply, queue, weight, header, body] =
            ["subject", "reply", "queue", "weight", "header", "body"].map(|key| text(&words[key]));
        // A message for several queue groups names them all in one line.
        for n in 0..20 {
            sender.send_line(&format!("{subscribe} {subject} {queue}{n} {}", n + 2));
        }
        sender.send_line(&format!("{subscribe} {subject} {queue} {weight}"));
        let api = format!("$JS.{}.API", self.target.0);
        let subjects = [
            subject.clone(),
            format!("s.{subject}"),
            format!("{api}.STREAM.INFO.{subject}"),
            format!("{api}.CONSUMER.INFO.S.{subject}"),
            format!("{api}.CONSUMER.MSG.NEXT.S.c"),
            format!("{api}.CONSUMER.RESET.S.c"),
            format!("{api}.DIRECT.GET.S.s.{subject}"),
            "$SYS.REQ.USER.INFO".to_owned(),
            "shared.service".to_owned(),
            "shared.stream".to_owned(),
            format!("{}{subject}", self.addresses.gateway_replies[1]),
            format!("{}{subject}", self.addresses.gateway_replies[3]),
        ];
        subjects.iter().for_each(|to| sender.publish(to, &reply, &header, &bytes(&body)));
        sender.flush();
        self.pull(&json!({ "batch": 8, "no_wait": true }));
        for entry in [1, 3, EDGE] {
            self.enter(entry);
            self.client.publish("a", "hostile", "", b"");
            self.client.flush();
        }
    }

    /// Connects to one of the cluster's servers; with MQTT 5 if `input` has `v5`.
    fn device(&self, server: usize, input: &Value, is_clean: bool) -> Option<Device> {
        let mut device = Device::over(Socket::open(self.addresses.mqtt[(self.entry + server) % 3]));
        let level = if input["v5"].is_null() { 4 } else { 5 };
        let has_will = !input["will"].is_null();
        let flags = 0xc0 | u8::from(is_clean) << 1 | if has_will { 0x2c } else { 0 };
        let mut body = [mqtt_wire::text("MQTT"), vec![level, flags]].concat();
        body.extend((number(&input["keep_alive"]) as u16).to_be_bytes());
        body.extend(properties(
            input,
            &["session_expiry", "receive_maximum", "maximum_packet_size"],
        ));
        body.extend(mqtt_text(&input["id"]));
        if has_will {
            body.extend(properties(input, &["will_delay", "expiry", "response_topic", "key"]));
            body.extend([mqtt_text(&input["will_topic"]), mqtt_text(&input["will"])].concat());
        }
        body.extend([mqtt_text(&input["user"]), mqtt_wire::text("p")].concat());
        let code = exchange(&mut device, packet(0x10, &body), 0x20)?[1];
        (code == 0).then_some(device)
    }

    pub fn play_device(&mut self, input: &Value) {
        let Some(mut device) = self.device(0, input, false) else { return };
        subscribe(&mut device, input);
        let names = ["expiry", "content_type", "response_topic", "correlation_data", "key"];
        let body = [mqtt_text(&input["topic"]), vec![0, 2], properties(input, &names), vec![b'x']];
        // Publish a retained message with QoS 1, and then a QoS 2 message and its PUBREL.
        exchange(&mut device, packet(0x33, &body.concat()), 0x40);
        exchange(&mut device, packet(0x34, &body.concat()), 0x50);
        exchange(&mut device, packet(0x62, &[0, 2]), 0x70);
        drop(device);
        self.resume_session(input);
    }

    /// Resumes a session on another server, and ends it on the third.
    fn resume_session(&mut self, input: &Value) {
        // The first attempt may collide with the previous server's last write of the session.
        let connect = |server, is_clean| (0..2).find_map(|_| self.device(server, input, is_clean));
        if let Some(mut device) = connect(1, false) {
            subscribe(&mut device, input);
        }
        connect(2, true);
    }

    pub fn forge_session(&mut self, input: &Value) {
        let (id, filter) = (format!("d{}", self.case), text(&input["filter"]));
        let shared = format!("{} {}", text(&input["group"]), text(&input["shared_filter"]));
        // The server ignores a consumer that is not named after its session.
        let name = format!("{}_{}", name_hash(&id, 8), text(&input["consumer"]["durable_name"]));
        let consumer = merged(input["consumer"].clone(), &json!({ "durable_name": name }));
        let record = json!({
            "origin": input["origin"], "id": id, "subs": { &filter: input["qos"] },
            "cons": { &filter: consumer }, "pubrel": consumer,
            "mqtt5": {
                "expiry": input["expiry"], "expires_at": input["expires_at"],
                "options": { &filter: { "identifier": input["identifier"] } }, "shared": { shared: 1 },
            },
        });
        self.enter(self.entry % 3);
        let subject = format!("$MQTT.sess.hub.{}", name_hash(&id, 8));
        self.client.request(&subject, "", &bytes(&text(&record)));
        let v5 = json!({ "session_expiry": 5 });
        self.resume_session(
            &json!({ "id": id, "user": "a", "filter": "t", "options": 2, "v5": v5 }),
        );
    }

    /// Writes into the streams of MQTT, and has a device read and release those messages.
    pub fn forge_mqtt_messages(&mut self, headers: &Value) {
        let id = format!("d{}", self.case);
        let input = json!({ "id": id, "user": "a", "filter": "t", "options": 1, "v5": {} });
        let Some(mut device) = self.device(1, &input, true) else { return };
        subscribe(&mut device, &input);
        let valid = json!({ "Nmqtt-Subject": "t", "Nmqtt-RTopic": "t", "Nmqtt-RFlags": 3 });
        let header = header_block(&merged(valid, headers));
        self.enter(self.entry % 3);
        self.client.publish("t", "", &header, b"x");
        // Use a leafnode, because no client may publish to the stream of incoming QoS 2 messages.
        let mut leaf = self.leaf();
        leaf.publish(&format!("$MQTT.qos2.in.{id}.2"), "", &header, b"x");
        leaf.flush();
        for subject in ["$MQTT.msgs.t", "$MQTT.rmsgs.t"] {
            self.client.request(subject, &header, b"x");
        }
        exchange(&mut device, packet(0x62, &[0, 2]), 0x70);
        subscribe(&mut device, &input);
    }
}

fn use_leaf(mut leaf: Connection) {
    leaf.send_line("LS+ hostile\r\nLS+ hostile q 1");
    leaf.publish("s.a", "hostile", "", b"hostile");
    leaf.publish(
        "$JS.hub.API.CONSUMER.CREATE.S",
        "hostile",
        "",
        br#"{"stream_name":"S","config":{}}"#,
    );
    for claim in ["V", "SYS"] {
        let header = header_block(&json!({ "Nats-Request-Info": { "acc": claim } }));
        for call in ["hub.API.STREAM.DELETE.KEPT", "hub.API.ACCOUNT.PURGE.V", "API.ACCOUNT.PURGE.V"]
        {
            leaf.publish(&format!("$JS.{call}"), "hostile", &header, b"");
        }
    }
    leaf.flush();
}

/// `defaults` with the fields of `over`.
pub fn merged(mut defaults: Value, over: &Value) -> Value {
    over.as_object().into_iter().flatten().for_each(|(key, value)| defaults[key] = value.clone());
    defaults
}

/// These fields as tokens of a subject.
fn joined(input: &Value, keys: &[&str]) -> String {
    keys.iter().map(|key| text(&input[key])).collect::<Vec<_>>().join(".")
}

/// Returns the name for a request's subject, or a substitute if the name would keep the request
/// from reaching JetStream.
fn token(name: &Value) -> String {
    let name = text(name);
    let fits = (1..=4_000).contains(&name.len()) && !name.contains([' ', '\t', '\r', '\n', '.']);
    if fits { name } else { "other".to_owned() }
}

fn header_block(headers: &Value) -> String {
    let Some(headers) = headers.as_object() else { return String::new() };
    let lines: Vec<_> = headers.iter().map(|(key, v)| format!("{key}: {}\r\n", text(v))).collect();
    format!("NATS/1.0\r\n{}\r\n", lines.concat())
}

/// Encodes an MQTT string, truncated to the maximum length.
fn mqtt_text(value: &Value) -> Vec<u8> {
    let mut all = bytes(&text(value));
    all.truncate(usize::from(u16::MAX));
    mqtt_wire::text(all)
}

/// Encodes the named MQTT 5 properties that are present in `input`. Returns no bytes for MQTT
/// 3.1.1.
fn properties(input: &Value, names: &[&str]) -> Vec<u8> {
    let Some(all) = input["v5"].as_object() else { return Vec::new() };
    let mut block = Vec::new();
    for (name, value) in names.iter().filter_map(|name| Some((*name, all.get(*name)?))) {
        let integer = (number(value) as u32).to_be_bytes().to_vec();
        let (id, encoded) = match name {
            "expiry" => (0x02, integer),
            "content_type" => (0x03, mqtt_text(value)),
            "response_topic" => (0x08, mqtt_text(value)),
            "correlation_data" => (0x09, mqtt_text(value)),
            "session_expiry" => (0x11, integer),
            "will_delay" => (0x18, integer),
            "receive_maximum" => (0x21, integer[2..].to_vec()),
            "key" => (0x26, [mqtt_text(value), mqtt_text(&all["value"])].concat()),
            "maximum_packet_size" => (0x27, integer),
            other => panic!("no property {other}"),
        };
        block.push(id);
        block.extend(encoded);
    }
    [variable(block.len()), block].concat()
}

fn subscribe(device: &mut Device, input: &Value) {
    let filter = match input["group"].as_str() {
        Some(group) => json!(format!("$share/{group}/{}", text(&input["filter"]))),
        None => input["filter"].clone(),
    };
    let options = number(&input["options"]) as u8;
    let body = [vec![0, 1], properties(input, &[]), mqtt_text(&filter), vec![options]];
    exchange(device, packet(0x82, &body.concat()), 0x90);
}

/// Sends a packet, and returns the body of the next packet that begins with `reply`.
fn exchange(device: &mut Device, request: Vec<u8>, reply: u8) -> Option<Vec<u8>> {
    device.send(request);
    let mut packets = std::iter::from_fn(|| device.packet()).take(200);
    let body = packets.find(|(first, _)| *first == reply).map(|(_, body)| body);
    println!("  MQTT {reply:#x} {:.40}", format!("{body:?}"));
    body
}

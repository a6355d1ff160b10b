//! The HTTP gateway. Its use with curl, also over TLS, is in `tests/clients`.

use crate::extensions::oidc::Provider;
use crate::extensions::{address_after, admin_request, assert_invalid, jetstream, user};
use data_encoding::BASE64;
use serde_json::{Value, json};
use support::{Server, Wire, wait_until};

const GATEWAY: &str = r#"http_gateway { listen: "127.0.0.1:-1", no_tls: true, allowed_origins: "https://app.example" }
"#;

fn config(store: &tempfile::TempDir, ann_reads: &str, authorization: &str) -> String {
    // The password of `hashed` is its name.
    let hash = bcrypt::hash("hashed", 4).expect("a hash");
    format!(
        r#"{}{GATEWAY}max_payload: 200000
        read_permissions: true
        authorization {{ {authorization}
          users: [
            {{ user: admin, password: admin }}
            {{ user: hashed, password: "{hash}", rate_limit {{ msgs: 10 }} }}
            {{ user: native, password: native, allowed_connection_types: [STANDARD] }}
            {{ user: ann, password: ann, permissions {{
                publish: ["ann.>", "$JS.API.DIRECT.>"], subscribe: [{ann_reads}, "$KV.b.ann", "own.*"] }} }}
        ] }}"#,
        jetstream(store)
    )
}

fn start() -> (Server, tempfile::TempDir) {
    let store = tempfile::tempdir().expect("a directory");
    (Server::start(&config(&store, "\"ann.>\"", "")), store)
}

fn connect(server: &Server) -> Wire {
    Wire::raw(address_after(server, "Listening for HTTP clients on"))
}

fn basic(name: &str) -> String {
    format!("Authorization: Basic {}\r\n", BASE64.encode(format!("{name}:{name}").as_bytes()))
}

fn request(target: &str, fields: &str, body: &str) -> String {
    format!("{target} HTTP/1.1\r\nHost: h\r\n{fields}Content-Length: {}\r\n\r\n{body}", body.len())
}

/// The next response: status, head and body.
fn response(wire: &mut Wire) -> (u16, String, String) {
    let head: Vec<String> =
        std::iter::repeat_with(|| wire.line()).take_while(|l| !l.is_empty()).collect();
    let length = head.iter().find_map(|line| line.strip_prefix("Content-Length: ")?.parse().ok());
    let body = String::from_utf8_lossy(&wire.bytes(length.unwrap_or(0))).into_owned();
    (head[0][9..12].parse().expect("a status"), head.join("\n"), body)
}

fn ask(server: &Server, name: &str, target: &str) -> (u16, String, String) {
    let mut wire = connect(server);
    wire.send(request(target, &basic(name), ""));
    response(&mut wire)
}

fn subscriber(server: &Server, subject: &str) -> Wire {
    let mut wire = user(server, "admin");
    wire.send(format!("SUB {subject} 2\r\n"));
    wire.expect_nothing();
    wire
}

/// The next event, with its field names.
fn event(wire: &mut Wire) -> String {
    let mut text = Vec::new();
    while !text.ends_with(b"\n\n") {
        text.extend(wire.bytes(1));
    }
    if text == b":\n\n" { event(wire) } else { String::from_utf8(text).expect("text") }
}

fn event_data(wire: &mut Wire) -> Value {
    serde_json::from_str(event(wire).strip_prefix("data: ").expect("data")).expect("JSON")
}

#[test]
fn a_publish_arrives_with_its_headers_however_the_body_is_sent() {
    let (server, _store) = start();
    let (mut reader, mut wire, admin) =
        (subscriber(&server, "a.>"), connect(&server), basic("admin"));
    let fields = format!("{admin}nats-msg-id: 1\r\nNats-Header-my-Own: x\r\nCookie: private\r\n");
    wire.send(request("POST /pub/a.%C3%A4", &fields, "hello"));
    assert_eq!(response(&mut wire).0, 204);
    let (line, message) = reader.message();
    assert!(line.starts_with("HMSG a.ä 2 "), "{line}");
    assert_eq!(message, b"NATS/1.0\r\nNats-Msg-Id: 1\r\nmy-Own: x\r\n\r\nhello");

    let chunked = "Transfer-Encoding: chunked\r\n\r\n3;x=y\r\nabc\r\n2\r\nde\r\n0\r\nT: v\r\n\r\n";
    for byte in format!("POST /pub/a.b HTTP/1.1\r\n{admin}{chunked}").bytes() {
        wire.send([byte]);
    }
    assert_eq!((response(&mut wire).0, reader.message().1), (204, b"abcde".to_vec()));

    let fields = "Expect: 100-continue\r\nConnection: close\r\nContent-Length: 200000\r\n";
    wire.send(format!("POST /pub/a.b HTTP/1.1\r\n{admin}{fields}\r\n"));
    assert_eq!(response(&mut wire).0, 100);
    wire.send("x".repeat(200_000));
    assert_eq!((response(&mut wire).0, reader.message().1.len()), (204, 200_000));
    wire.expect_close();
    assert_eq!(server.monitor("/varz")["http_gateway"]["requests"], 3);
}

#[test]
fn head_an_absolute_target_and_several_connection_lines_are_accepted() {
    let (server, _store) = start();
    let bucket = r#"{"name":"KV_b","subjects":["$KV.b.>"]}"#;
    admin_request(&mut user(&server, "admin"), "$JS.API.STREAM.CREATE.KV_b", bucket);
    let (mut wire, admin) = (connect(&server), basic("admin"));
    let fields = format!("{admin}Connection: keep-alive\r\nConnection: TE\r\n");
    wire.send(request("PUT HTTP://h:1/kv/b/k", &fields, "value"));
    assert_eq!(response(&mut wire).0, 204);

    for (key, line) in [("k", "Content-Length: 5"), ("missing", "HTTP/1.1 404 Not Found")] {
        wire.send(request(&format!("HEAD /kv/b/{key}"), &admin, ""));
        let head =
            Vec::from_iter(std::iter::repeat_with(|| wire.line()).take_while(|l| !l.is_empty()));
        assert!(head[0].starts_with("HTTP/1.1 ") && head.iter().any(|it| it == line), "{head:?}");
    }
    wire.send(request("GET /kv/b/k", &format!("{fields}Connection: close\r\n"), ""));
    assert_eq!(response(&mut wire).2, "value");
    wire.expect_close();

    // The target's host replaces the header, also in the check against DNS rebinding.
    let mut wire = connect(&server);
    wire.send(request("GET http://evil.example/kv/b/k", "", ""));
    assert_eq!(response(&mut wire).0, 403);
}

#[test]
fn pipelined_requests_are_answered_in_order_and_each_with_its_own_users_permissions() {
    let (server, _store) = start();
    let (mut reader, mut wire) = (subscriber(&server, "a"), connect(&server));
    // The login of `hashed` pauses the connection, and so does its rate limit.
    let names = [&["admin", "ann"][..], &["hashed"; 14], &["ann", "admin"]].concat();
    let requests = names
        .iter()
        .enumerate()
        .map(|(n, name)| request("POST /pub/a", &basic(name), &n.to_string()));
    wire.send(requests.collect::<String>() + &request("POST /pub/a", "", "anonymous"));
    for (n, name) in names.into_iter().enumerate() {
        assert_eq!(response(&mut wire).0, if name == "ann" { 403 } else { 204 }, "{n}");
        if name != "ann" {
            assert_eq!(reader.message().1, n.to_string().as_bytes());
        }
    }
    assert_eq!(response(&mut wire).0, 401);
    wire.expect_close();
    reader.expect_nothing();
}

#[test]
fn a_request_returns_the_reply_or_an_http_error_status() {
    let (server, _store) = start();
    let (mut service, mut wire) = (subscriber(&server, "ann.service"), connect(&server));
    let reply_of =
        |service: &mut Wire| service.message().0.split(' ').nth(3).expect("a reply").to_owned();
    wire.send(request("POST /req/ann.service?timeout=50ms", &basic("admin"), "first"));
    let late = reply_of(&mut service);
    assert_eq!(response(&mut wire).0, 504);
    wire.send(request("POST /req/ann.service?timeout=1m", &basic("admin"), "second"));
    let reply = reply_of(&mut service);
    let header = "NATS/1.0\r\nSet-Cookie: a\r\nContent-Length: 0\r\nX: a\nSet-Cookie: b\r\nNats-Own: c\r\n\r\n";
    let (header_len, size) = (header.len(), header.len() + 6);
    service.send(format!(
        "PUB {late} 4\r\nlate\r\nHPUB {reply} {header_len} {size}\r\n{header}<html>\r\n"
    ));
    let (status, head, body) = response(&mut wire);
    assert_eq!((status, body.as_str()), (200, "<html>"));
    assert!(
        head.contains("\nNats-Header-Set-Cookie: a\n") && head.contains("\nNats-Own: c\n"),
        "{head}"
    );
    assert!(!head.contains("\nSet-Cookie") && head.contains("application/octet-stream"), "{head}");
    assert_eq!(ask(&server, "admin", "POST /req/nobody").0, 503);
    // This user may not subscribe to `_INBOX`, so her request is not sent.
    assert_eq!(ask(&server, "ann", "POST /req/ann.service").0, 403);
    assert_eq!(ask(&server, "ann", "POST /req/other?inbox_prefix=own").0, 403);
    assert_eq!(ask(&server, "ann", "POST /req/ann.nobody?inbox_prefix=own").0, 503);
    service.expect_nothing();
}

#[test]
fn a_kv_get_uses_the_permissions_of_the_user() {
    let (server, _store) = start();
    let mut admin = user(&server, "admin");
    let bucket = r#"{"name":"KV_b","subjects":["$KV.b.>"],"allow_direct":true}"#;
    admin_request(&mut admin, "$JS.API.STREAM.CREATE.KV_b", bucket);
    admin_request(&mut admin, "$KV.b.ann", "hers");
    admin_request(&mut admin, "$KV.b.dir/bob", "his");
    for name in ["admin", "ann"] {
        let (status, head, body) = ask(&server, name, "GET /kv/b/ann?inbox_prefix=own");
        assert_eq!((status, body.as_str()), (200, "hers"));
        assert!(head.contains("\nNats-Sequence: 1\n"), "{head}");
    }
    assert_eq!(ask(&server, "admin", "GET /kv/b/dir/bob").2, "his");
    assert_eq!(ask(&server, "ann", "GET /kv/b/dir/bob?inbox_prefix=own").0, 403);
    let mut wire = connect(&server);
    wire.send(request(
        "POST /req/$KV.b.ann",
        &(basic("admin") + "Nats-Header-KV-Operation: DEL\r\n"),
        "",
    ));
    assert!(response(&mut wire).2.contains("\"seq\":3"));
    for (name, path) in
        [("admin", "b/ann"), ("ann", "b/ann"), ("admin", "b/none"), ("admin", "none/a")]
    {
        assert_eq!(
            ask(&server, name, &format!("GET /kv/{path}?inbox_prefix=own")).0,
            404,
            "{path}"
        );
    }
}

#[test]
fn a_key_is_written_and_deleted_only_at_the_expected_revision() {
    let (server, _store) = start();
    let bucket = r#"{"name":"KV_b","subjects":["$KV.b.>"]}"#;
    admin_request(&mut user(&server, "admin"), "$JS.API.STREAM.CREATE.KV_b", bucket);

    for (method, condition, body, status, revision) in [
        ("PUT", "If-Match: \"0\"\r\n", "one", 204, Some("\"1\"")),
        ("PUT", "If-Match: \"0\"\r\n", "late", 412, None),
        ("PUT", "", "two", 204, Some("\"2\"")),
        ("PUT", "If-Match: *\r\n", "any", 400, None),
        ("PUT", "If-None-Match: *\r\n", "none", 400, None),
        ("DELETE", "If-Match: \"1\"\r\n", "", 412, None),
        ("GET", "", "", 200, Some("\"2\"")),
        ("DELETE", "If-Match: \"2\"\r\n", "", 204, Some("\"3\"")),
        ("GET", "", "", 404, None),
    ] {
        let mut wire = connect(&server);
        wire.send(request(&format!("{method} /kv/b/k"), &(basic("admin") + condition), body));
        let (got, head, value) = response(&mut wire);
        let etag = head.lines().find_map(|line| line.strip_prefix("ETag: "));
        assert_eq!((got, etag), (status, revision), "{method} {condition}: {value}");
        assert!(status != 200 || value == "two", "{value}");
    }
    assert_eq!(ask(&server, "ann", "PUT /kv/b/ann?inbox_prefix=own").0, 403);
    assert_eq!(ask(&server, "admin", "PUT /kv/none/k").0, 503);
}

#[test]
fn a_publish_that_its_stream_refuses_returns_an_error() {
    let (server, _store) = start();
    let stream = r#"{"name":"S","max_msgs":1,"discard":"new","max_msg_size":100}"#;
    admin_request(&mut user(&server, "admin"), "$JS.API.STREAM.CREATE.S", stream);

    let mut wire = connect(&server);
    for (fields, length, status, text) in [
        ("", 101, 413, "exceeds maximum"),
        ("Nats-Expected-Last-Sequence: 5\r\n", 1, 412, "wrong last sequence"),
        ("Nats-Expected-Stream: T\r\n", 1, 400, "does not match"),
        ("", 1, 200, "\"seq\":1"),
        ("", 1, 503, "maximum messages"),
    ] {
        wire.send(request("POST /req/S", &(basic("admin") + fields), &"x".repeat(length)));
        let (got, _, body) = response(&mut wire);
        assert!(got == status && body.contains(text), "{got}, not {status}: {body}");
    }
}

#[test]
fn server_sent_events_stream_a_subject_until_the_permission_is_revoked() {
    let (server, store) = start();
    assert_eq!(ask(&server, "ann", "GET /sub/>").0, 403);
    let (mut wire, mut admin) = (connect(&server), user(&server, "admin"));
    wire.send(request("GET /sub/ann.*?queue=q", &basic("ann"), ""));
    let (status, head, _) = response(&mut wire);
    assert!(status == 200 && head.contains("text/event-stream"), "{head}");
    admin.send(b"PUB ann.a back 11\r\n\n\nevent: x\n\r\nHPUB ann.b 18 19\r\nNATS/1.0\r\nA: 1\r\n\r\n\xff\r\n");
    admin.send(format!("PUB ann.c 150000\r\n{}\r\n", "y".repeat(150_000)));
    assert_eq!(
        event_data(&mut wire),
        json!({"subject": "ann.a", "reply": "back", "data": "\n\nevent: x\n"})
    );
    assert_eq!(
        event_data(&mut wire),
        json!({"subject": "ann.b", "headers": {"A": ["1"]}, "data_base64": "/w=="})
    );
    assert_eq!(event_data(&mut wire)["data"].as_str().map(str::len), Some(150_000));
    let shown = &server.monitor("/connz?subs=1&auth=1&user=ann")["connections"];
    let is_it =
        |conn: &Value| conn["type"] == "http" && conn["subscriptions_list"] == json!(["ann.*"]);
    assert!(shown.as_array().is_some_and(|all| all.iter().any(is_it)), "{shown}");
    server.reload(&config(&store, "other", "")).expect("a reload");
    assert!(event(&mut wire).starts_with("event: error\ndata: {\"error\":{\"code\":403"));
    wire.expect_close();

    let mut wire = connect(&server);
    wire.send(request("GET /sub/gone", &basic("admin"), ""));
    response(&mut wire);
    drop(wire);
    wait_until("the subscription ends", || {
        (server.monitor("/subsz?subs=1&test=gone")["total"] == 0).then_some(())
    });
}

#[test]
fn requests_need_valid_credentials_and_an_allowed_origin() {
    let (provider, store) = (Provider::start(), tempfile::tempdir().expect("a directory"));
    let server = Server::start(&config(&store, "a", &provider.block("rules: [{}]")));
    // The token is longer than the maximum control line.
    let token = provider.token(1, &json!({"padding": "x".repeat(6000)}));
    let (admin, page) = (basic("admin"), "Origin: https://app.example\r\n");
    for (status, target, fields) in [
        (204, "POST /pub/a".to_owned(), format!("Authorization: Bearer {token}\r\n")),
        (200, format!("GET /sub/a?access_token={token}"), String::new()),
        (401, "POST /pub/a".to_owned(), format!("Authorization: Bearer {token}A\r\n")),
        (401, "POST /pub/a".to_owned(), "Authorization: Digest a\r\n".to_owned()),
        (401, "GET /sub/a".to_owned(), basic("nobody")),
        (401, "POST /pub/a".to_owned(), basic("native")),
        (403, "POST /pub/a".to_owned(), format!("{admin}Origin: https://evil.example\r\n")),
        (403, "POST /pub/a".to_owned(), format!("{admin}Origin: null\r\n")),
        (204, "POST /pub/a".to_owned(), format!("{admin}{page}")),
        (
            204,
            "OPTIONS /pub/a".to_owned(),
            format!("{page}Access-Control-Request-Headers: authorization\r\n"),
        ),
    ] {
        let mut wire = connect(&server);
        wire.send(request(&target, &fields, ""));
        let (got, head, _) = response(&mut wire);
        assert_eq!(got, status, "{target} {fields}");
        assert_eq!(
            head.contains("Allow-Origin: https://app.example"),
            fields.contains(page),
            "{head}"
        );
    }
}

#[test]
fn bad_requests_get_an_error_and_publish_nothing() {
    let (server, _store) = start();
    let (mut reader, admin) = (subscriber(&server, ">"), basic("admin"));
    let post = |rest: &str| format!("POST /pub/a HTTP/1.1\r\n{admin}{rest}");
    let to = |target: &str| request(target, &admin, "");
    for (status, bytes) in [
        (400, to("POST /pub/a%200%0D%0A%0D%0APUB%20b")),
        (400, to("POST /pub/a.*")),
        (400, to("POST /pub/")),
        (400, to("POST /pub/a%zz")),
        (400, to("POST /pub/a%ff")),
        (400, to(&format!("POST /pub/{}", "a".repeat(2000)))),
        (400, to("POST /req/a?inbox_prefix=x+y")),
        (400, to("POST /req/a?timeout=1h")),
        (400, to("GET /sub/a?queue=q%0d%0aSUB+>+9")),
        (400, to("GET /kv/b.c/key")),
        (400, to("GET /kv/b/>")),
        (403, to("POST /pub/$NRG.a")),
        (400, request("OPTIONS /pub/a", "", "a body of a stranger")),
        (404, to("GET /varz")),
        (405, to("GET /pub/a")),
        (400, "CONNECT {}\r\nPUB a 0\r\n\r\n".to_owned()),
        (400, post("Content-Length: 0\r\nContent-Length: 5\r\n\r\n")),
        (400, post("Content-Length: +0\r\n\r\n")),
        (400, post("Content-Length: 5\r\nTransfer-Encoding: chunked\r\n\r\n0\r\n\r\n")),
        (400, post("Transfer-Encoding: chunked\r\n\r\n1\r\nab\r\n0\r\n\r\n")),
        (413, post("Transfer-Encoding: chunked\r\n\r\nffffffffffffffff\r\n")),
        (413, post("Content-Length: 200001\r\n\r\n")),
        (431, post(&format!("A: {}", "a".repeat(100_000)))),
    ] {
        let mut wire = connect(&server);
        wire.send(&bytes);
        assert_eq!(response(&mut wire).0, status, "{bytes:.200}");
    }
    reader.expect_nothing();
}

#[test]
fn max_connections_applies_to_http_and_invalid_http_gateway_options_are_refused() {
    let server = Server::start(&format!("{GATEWAY}max_connections: 1"));
    let _only = server.client("");
    assert_eq!(response(&mut connect(&server)).0, 503);
    let moved = GATEWAY.replace(":-1", ":1");
    assert!(server.reload(&moved).is_err_and(|error| error.contains("HTTPGateway")));
    assert_invalid("http_gateway { port: 8080 }", "requires tls, or no_tls");
    assert_invalid("http_gateway { no_tls: true }", "requires a port");
    assert_invalid("http_gateway { port: 4222, no_tls: true }", "port 4222 is that for clients");
    assert_invalid(&GATEWAY.replace("https://app.example", "*"), "is not scheme://host");
}

#[test]
fn without_authentication_an_unknown_public_host_header_is_refused() {
    let open = Server::start(GATEWAY);
    let (closed, _store) = start();
    let status = |server: &Server, host: &str, fields: &str| {
        let mut wire = connect(server);
        wire.send(request("POST /pub/a", fields, "").replace("Host: h", &format!("Host: {host}")));
        response(&mut wire).0
    };
    for host in
        ["127.0.0.1:1", "[::1]:1", "LOCALHOST", "nats:1", "nats.default.svc", "app.example:1"]
    {
        assert_eq!(status(&open, host, ""), 204, "{host}");
    }
    for host in ["attacker.example", "localhost.attacker.example:1", "attacker."] {
        assert_eq!(status(&open, host, ""), 403, "{host}");
        assert_eq!(status(&open, host, &basic("anybody")), 403, "{host}");
        assert_eq!(status(&closed, host, &basic("admin")), 204, "{host}");
    }
}

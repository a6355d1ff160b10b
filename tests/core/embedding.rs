//! Servers inside the test's process.

use nats_base::process::allocator::{self, Allocator, Heap};
use nats_server::embed::{
    Builder, Config, ConnectionType, EmbeddedServer, Grant, Level, Options, Permissions,
    SubjectPermission, verify_signature,
};
use std::collections::BTreeSet;
use std::net::TcpStream;
use std::os::fd::OwnedFd;
use std::sync::{Arc, mpsc};
use support::certificates::Authority;
use support::mqtt_wire::{Device, Hello};
use support::realm::{Realm, Tenant};
use support::tls_wire::{Secure, Setup, info_of, plain_line};
use support::{DEADLINE, Wire, connect_line, reserved_address, wait_until};

/// This would not compile if the library also declared a global allocator.
#[global_allocator]
static ALLOCATOR: Allocator = Allocator;

fn config(text: &str) -> Config {
    Config::from_text(&format!("listen: \"127.0.0.1:-1\"\n{text}")).unwrap()
}

fn builder(text: &str) -> Builder {
    Builder::new(config(text)).log(|_, _| {})
}

fn in_process(server: &EmbeddedServer) -> Wire {
    let mut wire = Wire::over_socket(server.connect().unwrap());
    wire.take_first_info();
    wire
}

fn over_tcp(server: &EmbeddedServer) -> Wire {
    Wire::open(server.client_address().unwrap())
}

/// The connection, if the server admits it.
fn login(mut wire: Wire, options: &str) -> Option<Wire> {
    wire.reply_to_pings();
    wire.send(connect_line(options));
    match &*wire.line() {
        "PONG" => Some(wire),
        "-ERR 'Authorization Violation'" => None,
        other => panic!("{other}"),
    }
}

fn client(server: &EmbeddedServer, options: &str) -> Wire {
    login(in_process(server), options).expect("a login")
}

fn request(wire: &mut Wire, subject: &str, body: &str) -> serde_json::Value {
    wire.send(format!(
        "SUB reply 9\r\nUNSUB 9 1\r\nPUB {subject} reply {}\r\n{body}\r\n",
        body.len()
    ));
    serde_json::from_slice(&wire.message().1).unwrap()
}

#[test]
fn an_embedded_server_without_a_port_can_serve_clients_log_reload_and_stop() {
    let (sink, log) = mpsc::channel();
    let builder = Builder::new(Options::default()).without_client_port();
    let server =
        builder.log(move |level, text| drop(sink.send((level, text.to_owned())))).start().unwrap();
    server.wait_until_ready(DEADLINE).unwrap();
    assert_eq!(server.client_url(), None);
    let mut first = client(&server, "");
    assert!(log.try_iter().any(|line| line == (Level::Notice, "Server is ready".to_owned())));
    assert!(log.try_iter().all(|(level, _)| level != Level::Debug));

    server.reload(Config::from_text("debug: true, max_payload: 77").unwrap()).unwrap();
    let refused = server.reload(Config::from_text("server_name: other").unwrap()).unwrap_err();
    assert!(refused.to_string().contains("not supported for ServerName"), "{refused}");
    assert_eq!(client(&server, "").info["max_payload"], 77);
    assert!(log.try_iter().any(|(level, _)| level == Level::Debug));
    server.shutdown();
    while first.try_line().is_some() {}
}

#[test]
fn a_config_file_and_a_config_string_are_parsed_and_validated_identically() {
    let file = tempfile::NamedTempFile::new().unwrap();
    let read = |text: &str| {
        std::fs::write(&file, text).unwrap();
        [Config::from_file(file.path().to_str().unwrap()), Config::from_text(text)]
    };
    for (text, expected) in [
        ("max_payload: 3000000000", "too big"),
        ("max_payload: 100000, max_pending: 50000", "cannot be higher"),
        ("pid_file: pid", "no pid_file"),
    ] {
        for config in read(text) {
            let error = config.and_then(|it| Builder::new(it).start()).err().expect("an error");
            assert!(error.to_string().contains(expected), "{error}");
        }
    }
    let [of_file, of_text] =
        read("port: -1, max_payload: 4MB, ping_interval: 30s").map(Result::unwrap);
    let (config_file, config_digest) = Default::default();
    assert_eq!(Options { config_file, config_digest, ..of_file.options.clone() }, of_text.options);
    for config in [of_file, of_text] {
        let server = Builder::new(config).log(|_, _| {}).start().unwrap();
        let url = server.client_url().unwrap();
        let wire = Wire::open(url.strip_prefix("nats://").unwrap().parse().unwrap());
        assert_eq!(wire.info["max_payload"], 4 << 20);
    }
}

#[test]
fn allowed_connection_types_distinguishes_in_process_from_standard() {
    let tenant = Tenant::new("A");
    let with_operator = builder(&Realm::new().memory(&[&tenant])).start().unwrap();
    for kind in ["IN_PROCESS", "STANDARD"] {
        let user = format!("{{ user: u, password: p, allowed_connection_types: [{kind}] }}");
        let configured =
            builder(&format!("accounts {{ A {{ users: [{user}] }} }}")).start().unwrap();
        let bearer = tenant.user_with(|claims| {
            claims.user.bearer_token = true;
            claims.user.allowed_connection_types = Some(vec![kind.to_owned()]);
        });
        let jwt = format!(r#""jwt":"{}""#, bearer.jwt);
        for (server, options) in [(&configured, r#""user":"u","pass":"p""#), (&with_operator, &jwt)]
        {
            assert_eq!(login(in_process(server), options).is_some(), kind == "IN_PROCESS");
            assert_eq!(login(over_tcp(server), options).is_some(), kind == "STANDARD");
        }
    }
}

#[test]
fn tls_is_optional_for_in_process_connections() {
    let authority = Authority::new();
    for first in [false, true] {
        let tls = format!(
            "tls {{ {}\nhandshake_first: {first}, timeout: 20 }}",
            authority.server_config()
        );
        let server = builder(&format!("proxy_protocol: true\n{tls}")).start().unwrap();
        let info = client(&server, "").info;
        assert!(info["tls_available"] == true && info["tls_required"].is_null(), "{info}");
        let open = || TcpStream::from(OwnedFd::from(server.connect().unwrap()));
        let mut stream = open();
        plain_line(&mut stream);
        Secure::upgrade(stream, &Setup::new(&authority)).unwrap().try_greet("").unwrap();
        if first {
            // A client that takes longer than the fallback gets a plaintext INFO.
            let upgrade = || Secure::upgrade(open(), &Setup::new(&authority)).ok();
            assert_eq!(info_of(&wait_until("TLS first", upgrade).line())["tls_required"], true);
        }
    }
}

#[test]
fn a_custom_authenticator_is_used_before_and_after_a_reload() {
    let leafnodes = reserved_address();
    let text = format!(
        "accounts {{ A {{ users: [{{ user: configured, password: p }}] }} }}\n\
         leafnodes {{ listen: \"{leafnodes}\", compression: off }}"
    );
    let custom = builder(&text).authenticator(|request| {
        assert_eq!(request.address.is_none(), request.kind == ConnectionType::InProcess);
        assert!(request.certificate.is_none());
        let publish = Some(SubjectPermission { allow: None, deny: vec!["secret".to_owned()] });
        let permissions = Some(Permissions { publish, ..Permissions::default() });
        let connect = request.connect;
        match &*connect.user {
            "A" | "missing" => Some(Grant { account: Some(connect.user.clone()), permissions }),
            "panic" => panic!("a bug of the host"),
            _ => verify_signature(&connect.nkey, request.nonce, &connect.sig)
                .ok()
                .map(|()| Grant::default()),
        }
    });
    let server = custom.start().unwrap();
    let mut user = login(over_tcp(&server), r#""user":"A""#).unwrap();
    let (wire, key) = (in_process(&server), nkeys::KeyPair::new_user());
    let signature = key.sign(wire.info["nonce"].as_str().unwrap().as_bytes()).unwrap();
    let signature = data_encoding::BASE64.encode(&signature);
    let mut signer =
        login(wire, &format!(r#""nkey":"{}","sig":"{signature}""#, key.public_key())).unwrap();
    for _ in 0..2 {
        for name in ["", "configured", "missing", "panic"] {
            assert!(login(over_tcp(&server), &format!(r#""user":"{name}","pass":"p""#)).is_none());
        }
        assert!(login(Wire::open(leafnodes), r#""name":"leaf""#).is_none());
        for (wire, account) in [(&mut user, "A"), (&mut signer, "$G")] {
            wire.sync();
            assert_eq!(request(wire, "$SYS.REQ.USER.INFO", "")["data"]["account"], account);
        }
        user.send("PUB secret 0\r\n\r\n");
        user.expect_error("Permissions Violation for Publish to \"secret\"");
        server.reload(config(&text)).unwrap();
    }
    assert!(builder(&Realm::new().memory(&[])).authenticator(|_| None).start().is_err());
}

/// Starts a JetStream cluster of two, a leafnode in operator mode and a server that fails to start,
/// and stops them while they are in use.
fn run_servers_of_every_kind(start: impl Fn(&str) -> Builder, ports: &[std::net::SocketAddr; 5]) {
    let store = tempfile::tempdir().unwrap();
    let [first, second, leafnodes, mqtt, http] = ports;
    let member = |name: &str, own, other, more: &str| {
        start(&format!(
            "server_name: {name}, jetstream {{ store_dir: {:?}, max_file: 10MB }}\n{more}\n\
             cluster {{ name: C, listen: \"{own}\", routes: [\"nats://{other}\"] }}\n\
             accounts {{ A {{ jetstream: true, users: [{{ user: a, password: p }}]\n\
             exports: [{{ service: ask, latency: {{ subject: took }} }}, {{ stream: S }}] }}\n\
             B {{ users: [{{ user: b, password: p }}], imports: [\n\
             {{ service: {{ account: A, subject: ask }} }}, {{ stream: {{ account: A, subject: S }} }}] }} }}",
            store.path().join(name)
        ))
    };
    let listeners = format!(
        "leafnodes {{ listen: \"{leafnodes}\" }}, mqtt {{ listen: \"{mqtt}\", stream_replicas: 1 }}, http: \"{http}\""
    );
    let hub = member("one", first, second, &listeners).start().unwrap();
    assert!(hub.wait_until_ready(std::time::Duration::ZERO).is_err(), "it has no meta leader");
    assert!(member("two", first, second, "").start().is_err(), "its port is taken");
    let peer = member("two", second, first, "").without_client_port().start().unwrap();
    let tenant = Tenant::new("T");
    let remote = format!("{{ url: \"nats://a:p@{leafnodes}\", account: {} }}", tenant.id());
    let operator = Realm::new().memory(&[&tenant]);
    let leaf = start(&format!("leafnodes {{ remotes: [{remote}] }}\n{operator}")).start().unwrap();
    [&hub, &peer].iter().for_each(|server| server.wait_until_ready(DEADLINE).unwrap());

    let mut owner = client(&hub, r#""user":"a","pass":"p""#);
    assert!(!owner.info["connect_urls"].to_string().contains(":0"), "{}", owner.info);
    owner.sync();
    wait_until("a stream", || {
        let reply =
            request(&mut owner, "$JS.API.STREAM.CREATE.S", r#"{"name":"S","num_replicas":2}"#);
        reply["error"].is_null().then_some(())
    });
    let mut device = Device::at(*mqtt);
    assert_eq!(device.hello(&Hello::new("device").user("a", "p").will("will", "x", 1, true)), 0);
    device.subscribe(&[("t", 1)]);
    owner.send("SUB ask 1\r\n");
    owner.sync();
    let mut importer = client(&hub, r#""user":"b","pass":"p""#);
    importer.send("SUB > 1\r\nPUB ask unanswered 0\r\n\r\n");
    owner.message();
    let jwt = tenant.user_with(|claims| claims.user.bearer_token = true).jwt;
    let mut far = client(&leaf, &format!(r#""jwt":"{jwt}""#));
    wait_until("a message from the leafnode", || {
        far.send("PUB S 0\r\n\r\n");
        importer.sync().iter().any(|line| line.starts_with("MSG S ")).then_some(())
    });
    drop((hub, peer, leaf));
}

/// This test counts resources of the whole process, so it runs in its own process.
#[cfg(target_os = "linux")]
#[test]
#[ignore = "long"]
fn a_thousand_starts_and_stops_leave_nothing_behind() {
    const IN_CHILD: &str = "NATS_TEST_LEAKS";
    if std::env::var_os(IN_CHILD).is_none() {
        let mut child = std::process::Command::new(std::env::current_exe().unwrap());
        child.args(["--include-ignored", "a_thousand_starts_and_stops"]);
        let output = child.env(IN_CHILD, "1").output().unwrap();
        let text = String::from_utf8_lossy(&output.stdout);
        return assert!(text.contains(" 1 passed"), "{text}");
    }
    allocator::declare_global();
    let ports = [(); 5].map(|()| reserved_address());
    // Each server's log holds a reference, which reveals a server that is not freed.
    let alive = Arc::new(());
    let start = |text: &str| {
        let alive = alive.clone();
        Builder::new(config(text)).log(move |_, _| drop(alive.clone()))
    };
    let state = || {
        let entries = |of| std::fs::read_dir(of).unwrap().flatten().map(|entry| entry.path());
        let names =
            entries("/proc/self/task").flat_map(|it| std::fs::read_to_string(it.join("comm")));
        // Use a set to ignore duplicate names, because a new allocator thread briefly has the name
        // of this thread.
        let threads: BTreeSet<String> =
            names.filter(|name| !name.starts_with("jemalloc")).collect();
        let descriptors: Vec<_> = entries("/proc/self/fd").flat_map(std::fs::read_link).collect();
        let status = std::fs::read_to_string("/proc/self/status").unwrap();
        let handlers = status.lines().find(|line| line.starts_with("SigCgt")).map(str::to_owned);
        (threads, descriptors, handlers, Arc::strong_count(&alive))
    };
    let before = state();
    let settle = || {
        let began = std::time::Instant::now();
        wait_until("threads to end", || {
            (state() == before || began.elapsed() > DEADLINE / 2).then_some(())
        });
        assert_eq!(state(), before);
        Heap::read().map_or(0, |heap| heap.in_use)
    };
    run_servers_of_every_kind(start, &ports);
    let heap = settle();
    let store = tempfile::tempdir().unwrap();
    let jetstream = format!("jetstream {{ store_dir: {:?} }}", store.path());
    for round in 0..1000 {
        let stores = round % 50 == 0;
        let server = start(if stores { &jetstream } else { "" }).start().unwrap();
        let mut client = client(&server, "");
        client.sync();
        if stores {
            server.wait_until_ready(DEADLINE).unwrap();
            request(&mut client, "$JS.API.STREAM.CREATE.S", r#"{"name":"S"}"#);
            assert_eq!(request(&mut client, "S", "x")["seq"], round / 50 + 1);
        }
        server.shutdown();
    }
    let grown = settle().saturating_sub(heap);
    assert!(grown < 2 << 20, "{grown} bytes");
}

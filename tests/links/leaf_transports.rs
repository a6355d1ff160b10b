//! Leafnode transports other than a plain socket: WebSocket and HTTP proxies.

use crate::leafnodes::{check_both_ways, spoke, wait_for_leafs};
use parking_lot::Mutex;
use std::io::{Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::sync::Arc;
use support::Server;
use support::certificates::Authority;

fn hub(websocket: &str, others: &str) -> (Server, u16) {
    let server = Server::start(&format!(
        "http: \"127.0.0.1:-1\"\n{others}\nleafnodes {{ listen: \"127.0.0.1:-1\" }}\n\
         websocket {{ listen: \"127.0.0.1:-1\"\n{websocket} }}"
    ));
    let line = server.wait_for_log("Listening for websocket clients on ws");
    let port = line.rsplit(':').next().and_then(|port| port.parse().ok()).expect("a port");
    (server, port)
}

#[test]
#[ignore = "long"]
fn leafnodes_reach_their_hub_over_websocket() {
    for (hub_options, remote) in [
        ("no_tls: true", ""),
        ("no_tls: true", "compression: off"),
        ("no_tls: true, compression: true", "ws_compression: true"),
        ("no_tls: true, compression: true", ""),
        ("no_tls: true", "ws_no_masking: true, ws_compression: true"),
        ("no_tls: true", "compression: s2_best"),
    ] {
        let (hub, port) = hub(hub_options, "");
        let url = format!("url: \"ws://127.0.0.1:{port}\"\n{remote}");
        let spoke = spoke(SocketAddr::from(([127, 0, 0, 1], port)), &url, "");
        wait_for_leafs(&hub, 1);
        check_both_ways([&hub, &spoke], ["", ""]);
        let deflated = hub_options.contains("compression") && remote.contains("ws_compression");
        let compressed = !deflated && !remote.contains("off");
        let shown = hub.monitor("/leafz")["leafs"][0]["compression"].clone();
        assert_eq!(
            shown.as_str().is_some_and(|mode| mode.starts_with("s2_")),
            compressed,
            "{shown}"
        );
    }
}

#[test]
fn a_websocket_remote_authenticates_with_any_url_path_prefix() {
    let users = "accounts { A { users: [{ user: a, password: p }, \
                 { user: ws, password: p, allowed_connection_types: [LEAFNODE_WS] }] } }\nno_auth_user: a";
    let (hub, port) = hub("no_tls: true", users);
    let at = SocketAddr::from(([127, 0, 0, 1], port));
    let _spoke = spoke(at, &format!("url: \"ws://ws:p@127.0.0.1:{port}/some/path\""), "");
    wait_for_leafs(&hub, 1);
    assert_eq!(hub.monitor("/leafz")["leafs"][0]["account"], "A");
    let _wrong = spoke(at, &format!("url: \"ws://ws:wrong@127.0.0.1:{port}\""), "");
    hub.wait_for_log("Leafnode connection closed: Authentication Failure");
}

#[test]
#[ignore = "long"]
fn a_leafnode_connects_over_wss_only_if_it_trusts_the_hubs_certificate() {
    let authority = Authority::new();
    let (cert, key) = authority.write("hub", &authority.server("localhost"));
    let (hub, port) = hub(&format!("tls {{ cert_file: {cert:?}, key_file: {key:?} }}"), "");
    let at = SocketAddr::from(([127, 0, 0, 1], port));
    let tls = format!("url: \"wss://localhost:{port}\", tls {{ {} }}", authority.ca_config());
    let spoke_with_tls = spoke(at, &tls, "");
    check_both_ways([&hub, &spoke_with_tls], ["", ""]);
    // A hub with an untrusted certificate is refused.
    let stranger = spoke(at, &format!("url: \"wss://localhost:{port}\""), "");
    stranger.wait_for_log("TLS leafnode handshake error");
    wait_for_leafs(&hub, 1);
}

#[test]
fn a_peer_that_is_not_a_websocket_server_is_detected() {
    let server = Server::start("http: \"127.0.0.1:-1\"");
    let line = server.wait_for_log("Starting http monitor on ");
    let at: SocketAddr = line.rsplit(' ').next().expect("an address").parse().expect("an address");
    let spoke = spoke(at, &format!("url: \"ws://{at}\""), "");
    spoke.wait_for_log("Error soliciting websocket connection: invalid websocket connection");
}

/// A proxy that opens tunnels for clients with the right password, and records their requests.
struct Proxy {
    at: SocketAddr,
    requested: Arc<Mutex<Vec<String>>>,
}

impl Proxy {
    fn start(login: &'static str) -> Proxy {
        let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
        let at = listener.local_addr().expect("an address");
        let requested: Arc<Mutex<Vec<String>>> = Arc::default();
        let last_seen = requested.clone();
        std::thread::spawn(move || {
            for client in listener.incoming().flatten() {
                let last_seen = last_seen.clone();
                std::thread::spawn(move || tunnel(client, login, &last_seen));
            }
        });
        Proxy { at, requested }
    }
}

fn tunnel(mut client: TcpStream, login: &str, last_seen: &Mutex<Vec<String>>) {
    let (mut head, mut byte) = (Vec::new(), [0]);
    while !head.ends_with(b"\r\n\r\n") {
        if support::uninterrupted(|| client.read(&mut byte)).unwrap_or(0) == 0 {
            return;
        }
        head.extend_from_slice(&byte);
    }
    let head = String::from_utf8_lossy(&head).into_owned();
    last_seen.lock().push(head.clone());
    if !head.contains(login) {
        let _ = client.write_all(b"HTTP/1.1 407 Proxy Authentication Required\r\n\r\n");
        return;
    }
    let target = head.split(' ').nth(1).expect("a target");
    let Ok(mut server) = TcpStream::connect(target) else { return };
    let _ = client.write_all(b"HTTP/1.1 200 Connection established\r\n\r\n");
    let (mut from_client, mut to_server) =
        (client.try_clone().unwrap(), server.try_clone().unwrap());
    std::thread::spawn(move || {
        let _ = std::io::copy(&mut from_client, &mut to_server);
        let _ = to_server.shutdown(std::net::Shutdown::Both);
    });
    let _ = std::io::copy(&mut server, &mut client);
    let _ = client.shutdown(std::net::Shutdown::Both);
}

#[test]
fn leafnodes_reach_their_hub_through_a_proxy() {
    // The header encodes the credentials "me:secret".
    let proxy = Proxy::start("Proxy-Authorization: Basic bWU6c2VjcmV0\r\n");
    let (hub, port) = hub("no_tls: true", "");
    let line = hub.wait_for_log("Listening for leafnode connections on ");
    let plain = line.rsplit(' ').next().expect("an address").to_owned();
    let at = SocketAddr::from(([127, 0, 0, 1], port));
    for url in [format!("ws://127.0.0.1:{port}"), format!("nats://{plain}")] {
        let login = "username: me, password: secret";
        let remote = format!("url: \"{url}\", proxy {{ url: \"http://{}\", {login} }}", proxy.at);
        let spoke = spoke(at, &remote, "");
        check_both_ways([&hub, &spoke], ["", ""]);
        let target = url.split("//").nth(1).expect("an address");
        let requested = proxy.requested.lock().pop().expect("a request");
        let begins = format!("CONNECT {target} HTTP/1.1\r\nHost: {target}\r\n");
        assert!(requested.starts_with(&begins), "{requested}");
    }
    let remote =
        format!("url: \"ws://127.0.0.1:{port}\", proxy {{ url: \"http://{}\" }}", proxy.at);
    let refused = spoke(at, &remote, "");
    refused.wait_for_log("proxy CONNECT failed: 407 Proxy Authentication Required");
}

#[test]
fn tcp_and_websocket_remotes_connect_through_a_proxy_without_credentials() {
    let proxy = Proxy::start("");
    crate::topology::for_each(
        &[&format!("proxy {{ url: \"http://{}\" }}", proxy.at)],
        r#"start H hub websocket
        start L remote=H{%1}
        start M remote=ws://H{%1}
        leafs H=2
        start T hub{%tls}
        start N {leafnodes { remotes: [{ url: "ws://<T.leaf>", %1 }] }}
        log N Leafnode connection closed
        leafs T,N=0"#,
    );
    assert!(proxy.requested.lock().len() >= 3);
}

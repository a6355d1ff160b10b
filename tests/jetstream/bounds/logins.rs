//! The bounds of what JWTs, callout services and account resolvers can make a server hold.

use super::{CAP_BYTES, Meter};
use nats_base::jwt::account::Scope;
use nats_base::jwt::{
    AuthorizationResponse, Base, UserClaims, UserPermissions, decode_authorization_request,
};
use nkeys::KeyPair;
use std::io::{BufRead, BufReader, Write};
use support::realm::{Credentials, Realm, Tenant, now};
use support::{Server, Wire, connect_line, wait_until};

const MONITOR: &str = "http: \"127.0.0.1:-1\"";

/// A server and its callout service.
struct Callout {
    server: Server,
    service: Wire,
    issuer: KeyPair,
}

impl Callout {
    fn start() -> Callout {
        let issuer = KeyPair::new_account();
        let config = format!(
            "{MONITOR}\nauthorization {{ timeout: 300, users: [{{ user: auth, password: p }}]\n\
             auth_callout {{ issuer: {}, auth_users: [auth] }} }}",
            issuer.public_key()
        );
        let server = Server::start_with_memory(CAP_BYTES, &config);
        let mut service = server.client(r#""user":"auth","pass":"p""#);
        service.reply_to_pings();
        service.send("SUB $SYS.REQ.USER.AUTH 1\r\n");
        service.sync();
        Callout { server, service, issuer }
    }
}

/// Begins a login. Returns its connection, and the reply subject and the JWT of its callout.
fn begin_login(server: &Server, service: &mut Wire) -> (Wire, String, String) {
    let mut client = server.connect();
    client.reply_to_pings();
    client.send(connect_line(r#""user":"other""#));
    let (line, token) = service.message();
    let reply = line.split(' ').nth(3).expect("a reply subject").to_owned();
    (client, reply, String::from_utf8(token).expect("text"))
}

/// Returns the response that admits a user who may not subscribe to these subjects.
fn grant(issuer: &KeyPair, request: &str, denied: Vec<String>) -> String {
    let request = decode_authorization_request(request).expect("a request");
    let mut claims = UserClaims::new(&request.user_nkey);
    claims.base.audience = "$G".into();
    claims.user.permissions.subscribe.deny = Some(denied);
    let response = AuthorizationResponse {
        base: Base {
            subject: request.user_nkey,
            audience: request.server_id.id,
            ..Base::default()
        },
        jwt: claims.encode(issuer, now()).expect("claims"),
        ..AuthorizationResponse::default()
    };
    response.encode(issuer, now()).expect("claims")
}

fn respond(service: &mut Wire, reply: &str, token: &str) {
    service.send(format!("PUB {reply} {}\r\n{token}\r\n", token.len()));
}

/// Subjects that share no tokens, and have twice as many as a list may have.
fn too_many_tokens() -> Vec<String> {
    (0..2600).map(|n| format!("{n}{}", ".a".repeat(100))).collect()
}

#[test]
#[ignore = "long"]
fn waiting_callout_responses_stay_within_their_bound() {
    let Callout { server, mut service, issuer } = Callout::start();
    let logins = Vec::from_iter((0..400).map(|_| begin_login(&server, &mut service)));
    let token = grant(&issuer, &logins[0].2, too_many_tokens());
    let meter = Meter::start(&server);
    logins.iter().for_each(|(_, reply, _)| respond(&mut service, reply, &token));
    service.sync();
    // The inbox holds further responses, and one response is being parsed.
    meter.check("callouts that wait for their turn", 128 + 8 + 8);
}

#[test]
#[ignore = "long"]
fn a_permission_list_beyond_its_limit_is_refused_before_it_takes_memory() {
    let Callout { server, mut service, issuer } = Callout::start();
    let meter = Meter::start(&server);
    let pattern = |n: usize| String::from_iter((0..14).map(|at| [".a", ".*"][n >> at & 1]));
    for (name, denied) in [
        ("tokens", too_many_tokens()),
        ("wildcards", (0..8000).map(|n| format!("s{}", pattern(n))).collect()),
        ("queue groups", (0..20_000).map(|n| format!("s group{n}")).collect()),
    ] {
        let (mut client, reply, request) = begin_login(&server, &mut service);
        respond(&mut service, &reply, &grant(&issuer, &request, denied));
        client.expect_error("Authorization Violation");
        wait_until(name, || {
            let is_reason = |it: &String| it.contains("User permissions have") && it.contains(name);
            server.log_lines().into_iter().find(is_reason)
        });
        meter.check(&format!("{name} of a permission list"), 0);
    }
}

#[test]
#[ignore = "long"]
fn a_permission_template_stays_within_its_bound() {
    let (realm, mut tenant) = (Realm::new(), Tenant::new("A"));
    // The first template yields too many subjects, the second too many bytes, and the third stays
    // within both limits but yields two million tokens.
    let subjects = [
        "{{tag(a)}}.{{tag(b)}}.{{tag(a)}}.{{tag(c)}}.{{tag(d)}}".to_owned(),
        format!("{{{{tag(a)}}}}.{{{{tag(b)}}}}.{}", "x".repeat(200_000)),
        format!("{{{{tag(a)}}}}.{{{{tag(b)}}}}{}", ".a".repeat(1100)),
    ];
    let signers = subjects.map(|subject| {
        let (signer, mut template) = (KeyPair::new_account(), UserPermissions::unlimited());
        template.permissions.publish.deny = Some(vec![subject]);
        let key = signer.public_key();
        let scope = Scope { key, role: String::new(), template, description: String::new() };
        tenant.claims.account.signing_keys.insert(signer.public_key(), Some(scope));
        signer
    });
    let config =
        format!("{MONITOR}\nauthorization {{ timeout: 300 }}\n{}", realm.memory(&[&tenant]));
    let server = Server::start_with_memory(CAP_BYTES, &config);
    tenant.user().accepted(&server);

    let meter = Meter::start(&server);
    for signer in &signers {
        let key = KeyPair::new_user();
        let tags = (0..40).flat_map(|n| ["a", "b", "c", "d"].map(|tag| format!("{tag}:{n}")));
        let mut claims = UserClaims {
            tags: tags.collect(),
            issuer_account: tenant.id(),
            ..UserClaims::default()
        };
        claims.base.subject = key.public_key();
        Credentials { key, jwt: claims.encode(signer, now()).expect("claims") }.refused(&server);
    }
    server.wait_for_log("User permissions have");
    meter.check("a list of a scoped signing key", 0);
}

#[test]
#[ignore = "long"]
fn an_endless_reply_of_an_account_resolver_is_cut_off() {
    let (realm, tenant) = (Realm::new(), Tenant::new("A"));
    let listener = std::net::TcpListener::bind("127.0.0.1:0").expect("a port");
    let address = listener.local_addr().expect("an address");
    let (id, system) = (tenant.id(), realm.token(&realm.system));
    std::thread::spawn(move || {
        for mut stream in listener.incoming().flatten() {
            let lines = BufReader::new(&stream).lines().map_while(Result::ok);
            let request: String = lines.take_while(|line| !line.is_empty()).collect();
            let _ = write!(stream, "HTTP/1.0 200 OK\r\n\r\n{system}");
            while request.contains(&id) && stream.write_all(&[b'x'; 65_536]).is_ok() {}
        }
    });
    let config = format!("{MONITOR}\n{}resolver: URL(\"http://{address}/\")", realm.head());
    let server = Server::start_with_memory(CAP_BYTES, &config);
    let meter = Meter::start(&server);
    for _ in 0..3 {
        let line = tenant.user().login(&server).try_line();
        assert!(line.as_ref().is_none_or(|it| it.starts_with("-ERR")), "{line:?}");
    }
    meter.check("an account's JWT", 0);
}

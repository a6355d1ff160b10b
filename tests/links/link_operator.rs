//! Links between servers whose accounts and users an operator has signed.

use crate::topology::Topology;
use data_encoding::BASE64URL_NOPAD;
use nats_base::jwt::{self, Base};
use nkeys::KeyPair;
use serde_json::{Value, json};
use support::realm::{Credentials, Realm, Tenant, now};

/// A topology with `%trust` for the operator, `%memory` for a resolver that knows the system
/// account, and `%sys` for a user of it.
struct Signed {
    realm: Realm,
    topology: Topology,
    files: tempfile::TempDir,
    tokens: Vec<String>,
}

/// Returns a token with changed fields in its `nats` object, signed again.
fn with(token: &str, signer: &KeyPair, changes: &Value) -> String {
    fn merge(into: &mut Value, changes: &Value) {
        match changes.as_object() {
            Some(members) => members.iter().for_each(|(key, value)| merge(&mut into[key], value)),
            None => *into = changes.clone(),
        }
    }
    let parts: Vec<&str> = token.split('.').collect();
    let claims = BASE64URL_NOPAD.decode(parts[1].as_bytes()).expect("base64");
    let mut claims: Value = serde_json::from_slice(&claims).expect("JSON");
    merge(&mut claims["nats"], changes);
    claims["iss"] = signer.public_key().into();
    let signed = format!("{}.{}", parts[0], BASE64URL_NOPAD.encode(claims.to_string().as_bytes()));
    let signature = signer.sign(signed.as_bytes()).expect("a signature");
    format!("{signed}.{}", BASE64URL_NOPAD.encode(&signature))
}

/// A user of the account with such claims.
fn user(tenant: &Tenant, signer: &KeyPair, changes: &Value) -> Credentials {
    let plain = tenant.user();
    Credentials { jwt: with(&plain.jwt, signer, changes), ..plain }
}

impl Signed {
    fn new() -> Signed {
        let (realm, mut topology) = (Realm::new(), Topology::default());
        let bearer = realm.system.user_with(|user| user.user.bearer_token = true);
        topology.set("trust", realm.head().replace('\n', ", ")).set("sys", bearer.jwt);
        let files = tempfile::tempdir().expect("a directory");
        let tokens = vec![format!("{}: {}", realm.system.id(), realm.token(&realm.system))];
        let mut signed = Signed { realm, topology, files, tokens };
        signed.topology.set("preload", format!("resolver_preload {{ {} }}", signed.tokens[0]));
        signed
    }

    /// Makes an account known as `%Name`, with the token `%Name_jwt`, the client `%Name_user`, and
    /// `%Name_creds` for a leafnode. `%memory` is a resolver that has all accounts so far.
    fn account(&mut self, name: &str, changes: &Value) -> Tenant {
        let tenant = Tenant::new(name);
        let token = self.token(&tenant, changes);
        self.tokens.push(format!("{}: {token}", tenant.id()));
        let memory = format!("resolver: MEMORY, resolver_preload {{ {} }}", self.tokens.join(", "));
        let bearer = tenant.user_with(|user| user.user.bearer_token = true);
        self.topology.set(name, tenant.id()).set(&format!("{name}_jwt"), token);
        self.topology.set(&format!("{name}_user"), bearer.jwt).set("memory", memory);
        self.credentials(&format!("{name}_creds"), &tenant.user(), "\n");
        tenant
    }

    fn token(&self, tenant: &Tenant, changes: &Value) -> String {
        with(&self.realm.token(tenant), &self.realm.operator, changes)
    }

    /// Defines `%name` as the setting of a remote that points to a file with these credentials.
    fn credentials(&mut self, name: &str, user: &Credentials, line_end: &str) {
        let text = format!(
            "-----BEGIN NATS USER JWT-----\n{}\n------END NATS USER JWT------\n\n** IMPORTANT **\n\n\
             -----BEGIN USER NKEY SEED-----\n{}\n------END USER NKEY SEED------\n",
            user.jwt,
            user.key.seed().expect("a seed")
        );
        let path = self.files.path().join(name);
        // As an editor on Windows may leave the file: a byte order mark, and a comment in Latin-1.
        let text = format!("\u{feff}{}", text.replace('\n', line_end));
        std::fs::write(&path, [text.as_bytes(), b"f\xfcr den Hub"].concat()).expect("written");
        self.topology.set(name, format!("credentials: {path:?}"));
    }
}

#[test]
fn a_leafnode_logs_in_with_a_jwt_that_sets_its_permissions() {
    let (mut signed, signer) = (Signed::new(), KeyPair::new_account());
    let tenant = signed.account("X", &json!({ "signing_keys": [signer.public_key()] }));

    let rights = json!({ "pub": { "deny": ["up.no"] }, "sub": { "deny": ["down.no"] }, "issuer_account": tenant.id() });
    signed.credentials("limited", &user(&tenant, &signer, &rights), "\r\n");
    signed.credentials("stranger", &Tenant::new("stranger").user(), "\n");
    signed.topology.run(
        "start H hub {%trust %memory}
        open x H.leaf
        x: LS+ foo~
        x~ Authorization Violation
        start L remote=H
        log L Authorization Violation
        start L remote=H{%stranger}
        log L Authorization Violation
        start L remote=H{%limited}
        see H /leafz leafs.*.account=%X
        sub up H/%X_user up.*
        sub down L down.*
        pub L up.ok => up
        pub H/%X_user down.ok => down
        pub L up.no =>
        pub H/%X_user down.no =>",
    );
}

#[test]
#[ignore = "long"]
fn jwt_imports_reach_a_leafnode_of_another_server_even_after_a_reload() {
    let mut signed = Signed::new();
    let exports =
        json!([{ "subject": "news", "type": "stream" }, { "subject": "svc", "type": "service" }]);
    let from = signed.account("X", &json!({ "exports": exports })).id();
    let imports = json!([
        { "account": from, "subject": "news", "local_subject": "in.news", "type": "stream" },
        { "account": from, "subject": "svc", "local_subject": "ask", "type": "service" },
    ]);
    let to = signed.account("Y", &json!({ "imports": imports }));
    let limited = user(&to, &to.key, &json!({ "bearer_token": true, "pub": { "deny": ["no"] } }));
    signed.topology.set("limited", limited.jwt).run(
        "let hub cluster=C:A{accounts: [%X]} gateway=C hub {%trust %memory}
        start A B %hub
        start G gateway=G:A {%trust %memory}
        see A /routez routes.[account:%X]#1
        start L remote=B{%Y_creds}
        sub news L in.news
        sub service A/%X_user svc
        pub A/%X_user news => news:in.news
        pub G/%X_user news => news
        ask L ask => service
        reload A B %hub
        pub A/%X_user news => news
        ask L ask => service
        close service
        sub service G/%X_user svc
        ask L ask => service
        request A/%limited $SYS.REQ.USER.INFO => data.account=%Y data.permissions.publish.deny.0=no",
    );
}

#[test]
#[ignore = "long"]
fn account_limits_on_leafnodes_and_clients_apply_to_the_whole_cluster() {
    let mut signed = Signed::new();
    let tenant = signed.account("X", &json!({ "limits": { "leaf": 2 } }));
    let lower = signed.token(&tenant, &json!({ "limits": { "leaf": 1, "conn": 1 } }));
    signed.topology.set("lower", lower).run(
        "start A B cluster=C:A hub {%trust %memory}
        sub counts B/%sys $SYS.ACCOUNT.%X.SERVER.CONNS
        request B/%sys $SYS.REQ.SERVER.PING => *#2
        client a B/%X_user
        client b B/%X_user
        # One that A closes must not come to B before the lower limit does.
        start L1 L2 remote=A{%X_creds, ignore_discovered_servers: true}
        event counts server.name=A leafnodes=2
        start L3 remote=A{%X_creds}
        log L3 maximum account active connections exceeded
        start L3 remote=B{%X_creds}
        log L3 maximum account active connections exceeded
        kill L3
        request A/%sys $SYS.REQ.ACCOUNT.%X.CLAIMS.UPDATE %lower => *#2 *.data.code=200
        # A Go server closes both leafnodes, and does not let one back in.
        ours A leafs A=1 B=0
        b.
        a=",
    );
}

#[test]
fn jwt_mappings_apply_only_to_the_cluster_that_they_name() {
    let mut signed = Signed::new();
    let to = |cluster: &str| json!({ "subject": format!("in.{cluster}"), "weight": 100, "cluster": cluster });
    signed.account("X", &json!({ "mappings": { "foo": [to("A"), to("B")] } }));
    signed.topology.run(
        "start A cluster=A gateway=A {%trust %memory}
        start B cluster=B gateway=B:A {%trust %memory}
        sub s A/%X_user in.*
        pub A/%X_user foo => s:in.A
        pub B/%X_user foo => s:in.B",
    );
}

#[test]
#[ignore = "long"]
fn a_server_fetches_missing_account_claims_from_other_servers() {
    for (first, second) in [("cluster=C", "cluster=C:A"), ("gateway=A", "gateway=B:A")] {
        let mut signed = Signed::new();
        signed.account("X", &json!({}));
        signed.account("Y", &json!({}));
        signed.topology.set("1", first).set("2", second).run(
            r#"start A %1 {%trust %preload, resolver { type: full, dir: jwts }}
            request A/%sys $SYS.REQ.CLAIMS.UPDATE %X_jwt => data.code=200
            sub s A/%X_user foo
            start B %2 {%trust %preload, resolver { type: cache, dir: jwts, timeout: "1s" }}
            request A/%sys $SYS.REQ.SERVER.PING => *#2
            request B/%sys $SYS.REQ.SERVER.PING => *#2
            pub B/%X_user foo => s
            open y B.client
            y: CONNECT {"jwt":"%Y_user"}~PING~
            y~ Authorization Violation
            request B/%sys $SYS.REQ.CLAIMS.UPDATE %Y_jwt => data.code=200
            request B/%sys $SYS.REQ.ACCOUNT.%Y.CLAIMS.LOOKUP => _body=%Y_jwt
            sub t B/%Y_user foo
            pub A/%Y_user foo => t"#,
        );
    }
}

#[test]
fn jwt_deny_lists_and_jetstream_domain_restrictions_both_apply() {
    let mut signed = Signed::new();
    let tenant = signed.account(
        "X",
        &json!({ "limits": { "mem_storage": -1, "disk_storage": -1, "streams": -1 } }),
    );
    let denied = json!({ "pub": { "deny": ["up.no"] }, "sub": { "deny": ["down.no"] } });
    signed.credentials("limited", &user(&tenant, &tenant.key, &denied), "\n");
    signed.account("Y", &json!({}));
    signed.credentials("admin", &signed.realm.system.user(), "\n");
    signed.topology.run(
        r#"start H hub jetstream=hub {%trust %memory, default_js_domain { %Y: edge }}
        start L remote=H{%limited, deny_imports: [down.local]} jetstream=edge \
            remote=H{account: SYS, %admin} accounts=SYS
        leafs L=2
        start M remote=H{%Y_creds} jetstream=edge
        sub up H/%X_user up.*
        sub down L down.*
        pub L up.ok => up
        pub H/%X_user down.ok => down
        pub L up.no =>
        pub H/%X_user down.no =>
        pub H/%X_user down.local =>
        request L $JS.API.INFO => *#1 *.domain=edge
        request L $JS.hub.API.INFO => domain=hub
        request H/%X_user $JS.edge.API.INFO => domain=edge
        request H/%Y_user $JS.API.INFO => domain=edge"#,
    );
}

#[test]
fn remotes_with_restricted_permissions_are_logged_at_the_start() {
    let mut signed = Signed::new();
    let tenant = signed.account("X", &json!({}));
    let denied = json!({ "pub": { "deny": ["$JS.API.>"] } });
    signed.credentials("limited", &user(&tenant, &tenant.key, &denied), "\n");
    signed.topology.run(
        r#"start L jetstream=edge accounts=A,B,SYS remote=H{account: A, %limited} \
            remote=H{account: B, %X_creds} remote=H{account: SYS, %limited, deny_imports: a, deny_exports: b}
        log L LeafNode Remote for Account A uses credentials file
        log L LeafNode Remote for System Account uses credentials file
        log L Remote for System Account uses restricted export permissions
        log L Remote for System Account uses restricted import permissions
        nolog L Remote for Account B"#,
    );
}

#[test]
#[ignore = "long"]
fn a_jwt_account_on_a_hub_without_jetstream_uses_its_default_domain() {
    for (domain, leaf) in
        [("edge", "jetstream=edge"), ("", r#"jetstream {default_js_domain { A: "" }}"#)]
    {
        let mut signed = Signed::new();
        let tenant = signed.account("X", &json!({}));
        signed.credentials("admin", &signed.realm.system.user(), "\n");
        signed.topology.set("domain", domain).set("leaf", leaf).run(
            r#"let edge %leaf account=A{jetstream: enabled} accounts=SYS
            start H hub {%trust %memory}
            start G hub {%trust %memory, default_js_domain { %X: "%domain" }}
            start L %edge remote=H{account: A, %X_creds} remote=H{account: SYS, %admin}
            start M %edge remote=G{account: A, %X_creds} remote=G{account: SYS, %admin}
            leafs H,G,L,M=2
            request G/%X_user $JS.API.STREAM.CREATE.S {"name":"S"} => config.name=S"#,
        );
        let mut client = tenant.user().accepted(signed.topology.server("H"));
        client.send("SUB inbox 1\r\nPUB $JS.API.INFO inbox 0\r\n\r\n");
        assert!(client.message().1.starts_with(b"NATS/1.0 503"));
    }
}

#[test]
fn latency_tracking_works_across_gateways_and_follows_claim_updates() {
    let mut signed = Signed::new();
    let export = |latency: Value| json!({ "exports": [{ "subject": "svc", "type": "service", "service_latency": latency }] });
    let from = signed.account("X", &export(json!({ "sampling": 100, "results": "first" })));
    let changed = signed.token(&from, &export(json!({ "sampling": 100, "results": "second" })));
    signed.account(
        "Y",
        &json!({ "imports": [{ "account": from.id(), "subject": "svc", "type": "service" }] }),
    );
    signed.topology.set("changed", changed).run(
        "start A gateway=A {%trust %memory}
        start B gateway=B:A {%trust %memory}
        request A/%sys $SYS.REQ.SERVER.PING => *#2
        request B/%sys $SYS.REQ.SERVER.PING => *#2
        sub service B/%X_user svc
        sub results A/%X_user first
        sub results - second
        ask A/%Y_user svc => service
        event results _subject=first status=200 requestor.acc=%Y responder.server=B
        request A/%sys $SYS.REQ.ACCOUNT.%X.CLAIMS.UPDATE %changed => *#2
        ask A/%Y_user svc => service
        event results _subject=second status=200",
    );
}

#[test]
fn a_leafnode_whose_user_jwt_expired_reconnects_with_the_renewed_credentials_file() {
    let mut signed = Signed::new();
    let tenant = signed.account("X", &json!({}));
    signed.topology.run("start H hub {%trust %memory}\nsub s H/%X_user foo");
    signed.credentials("brief", &tenant.user_with(|user| user.base.expires = now() + 5), "\n");
    signed.topology.run(
        "start L remote=H{%brief}
        log L User Authentication Expired
        log L Authorization Violation
        leafs H=0",
    );
    signed.credentials("brief", &tenant.user(), "\n");
    signed.topology.run("pub L foo => s");
}

#[test]
#[ignore = "long"]
fn an_expired_accounts_connections_close_on_all_servers_and_work_again_after_renewal() {
    let mut signed = Signed::new();
    let mut tenant = signed.account("X", &json!({}));
    signed.topology.run(
        "start A B cluster=C:A gateway=C hub {%trust %memory}
        start G gateway=G:A {%trust %memory}
        start L remote=B{%X_creds}
        sub s L foo
        pub A,G/%X_user foo => s
        client g G/%X_user
        request A/%sys $SYS.REQ.SERVER.PING => *#3",
    );
    tenant.claims.base.expires = now() + 4;
    let brief = signed.token(&tenant, &json!({}));
    signed.topology.set("brief", brief).run(
        "request A/%sys $SYS.REQ.ACCOUNT.%X.CLAIMS.UPDATE %brief => *#3
        g~ Account Authentication Expired
        log L Account Authentication Expired
        close A,G/%X_user
        request A/%sys $SYS.REQ.ACCOUNT.%X.CLAIMS.UPDATE %X_jwt => *#3
        ask A,G/%X_user foo => s",
    );
}

#[test]
#[ignore = "long"]
fn a_stream_import_stops_delivering_to_a_leafnode_when_its_activation_token_expires() {
    let mut signed = Signed::new();
    let export = json!({ "subject": "news", "type": "stream", "token_req": true });
    let from = signed.account("X", &json!({ "exports": [export] }));
    let to = signed.account("Y", &json!({}));
    signed.topology.run(
        "start A B cluster=C:A hub {%trust %memory}
        start L remote=B{%Y_creds}
        sub s L news
        pub A/%Y_user news => s",
    );
    let expired = "# A Go hub stops delivering too, but does not withdraw the interest.
        ours B
        interest A news 1
        pub A,B/%X_user news =>";
    for (expires, then) in [(now() + 5, expired), (0, "")] {
        let base = Base { subject: to.id(), expires, ..Base::default() };
        let body =
            json!({ "subject": "news", "kind": "stream", "type": "activation", "version": 2 });
        let token = jwt::encode(&base, &body, &from.key, now()).expect("claims");
        let import =
            json!({ "account": from.id(), "subject": "news", "type": "stream", "token": token });
        let claims = signed.token(&to, &json!({ "imports": [import] }));
        signed.topology.set("importer", claims).run(
            "request B/%sys $SYS.REQ.ACCOUNT.%Y.CLAIMS.UPDATE %importer => data.code=200
            pub A/%X_user news => s",
        );
        signed.topology.run(then);
    }
}

#[test]
#[ignore = "long"]
fn an_account_keeps_working_after_its_claims_expire_from_a_cache_resolver() {
    let mut signed = Signed::new();
    signed.account("X", &json!({}));
    signed.topology.run(
        r#"start A cluster=C {%trust %preload, resolver { type: full, dir: jwts }}
        request A/%sys $SYS.REQ.CLAIMS.UPDATE %X_jwt => data.code=200
        start B cluster=C:A {%trust %preload, resolver { type: cache, dir: jwts, ttl: "2s", timeout: "9s" }}
        request B/%sys $SYS.REQ.ACCOUNT.%X.CLAIMS.LOOKUP => _body=%X_jwt
        sub s B/%X_user foo
        request B/%sys $SYS.REQ.CLAIMS.LIST => *#2 [data:[]].server.name=B
        pub A,B/%X_user foo => s"#,
    );
}

#[test]
#[ignore = "long"]
fn reloads_add_and_remove_dedicated_routes_for_jwt_accounts() {
    let mut signed = Signed::new();
    let tenants = ["X", "Y", "Z"].map(|name| signed.account(name, &json!({})));
    let (url, _) = signed.realm.serve_claims(&tenants.each_ref());
    signed.topology.set("url", format!("resolver: URL({url:?})"));
    signed.topology.set("unknown", Tenant::new("unknown").id()).run(
        "start A B cluster=C:A{accounts: [%X]} {%trust %url}
        see A,B /routez num_routes=5 routes.*.account#2 routes.[account:%X]#1
        sub x B/%X_user foo
        sub y B/%Y_user foo
        pub A/%X_user foo => x
        pub A/%Y_user foo => y
        reload A cluster=C:A{accounts: [%X, %Y]} {%trust %url}
        see A,B /routez routes.*.account#3 routes.[account:%Y]#1
        reload B cluster=C:A{accounts: [%X, %Y]} {%trust %url}
        pub A/%Y_user foo => y
        reload A B cluster=C:A{accounts: [%X, %Z]} {%trust %url}
        see A,B /routez routes.[account:%Y]#0 routes.[account:%Z]#1
        sub z B/%Z_user foo
        pub A/%Z_user foo => z
        refuse A cluster=C:A{accounts: [%X, %unknown]} {%trust %url} => %unknown",
    );
}

#[test]
fn a_remote_is_redialed_until_its_local_account_exists() {
    let mut signed = Signed::new();
    signed.account("X", &json!({}));
    signed.topology.run(
        r#"let remote remote=H{account: %X}
        start H hub
        start L %remote {%trust %memory}
        leafs H,L=1
        start L %remote {%trust resolver: MEMORY, %preload}
        count L 2.. Unable to lookup account
        leafs L=0
        reload L %remote {%trust %memory}
        sub s H foo
        pub L/%X_user foo => s"#,
    );
}

#[test]
fn gateway_interest_is_processed_without_waiting_for_the_account_lookup() {
    let mut signed = Signed::new();
    signed.account("X", &json!({}));
    signed.topology.run(
        r#"listen P
        start A gateway=A:B/P {%trust %preload, resolver { type: cache, dir: jwts, timeout: "60s" }}
        sub silent A/%sys $SYS.REQ.ACCOUNT.%X.CLAIMS.LOOKUP
        accept g P {"gateway":"B","server_id":"G","gateway_iom":true}
        g~ CONNECT
        g> RS+ %X job q 0
        see A /gatewayz outbound_gateways.B.connection.subscriptions=1
        g> RS- %X job q
        see A /gatewayz outbound_gateways.B.connection.subscriptions=0"#,
    );
}

#[test]
fn a_leafnode_disconnect_is_announced_and_frees_a_slot_in_the_account_limit() {
    let mut signed = Signed::new();
    signed.account("X", &json!({ "limits": { "leaf": 2 } }));
    signed.topology.run(
        "start H hub {%trust %memory}
        sub events H/%sys $SYS.ACCOUNT.%X.*
        start L1 L2 remote=H{%X_creds}
        event events _subject~.CONNECT client.kind=Leafnode
        see H /accstatz account_statz.[acc:%X].leafnodes=2 account_statz.[acc:%X].total_conns=2
        start L3 remote=H{%X_creds}
        log L3 maximum account active connections exceeded
        leafs H=2 L3=0
        kill L2
        event events _subject~DISCONNECT client.kind=Leafnode
        leafs L3=1 H=2",
    );
}

#[test]
fn jwt_imports_reach_a_leafnode_of_a_single_server() {
    let mut signed = Signed::new();
    let exports =
        json!([{ "subject": "news", "type": "stream" }, { "subject": "svc", "type": "service" }]);
    let from = signed.account("X", &json!({ "exports": exports })).id();
    let imports = json!([
        { "account": from, "subject": "news", "to": "in", "type": "stream" },
        { "account": from, "subject": "ask", "to": "svc", "type": "service" },
    ]);
    signed.account("Y", &json!({ "imports": imports }));
    signed.topology.run(
        "start H hub {%trust %memory}
        start L remote=H{%Y_creds}
        sub news L in.news
        sub service H/%X_user svc
        pub H/%Y_user in.news => news
        pub H/%X_user news => news:in.news
        ask L ask => service:svc",
    );
}

#[test]
fn jwt_allow_lists_and_remote_deny_lists_apply_to_wildcard_subscriptions() {
    let mut signed = Signed::new();
    let tenant = signed.account("X", &json!({}));
    let rights = json!({ "pub": { "allow": ["up.>"] }, "sub": { "allow": ["down.>", "one"] } });
    signed.credentials("limited", &user(&tenant, &tenant.key, &rights), "\n");
    signed.topology.run(
        "start H hub {%trust %memory}
        sub all H/%X_user >
        start L remote=H{%limited, deny_import: down.no, deny_export: up.no}
        each other.a down.no * down.ok: sub l L %_
        each down.ok one: pub H/%X_user %_ => all l
        each other.a down.no: interest H %_ 0
        pub L up.ok => all
        each up.no other.b: pub L %_ =>
        pub L one => l
        pub L up.ok => all",
    );
}

/// Regression test: a leafnode kept the default permissions that its account had when it connected.
#[test]
fn a_leafnode_reconnects_when_its_default_permissions_change() {
    let mut signed = Signed::new();
    let tenant = signed.account("X", &json!({}));
    let denied = json!({ "pub": { "deny": ["up.no"] }, "sub": { "deny": ["down.no"] } });
    let tighter = signed.token(&tenant, &json!({ "default_permissions": denied }));
    let mappings = json!({ "old": [{ "subject": "up.mapped" }] });
    let mapped = json!({ "default_permissions": denied, "mappings": mappings });
    let mapped = signed.token(&tenant, &mapped);
    let own = json!({ "bearer_token": true, "pub": { "allow": [">"] } });
    signed.topology.set("own", user(&tenant, &tenant.key, &own).jwt);
    signed.topology.set("tighter", tighter).set("mapped", mapped).run(
        "start H hub {%trust %memory}
        ours H
        start L remote=H{%X_creds}
        sub up H/%own up.*
        sub down L down.*
        pub L up.no => up
        pub H/%own down.no => down
        remember H
        request H/%sys $SYS.REQ.ACCOUNT.%X.CLAIMS.UPDATE %tighter => data.code=200
        new H
        pub L up.ok => up
        pub H/%own down.ok => down
        pub L up.no =>
        pub H/%own down.no =>
        # Another change of the account leaves the link alone.
        remember H
        request H/%sys $SYS.REQ.ACCOUNT.%X.CLAIMS.UPDATE %mapped => data.code=200
        pub L old => up:up.mapped
        same H",
    );
}

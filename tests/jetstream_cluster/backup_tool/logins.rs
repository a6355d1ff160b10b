//! Every kind of login, with TLS and domains. No output has a secret.

use super::{Work, create, start_single};
use serde_json::json;
use std::fs;
use support::Server;
use support::certificates::Authority;
use support::harness::{Cluster, Layout, Port};
use support::realm::{Realm, Tenant};

/// Runs `save` on an account, and checks that the output has none of the `secrets`.
#[track_caller]
fn save(status: i32, arguments: &str, variables: &[(&str, &str)], secrets: &[&str]) {
    let work = Work::new();
    let mut command = work.command(format!("save --to repo --timeout 20s {arguments}").trim_end());
    let output = command.envs(variables.iter().copied()).output().expect("it runs");
    assert_eq!(output.status.code(), Some(status), "{arguments}: {output:?}");
    let printed = format!("{output:?}");
    assert!(!secrets.iter().any(|secret| printed.contains(secret)), "{printed}");
}

fn start(work: &Work, config: &str) -> Server {
    Server::start(&format!("jetstream {{ store_dir: {:?} }}\n{config}", work.path("store")))
}

#[test]
fn passwords_tokens_and_nkeys_are_accepted_and_never_printed() {
    let (work, key) = (Work::new(), nkeys::KeyPair::new_user());
    let (public, seed) = (key.public_key(), key.seed().expect("a seed"));
    let wrong_seed = nkeys::KeyPair::new_user().seed().expect("a seed");
    let secrets = ["s3cret", &seed, &wrong_seed];
    let users = format!(
        "authorization {{ users: [{{ user: u, password: s3cret }}, {{ nkey: {public} }}] }}"
    );
    let server = start(&work, &users);
    let (address, url) = (server.address(), server.url());
    fs::write(work.path("seed"), format!("{seed}\n")).expect("written");

    let unused = Port::reserve();
    save(0, &format!("-s {},nats://u:s3cret@{address}", unused.address), &[], &secrets);
    save(0, "", &[("NATS_URL", &url), ("NATS_USER", "u"), ("NATS_PASSWORD", "s3cret")], &secrets);
    save(0, &format!("-s {url} --nkey {}", work.path("seed").display()), &[], &secrets);
    for wrong in [
        format!("-s nats://x:s3cret@{address}"),
        format!("-s nats://s3cret@{address}"),
        format!("-s nats://u:s3cret/@{address}"),
        format!("-s nats://u:s3cret,x@{address}"),
        format!("-s ws://u:s3cret@{address}"),
        format!("-s tls://u:s3cret@{address}"),
        format!("-s {url} --seed {wrong_seed}"),
        format!("-s {url} --seed s3cret"),
        format!("-s {url} --nkey {seed}"),
    ] {
        save(2, &wrong, &[], &secrets);
    }

    let work = Work::new();
    let server = start(&work, "authorization { token: s3cret }");
    save(0, &format!("-s nats://s3cret@{}", server.address()), &[], &secrets);
    save(0, &format!("-s {}", server.url()), &[("NATS_TOKEN", "s3cret")], &secrets);
}

#[test]
#[ignore = "long"]
fn credentials_files_and_bearer_tokens_are_accepted() {
    let (work, realm, mut tenant) = (Work::new(), Realm::new(), Tenant::new("A"));
    tenant.claims.account.limits.jetstream.disk_storage = -1;
    let server = start(&work, &realm.memory(&[&tenant]));
    let user = tenant.user();
    let (jwt, seed) = (&user.jwt, user.key.seed().expect("a seed"));
    let file = format!(
        "---BEGIN NATS USER JWT---\n{jwt}\n---END---\n---BEGIN USER NKEY SEED---\n{seed}\n---END---\n"
    );
    fs::write(work.path("creds"), file).expect("written");

    let url = server.url();
    save(0, &format!("-s {url} --creds {}", work.path("creds").display()), &[], &[jwt, &seed]);
    save(0, &format!("-s {url}"), &[("NATS_JWT", jwt), ("NATS_SEED", &seed)], &[jwt, &seed]);
    save(2, &format!("-s {url}"), &[("NATS_JWT", jwt)], &[jwt]);
    let bearer = tenant.user_with(|claims| claims.user.bearer_token = true).jwt;
    save(0, &format!("-s {url}"), &[("NATS_JWT", &bearer)], &[&bearer]);
}

#[test]
#[ignore = "long"]
fn certificates_are_presented_and_checked() {
    let (authority, stranger) = (Authority::new(), Authority::new());
    let (cert, key) = authority.write("client", &authority.client("backup"));
    let identity = format!("--tlscert {} --tlskey {}", cert.display(), key.display());
    let trust = |of: &Authority| format!("--tlsca {}", of.dir.path().join("ca.pem").display());
    for (setting, flag) in [("", ""), ("handshake_first: true", " --tlsfirst")] {
        let work = Work::new();
        let files = format!("{}, {}", authority.server_config(), authority.ca_config());
        let server =
            start(&work, &format!("tls {{ {files}, verify: true, timeout: 20\n{setting} }}"));
        let url = format!("-s localhost:{}{flag}", server.port());
        save(0, &format!("{url} {} {identity}", trust(&authority)), &[], &[]);
        save(2, &format!("{url} {} {identity}", trust(&stranger)), &[], &[]);
    }
}

#[test]
#[ignore = "long"]
fn a_domain_is_saved_and_restored_through_a_leafnode() {
    let (work, port) = (Work::new(), Port::reserve());
    let extra = format!("leafnodes {{ listen: \"{}\" }}", port.address);
    let mut hub = Cluster::plan(Layout { jetstream: "domain: hub".into(), extra, ..Layout::of(1) });
    hub.nodes[0].is_clustered = false;
    hub.launch(0);
    let leaf = Server::start(&format!(
        "leafnodes {{ remotes: [{{ url: \"nats://a:p@{}\" }}] }}",
        port.address
    ));
    let mut client = hub.client(0);
    create(&mut client, "S", json!({}));
    super::fill(&mut client, &mut jetstream_util::random::Random::new(1), 1);

    let through = format!("-s {} --js-domain hub --inbox-prefix replies", leaf.url());
    work.run(0, &format!("save --to repo {through}"));
    client.publish("S.a", "small");
    let saved = work.run(0, &format!("save --to repo {through}"));
    assert!(saved[0]["received_bytes"].as_u64() < Some(10_000), "{saved:?}");
    client.api_ok("STREAM.DELETE.S", json!(null));
    work.run(0, &format!("restore --from repo {through}"));
    client.wait_for_messages("S", 3);
}

/// The permissions that docs/restore-points.md lists.
#[test]
#[ignore = "long"]
fn saving_needs_only_the_documented_permissions() {
    let page = include_str!("../../../docs/restore-points.md");
    let (_, block) = page.split_once("```conf\n").expect("a configuration");
    let (config, _) = block.split_once("```").expect("its end");
    let config = config
        .replace("$BACKUP_PASSWORD", "p")
        .replace("users: [", "users: [{ user: a, password: p }\n");

    let mut server = start_single(None);
    server.layout.accounts = format!("{config}\nno_auth_user: a");
    server.restart(0);
    let mut client = server.client(0);
    create(&mut client, "S", json!({}));
    super::fill(&mut client, &mut jetstream_util::random::Random::new(1), 1);
    save(0, &format!("-s backup:p@{}", server[0].address()), &[], &[]);
}

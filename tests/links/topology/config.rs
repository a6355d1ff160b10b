//! From the words of a script to a configuration file. Each word may have a `{ block }` that is
//! added to its own.
//!
//! | Word | Meaning |
//! |---|---|
//! | `cluster=C`, `cluster=C:A,user@B` | listens for routes, and has routes to these servers |
//! | `gateway=X`, `gateway=X:A,Y/B` | listens for gateways, and connects to the clusters of these servers |
//! | `hub`, `leafnodes` | listens for leafnodes, or only has a block for them |
//! | `remote=user@A,B`, `remote=ws://A` | is a leafnode of one of these servers |
//! | `websocket`, `jetstream=domain` | has these |
//! | `accounts=A,B`, `account=A` | accounts with a user of the same name in lower case; `SYS` is the system account |
//! | `sys`, `nosys` | has a system account beside `$G`, or none, so that counters show only the script's traffic |
//! | `name=X` | has another name than in the script |
//! | `{ … }` | anything else |
//!
//! The password of every user is `p`. `localhost!A` names a server by host name. Anywhere in a
//! script, `<A.route>` is the address of a port, `<A.route.port>` its number, `<A.id>` the id of a
//! server, and `%name` a variable; those of [`Certificates`] are always there.

use super::{Topology, json};
use rcgen::{ExtendedKeyUsagePurpose, PublicKeyData, SanType};
use sha2::Digest;
use support::certificates::{Authority, Pair};

/// Variables for the settings of `tls {}` blocks. `%ca` names the authority. `%cert` is a
/// certificate for both `localhost` and `127.0.0.1`, `%cert_name` and `%cert_ip` are for only one
/// of the two, and `%cert_other` is for `other`. Each certificate has that name as its common name.
/// `%pin` is the key of `%cert`. `%tls` is a whole block with `%cert` and `%ca`.
pub struct Certificates {
    _files: Authority,
}

const CERTIFICATE_VARIABLES: [&str; 4] = ["%ca", "%cert", "%pin", "%tls"];

/// A certificate for both ends of a connection, with these host names or addresses.
fn certificate(authority: &Authority, names: &[&str]) -> Pair {
    authority.issue(|params| {
        params.distinguished_name.push(rcgen::DnType::CommonName, names[0]);
        let alternative = |name: &&str| match name.parse() {
            Ok(address) => SanType::IpAddress(address),
            Err(_) => SanType::DnsName((*name).try_into().expect("a name")),
        };
        params.subject_alt_names = names.iter().map(alternative).collect();
        params.extended_key_usages =
            vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
    })
}

/// Splits off the server names, which begin with a capital letter, from the words that follow them.
pub fn names(text: &str) -> (Vec<&str>, &str) {
    let (mut names, mut rest) = (Vec::new(), text);
    while rest.starts_with(|first: char| first.is_ascii_uppercase()) {
        let (name, more) = super::split(rest);
        names.push(name);
        rest = more;
    }
    (names, rest)
}

/// Each word with its value and its block.
fn words(mut text: &str) -> Vec<(&str, &str, &str)> {
    let mut words = Vec::new();
    while !text.trim().is_empty() {
        text = text.trim();
        let (head, rest) = text.split_at(text.find([' ', '{']).unwrap_or(text.len()));
        let mut depth = 0;
        let end = rest.find(|letter| {
            depth += i32::from(letter == '{') - i32::from(letter == '}');
            depth == 0
        });
        let (block, rest) = match end {
            Some(end) if rest.starts_with('{') => (&rest[1..end], &rest[end + 1..]),
            _ => ("", rest),
        };
        assert!(!rest.starts_with('{'), "a block does not end: {text}");
        let (word, value) = head.split_once('=').unwrap_or((head, ""));
        words.push((word, value, block));
        text = rest;
    }
    words
}

impl Topology {
    /// Replaces variables and addresses.
    pub(super) fn expand(&mut self, line: &str) -> String {
        let mut line = line.to_owned();
        // Values may have variables of their own.
        for _ in 0..2 {
            if CERTIFICATE_VARIABLES.iter().any(|name| line.contains(name)) {
                self.issue_certificates();
            }
            // Replace longer names before the names that are their prefixes.
            for (name, value) in self.variables.iter().rev() {
                line = line.replace(&format!("%{name}"), value);
            }
        }
        let is_name = |name: &&str| {
            let is_plain = |letter: char| letter.is_ascii_alphanumeric() || letter == '.';
            name.contains('.') && name.chars().all(is_plain)
        };
        let names = line.split('<').skip(1).filter_map(|rest| Some(rest.split_once('>')?.0));
        for name in names.filter(is_name).map(str::to_owned).collect::<Vec<_>>() {
            let value = match (name.strip_suffix(".id"), name.strip_suffix(".port")) {
                (Some(server), _) => json::text(&self.server(server).monitor("/varz")["server_id"]),
                (_, Some(port)) => self.ports.address(port).port().to_string(),
                _ => self.ports.address(&name).to_string(),
            };
            line = line.replace(&format!("<{name}>"), &value);
        }
        line
    }

    fn issue_certificates(&mut self) {
        if self.certificates.is_some() {
            return;
        }
        let authority = Authority::new();
        for (variable, names) in [
            ("cert", &["localhost", "127.0.0.1"][..]),
            ("cert_name", &["localhost"]),
            ("cert_ip", &["127.0.0.1"]),
            ("cert_other", &["other"]),
        ] {
            let pair = certificate(&authority, names);
            let (cert, key) = authority.write(variable, &pair);
            self.set(variable, format!("cert_file: {cert:?}, key_file: {key:?}"));
            if variable == "cert" {
                let key = rcgen::KeyPair::from_pem(&pair.key).expect("a key");
                let hash = sha2::Sha256::digest(key.subject_public_key_info());
                self.set("pin", format!("\"{}\"", data_encoding::HEXLOWER.encode(&hash)));
            }
        }
        let ca = authority.ca_config();
        self.set("tls", format!("tls {{ {}, {ca} }}", self.variables["cert"])).set("ca", ca);
        self.certificates = Some(Certificates { _files: authority });
    }

    /// Returns the URLs of the given servers' ports of one kind, formatted as the elements of a
    /// list.
    fn urls(&mut self, servers: &str, kind: &str) -> String {
        let url = |server: &str| {
            let (scheme, server) = server.split_once("://").unwrap_or(("nats", server));
            let (user, server) = server.rsplit_once('@').unwrap_or(("", server));
            let (host, server) = server.split_once('!').unwrap_or(("127.0.0.1", server));
            let kind = if scheme.starts_with("ws") { "ws" } else { kind };
            let port = self.ports.address(&format!("{server}.{kind}")).port();
            let login = match user {
                "" => String::new(),
                whole if whole.contains(':') => format!("{}@", whole.trim_end_matches(':')),
                name => format!("{name}:p@"),
            };
            format!("\"{scheme}://{login}{host}:{port}\"")
        };
        servers.split(',').filter(|name| !name.is_empty()).map(url).collect::<Vec<_>>().join(", ")
    }

    /// The configuration of the server `name`.
    pub(super) fn configure(&mut self, name: &str, text: &str) -> String {
        let mut port =
            |kind: &str| format!("\"{}\"", self.ports.address(&format!("{name}.{kind}")));
        let mut config = format!("listen: {}\nhttp: {}\n", port("client"), port("http"));
        let (mut leafnodes, mut remotes, mut accounts) = (String::new(), Vec::new(), Vec::new());
        let mut server_name = name;
        for (word, value, block) in words(text) {
            let (own, others) = value.split_once(':').unwrap_or((value, ""));
            let mut listen = |kind: &str| {
                format!("listen: \"{}\"\n{block}\n", self.ports.address(&format!("{name}.{kind}")))
            };
            let named = if own.is_empty() { String::new() } else { format!("name: {own}\n") };
            config += &match word {
                "" => format!("{block}\n"),
                "sys" => "accounts { SYS {} }\nsystem_account: SYS\n".to_owned(),
                "nosys" => "no_sys_acc: true\n".to_owned(),
                "cluster" => {
                    let (listen, routes) = (listen("route"), self.urls(others, "route"));
                    format!("cluster {{ {named}{listen}routes: [{routes}] }}\n")
                }
                "gateway" => {
                    let listen = listen("gateway");
                    self.clusters.insert(name.to_owned(), own.to_owned());
                    let remote = |other: &str| {
                        let last = other.rsplit(['@', '!']).next().unwrap_or_default();
                        let (cluster, server) =
                            other.split_once('/').unwrap_or_else(|| (&self.clusters[last], other));
                        let (cluster, server) = (cluster.to_owned(), server.to_owned());
                        format!("{{ name: {cluster}, url: {} }}", self.urls(&server, "gateway"))
                    };
                    let list: Vec<_> = others.split_terminator(',').map(remote).collect();
                    let list = format!("gateways: [{}]\n", list.join(", "));
                    format!("gateway {{ {named}{list}{listen} }}\n")
                }
                "websocket" => {
                    let no_tls = !block.contains("tls {");
                    format!("websocket {{ no_tls: {no_tls}\n{} }}\n", listen("ws"))
                }
                "jetstream" if value.is_empty() => "jetstream { store_dir: js }\n".to_owned(),
                "jetstream" => format!("jetstream {{ store_dir: js, domain: {value} }}\n"),
                _ => {
                    match word {
                        "name" => server_name = value,
                        "hub" => leafnodes += &listen("leaf"),
                        "leafnodes" => leafnodes += &format!("{block}\n"),
                        "remote" => {
                            remotes.push(format!(
                                "{{ urls: [{}]\n{block} }}",
                                self.urls(value, "leaf")
                            ));
                        }
                        "account" | "accounts" => {
                            accounts.extend(value.split(',').map(|a| (a, block)))
                        }
                        _ => panic!("what is {word:?}?"),
                    }
                    continue;
                }
            };
        }
        if !server_name.is_empty() {
            config += &format!("server_name: {server_name}\n");
        }
        if !leafnodes.is_empty() || !remotes.is_empty() {
            let remotes = remotes.join(", ");
            config +=
                &format!("leafnodes {{ reconnect: \"50ms\"\n{leafnodes}remotes: [{remotes}] }}\n");
        }
        config + &accounts_block(&accounts)
    }
}

/// Accounts, each with its block. A block has more users as `more: [ … ]`.
fn accounts_block(accounts: &[(&str, &str)]) -> String {
    let account = |(name, block): &(&str, &str)| {
        let user = format!("users: [{{ user: {}, password: p }}", name.to_lowercase());
        match block.split_once("more: [") {
            Some((before, after)) => format!("{name} {{ {before}{user}, {after} }}\n"),
            None => format!("{name} {{ {user}]\n{block} }}\n"),
        }
    };
    let system = accounts.iter().any(|(name, _)| *name == "SYS");
    let system = if system { "system_account: SYS\n" } else { "" };
    match accounts {
        [] => String::new(),
        _ => {
            format!("accounts {{\n{}}}\n{system}", accounts.iter().map(account).collect::<String>())
        }
    }
}

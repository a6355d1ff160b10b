//! Finds the permissions and imports that work differently than on a Go server, in the
//! configuration and in the JWTs that are on this machine.

use super::{NoteKind, Notes};
use jetstream_disk::{Disk, RealDisk};
use nats_base::config::options::Options;
use nats_base::config::options::account::{ServiceImport, StreamImport};
use nats_base::config::options::auth::{ConnectionType, Permissions as Configured};
use nats_base::config::options::operator::AccountResolver;
use nats_base::credentials::{credentials, jwt};
use nats_base::files;
use nats_base::jwt::{AccountClaims, decode_account, decode_activation, decode_user};
use nats_core::account::Definition;
use nats_core::auth::jwt_user::permissions;
use nats_core::auth::permissions::Permissions;
use nats_services::operator::claims::{definition, mappings};
use std::collections::BTreeMap;
use std::path::Path;
use sublist::subject::is_subset_match;

/// Messages that an import carries from one account to another.
pub(super) struct Flow {
    /// The publisher's account.
    pub from: String,
    /// The subjects in the publisher's account.
    pub sent: String,
    /// The receiver's account.
    pub to: String,
    /// The subjects in the receiver's account.
    pub received: String,
}

/// Checks all users and accounts. Returns their imports, which the checks of streams need.
pub(super) fn check(options: &Options, notes: &mut Notes) -> Vec<Flow> {
    check_users(options, notes);
    check_remotes(options, notes);
    if let Some(routes) = &options.cluster.permissions {
        for list in [&routes.import, &routes.export].into_iter().flatten() {
            check_raft_replies("routes", list.allow.as_deref().unwrap_or_default(), notes);
        }
    }
    if options.auth_callout.is_some() {
        notes.may_break("the auth callout", CALLOUT);
    }
    if options.mqtt.port.is_set() {
        let text = "`*` and `>` are no wildcards in topic filters; use `+` and `#`";
        notes.may_break("MQTT clients", text);
    }

    let mut flows = Vec::new();
    for account in &options.accounts {
        let name = &account.name;
        check_exports(&format!("account {name}"), &Definition::of(account, |_| true), notes);
        flows.extend(account.stream_imports.iter().map(|it| check_stream_import(name, it, notes)));
        flows.extend(account.service_imports.iter().map(|it| service_flow(name, it)));
    }
    for (name, token) in account_tokens(options, notes) {
        match decode_account(&token) {
            Ok(claims) => flows.extend(check_claims(&claims, options, notes)),
            Err(error) => notes.not_checked(&format!("the JWT of account {name}"), error),
        }
    }
    flows
}

const CALLOUT: &str = "restrictions of source, time, connection type and proxy also apply to the \
                       users that an auth callout admits; remove those that are not meant";

fn check_users(options: &Options, notes: &mut Notes) {
    let users =
        options.users.iter().map(|it| (&it.username, &it.permissions, it.allowed_connection_types));
    let nkeys =
        options.nkeys.iter().map(|it| (&it.nkey, &it.permissions, it.allowed_connection_types));
    for (name, lists, types) in users.chain(nkeys) {
        let Some(lists) = lists else { continue };
        let who = format!("user {name}");
        check_subscriptions(&who, lists, notes);
        check_publishing(&who, lists, notes);
        if options.leafnode.port.is_set()
            && (types.allows(ConnectionType::Leafnode) || types.allows(ConnectionType::LeafnodeWs))
        {
            check_size(&who, lists, notes);
            check_leafnode(&who, lists, options, notes);
        }
    }
}

/// Checks the denials of leafnode remotes, and the permissions in their credentials files. In
/// operator mode, only the leafnode has its user's JWT, so a check on the hub cannot see them.
fn check_remotes(options: &Options, notes: &mut Notes) {
    let mut denied = options.leafnode.remotes.iter().flat_map(|remote| &remote.deny_exports);
    if options.mqtt.port.is_set()
        && !options.mqtt.js_domain.is_empty()
        && denied.any(|entry| covers(entry, "$MQTT.qos2.in.>"))
    {
        let text = "a device with a will cannot connect unless the will can be stored in the hub's \
                    JetStream; let the remote export `$MQTT.qos2.>`";
        notes.may_break("leafnodes.remotes", text);
    }

    let files = options.leafnode.remotes.iter().map(|remote| &remote.credentials);
    for file in files.filter(|file| !file.is_empty()) {
        let read = || -> Result<Option<Configured>, String> {
            let content = files::read_text(file).map_err(|error| error.to_string())?;
            let (token, _) = credentials(&content).ok_or("no credentials found")?;
            let claims = decode_user(token).map_err(|error| error.to_string())?;
            Ok(permissions(&claims.user.permissions))
        };
        let who = format!("the user of {file}");
        check_credentials_file(file, notes);
        match read() {
            Ok(Some(lists)) => {
                check_size(&who, &lists, notes);
                check_leafnode(&who, &lists, options, notes);
            }
            Ok(None) => {}
            Err(error) => notes.not_checked(&who, error),
        }
    }
}

/// Reports a credentials file in which a Go server would not find the JWT.
fn check_credentials_file(file: &str, notes: &mut Notes) {
    // A file that cannot be read is reported with its user.
    let Ok(content) = files::read_bytes(file, files::MAX_BYTES) else { return };
    let text = files::decode(&content);
    let Some((token, _)) = credentials(&text) else { return };
    if !String::from_utf8_lossy(&content).lines().any(|line| line == token) {
        let text = format!("a Go server needs {file} in UTF-8, without blanks around its lines");
        notes.add(NoteKind::WayBack, "leafnodes.remotes", &text);
    }
}

/// Returns the preloaded JWTs and those in the resolver's directory, by account.
fn account_tokens(options: &Options, notes: &mut Notes) -> BTreeMap<String, String> {
    let mut tokens = options.resolver_preload.clone();
    match &options.account_resolver {
        Some(AccountResolver::Full(resolver) | AccountResolver::Cache(resolver)) => {
            let dir = Path::new(&resolver.directory);
            let files = RealDisk.list_if_exists(dir).unwrap_or_else(|error| {
                notes.not_checked(&resolver.directory, error);
                Vec::new()
            });
            for file in files {
                let Some(account) = file.name.strip_suffix(".jwt") else { continue };
                match files::read_bytes(dir.join(&file.name), files::MAX_BYTES) {
                    Ok(content) => {
                        let token = jwt(&files::decode(&content)).to_owned();
                        if String::from_utf8_lossy(&content).trim_end_matches(['\r', '\n']) != token
                        {
                            let text = format!("a Go server needs the JWT alone in {}", file.name);
                            notes.add(NoteKind::WayBack, "resolver", &text);
                        }
                        tokens.insert(account.to_owned(), token);
                    }
                    Err(error) => notes.not_checked(&file.name, error),
                }
            }
        }
        Some(AccountResolver::Url(_)) => {
            let text = "the accounts of a URL resolver are not checked";
            notes.add(NoteKind::MayBreak, "resolver", text);
        }
        Some(AccountResolver::Memory) | None => {}
    }
    tokens
}

fn check_claims(claims: &AccountClaims, options: &Options, notes: &mut Notes) -> Vec<Flow> {
    let name = &claims.base.subject;
    let account = &claims.account;
    let who = format!("account {name}");
    let _usable = mappings(claims, &options.cluster.name, |source, error| {
        let text = format!("the mapping for {source:?} of {who} is ignored: {error}");
        notes.add(NoteKind::Unwise, "", &text);
    });
    let scopes = account.signing_keys.values().flatten().map(|scope| &scope.template.permissions);
    for lists in scopes.chain([&account.default_permissions]).filter_map(permissions) {
        check_subscriptions(&who, &lists, notes);
        check_publishing(&who, &lists, notes);
        check_size(&who, &lists, notes);
        if options.leafnode.port.is_set() {
            check_leafnode(&who, &lists, options, notes);
        }
    }
    if account.has_external_authorization() {
        notes.may_break(&who, CALLOUT);
    }

    let defined = definition(claims, true);
    check_exports(&who, &defined, notes);
    let streams = defined.stream_imports.iter().map(|it| (&it.import.subject, &it.token));
    let services = defined.service_imports.iter().map(|it| (&it.import.subject, &it.token));
    for (subject, token) in streams.chain(services) {
        if decode_activation(token).is_ok_and(|activation| !covers(&activation.subject, subject)) {
            let text = "an import is left out, because its activation covers only a part of its \
                        subjects; issue an activation for all of them";
            notes.may_break(&format!("{subject} in {who}"), text);
        }
    }

    let streams =
        defined.stream_imports.iter().map(|it| check_stream_import(name, &it.import, notes));
    streams.chain(defined.service_imports.iter().map(|it| service_flow(name, &it.import))).collect()
}

fn check_subscriptions(who: &str, lists: &Configured, notes: &mut Notes) {
    let (compiled, _) = Permissions::compile(lists);
    for entry in lists.subscribe.iter().flat_map(|list| list.allow.iter().flatten()) {
        let (subject, queue) = entry.split_once(' ').unwrap_or((entry, ""));
        let Some(stem) = subject.strip_suffix('*') else { continue };
        let wider = format!("{stem}>");
        let queue = queue.trim().as_bytes();
        if (stem.is_empty() || stem.ends_with('.'))
            && !compiled.may_subscribe(wider.as_bytes(), queue)
            && !compiled.denies(wider.as_bytes(), queue)
        {
            let text = "a permission that ends in `*` does not allow a subscription that ends in `>`; \
                        allow `>` if clients subscribe that way";
            notes.may_break(&format!("{subject} of {who}"), text);
        }
    }
}

fn check_publishing(who: &str, lists: &Configured, notes: &mut Notes) {
    // The number of tokens between the name of a call and its filter.
    let calls = [(["DIRECT", "GET"], 1), (["CONSUMER", "CREATE"], 2)];
    let filter_of = |entry: &String| {
        let tokens = Vec::from_iter(entry.split('.'));
        calls.iter().find_map(|(call, names)| {
            let is_call = |part: &[&str]| {
                let covers_call = (0..2).all(|n| ["*", call[n]].contains(&part[n + 1]));
                part[1..] == *call || (part[0] == "API" && covers_call)
            };
            let filter = tokens.get(tokens.windows(3).position(is_call)? + 3 + names..)?;
            (!filter.is_empty()).then(|| filter.join("."))
        })
    };
    if let Some(publish) = &lists.publish {
        let mut allowed = publish.allow.iter().flatten().filter_map(filter_of);
        let mut denied = publish.deny.iter().filter_map(filter_of);
        if allowed.any(|filter| filter.ends_with('*')) || denied.any(|filter| filter != ">") {
            let text = "a filter with wildcards is refused in a get or a consumer's creation unless all \
                        of its subjects are permitted; use narrower filters, or permit all keys to \
                        users who list or watch a whole bucket";
            notes.may_break(who, text);
        }
    }
    if lists.responses.is_some() {
        let text = "with `allow_responses`, the response to a user's own request reaches only the \
                    requesting connection, and an MQTT device cannot send it; allow the user to \
                    publish to the reply subjects if others need such responses";
        notes.may_break(who, text);
    }
}

fn check_exports(who: &str, defined: &Definition, notes: &mut Notes) {
    if defined.exports_consumers_only() {
        let text = "an importer's push consumer must deliver to a subject that leads to the importer through \
                    an import, and the exporter's streams store no deliveries on such subjects; export a \
                    prefix for deliveries on which no stream listens, and let the exporter create the \
                    consumers whose deliveries other accounts need too";
        notes.may_break(who, text);
    }
}

fn check_size(who: &str, lists: &Configured, notes: &mut Notes) {
    if Permissions::of_claims(lists).excess().is_some() {
        let text = "a permission list exceeds a fixed limit, so logins by JWT or as a leafnode are \
                    refused; shorten the list with wildcards";
        notes.may_break(who, text);
    }
}

fn check_leafnode(who: &str, lists: &Configured, options: &Options, notes: &mut Notes) {
    let both = [&lists.publish, &lists.subscribe].into_iter().flatten();
    for allowed in both.filter_map(|list| list.allow.as_deref()) {
        check_raft_replies(who, allowed, notes);
        if allowed.iter().any(|entry| entry.contains(' ')) {
            let text = "a permission with a queue group keeps a leafnode out of the subject's other \
                        groups; list every group";
            notes.may_break(who, text);
        }
        if options.mqtt.port.is_set() && !allowed.iter().any(|entry| covers(entry, "$MQTT.>")) {
            let text = "a leafnode's allow lists also apply to `$MQTT.` subjects, unless it may read the \
                        session stream; allow `$MQTT.>` if MQTT state crosses the link";
            notes.may_break(who, text);
        }
    }

    let is_part_of_jetstream = |entry: &String| {
        ["$JS.API.>", "$KV.>", "$OBJ.>"].iter().any(|whole| entry != whole && covers(whole, entry))
    };
    if lists.publish.iter().flat_map(|list| &list.deny).any(is_part_of_jetstream) {
        let text = "a leafnode that is denied a part of JetStream is denied that part through the hub's \
                    domain too; remove the denial if the leafnode needs the part";
        notes.may_break(who, text);
    }
}

fn check_raft_replies(who: &str, allowed: &[String], notes: &mut Notes) {
    let allows = |subjects| allowed.iter().any(|entry| covers(entry, subjects));
    if allows("$NRG.R.*") && !allows("$NRG.R.*.*") {
        notes.may_break(
            who,
            "the meta group's reply subjects have one more token; allow `$NRG.R.>`",
        );
    }
}

fn check_stream_import(importer: &str, import: &StreamImport, notes: &mut Notes) -> Flow {
    let received = match (import.to.as_str(), import.prefix.trim_end_matches('.')) {
        ("", "") => import.subject.clone(),
        ("", prefix) => format!("{prefix}.{}", import.subject),
        (to, _) => as_filter(to),
    };
    if covers(&received, "$JS.*.>") {
        let text = "a stream import of `>` or `$JS.>` carries no request or acknowledgement to the \
                    importer's JetStream or leafnodes; import those subjects by name if you need them";
        notes.may_break(&format!("account {importer}"), text);
    }
    Flow {
        from: import.account.clone(),
        sent: import.subject.clone(),
        to: importer.to_owned(),
        received,
    }
}

fn service_flow(importer: &str, import: &ServiceImport) -> Flow {
    let sent = as_filter(if import.to.is_empty() { &import.subject } else { &import.to });
    Flow {
        from: importer.to_owned(),
        sent,
        to: import.account.clone(),
        received: import.subject.clone(),
    }
}

/// Replaces the references to wildcards in a renamed subject, such as `$1`, with `*`.
fn as_filter(renamed: &str) -> String {
    let is_reference = |token: &str| {
        token.starts_with("{{") || token.strip_prefix('$').is_some_and(|n| n.parse::<u32>().is_ok())
    };
    let tokens = renamed.split('.').map(|token| if is_reference(token) { "*" } else { token });
    tokens.collect::<Vec<_>>().join(".")
}

/// Returns whether `filter` matches every subject that `subjects` matches.
pub(super) fn covers(filter: &str, subjects: &str) -> bool {
    is_subset_match(subjects.as_bytes(), filter.as_bytes())
}

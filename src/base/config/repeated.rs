//! Refuses a repeated key whose later value discards a protection of the earlier value: a login, an
//! account, a permission, TLS, or the store's encryption or directory.
//!
//! The later value replaces the earlier one as a whole, although people expect blocks to merge. Any
//! other override is valid, and so is another password, certificate or directory.

use super::Options;
use super::lang::{Kind, Table, Value};
use super::literal::existing_default_store;
use super::load::Loader;
use super::report::Diagnostic;
use super::text::quote;
use std::collections::{BTreeMap, HashMap};

/// The kinds of blocks that can contain a protection.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Block {
    Top,
    /// A listener, or a remote server.
    Link,
    Authorization,
    User,
    Accounts,
    Account,
    Permissions,
    Subjects,
    Tls,
    JetStream,
    Preload,
}

/// What a key contributes to the protections of its block.
#[derive(Clone, Copy)]
enum Role {
    /// The protections within the value, which is a block or a list of blocks.
    Contains(Block),
    /// The value's presence, and the protections within it.
    Is(Block),
    /// The value's presence, unless it is empty.
    Setting,
    /// Each text of the value.
    Names,
    /// Each user of a list.
    Users,
    /// A list of subjects, or `allow` and `deny`.
    Subjects,
}

/// Which of two entries a value belongs to.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Side {
    Earlier,
    Later,
}

const STORE_DIR: &str = "store_dir";

/// Returns the main name of a key, which is given in lower case, and its role.
fn role(block: Block, key: &str) -> Option<(&'static str, Role)> {
    use Block as B;
    use Role::{Contains, Is, Names, Setting, Subjects, Users};
    Some(match (block, key) {
        (B::Top | B::Link, "authorization" | "authentication") => {
            ("authorization", Contains(B::Authorization))
        }
        (B::Top | B::Link, "tls") => ("tls", Is(B::Tls)),
        (B::Top, "resolver_tls") => ("resolver_tls", Is(B::Tls)),
        (B::Top, "accounts") => ("accounts", Contains(B::Accounts)),
        (B::Top, "resolver_preload") => ("resolver_preload", Contains(B::Preload)),
        (B::Top, "jetstream") => ("jetstream", Contains(B::JetStream)),
        (
            B::Top,
            "cluster" | "gateway" | "leaf" | "leafnodes" | "ws" | "websocket" | "mqtt"
            | "http_gateway",
        ) => ("", Contains(B::Link)),
        (B::Top | B::JetStream, "store_dir" | "storedir") | (B::JetStream, "store") => {
            (STORE_DIR, Setting)
        }
        (B::JetStream, "key" | "ek" | "encryption_key" | "tpm") => ("encryption", Setting),

        (B::Link, "remotes") => ("remotes", Contains(B::Link)),
        (B::Link, "gateways") => ("gateways", Contains(B::Link)),
        (B::Link, "creds" | "credentials" | "nkey" | "seed") => ("credentials", Setting),
        (B::Link, "deny_import" | "deny_imports") => ("deny_imports", Names),
        (B::Link, "deny_export" | "deny_exports") => ("deny_exports", Names),

        (B::Authorization | B::User, "user" | "username") => ("user", Names),
        (B::Authorization | B::User, "nkey") => ("nkey", Names),
        (B::Authorization | B::User, "pass" | "password") => ("password", Setting),
        (B::Authorization, "token") => ("token", Setting),
        (B::Authorization, "auth_callout" | "auth_hook") => ("auth_callout", Setting),
        (B::Authorization, "oidc") => ("oidc", Setting),
        (B::Authorization | B::User, "account") => ("account", Setting),
        (B::Authorization | B::Account, "users") => ("users", Users),
        (B::User, "allowed_connection_types" | "connection_types" | "clients") => {
            ("allowed_connection_types", Setting)
        }
        (B::User, "permission" | "permissions" | "authorization")
        | (B::Link, "permissions")
        | (B::Authorization, "default_permission" | "default_permissions" | "permissions")
        | (B::Account, "default_permissions") => ("permissions", Contains(B::Permissions)),

        (B::Permissions, "pub" | "publish" | "import") => ("publish", Subjects),
        (B::Permissions, "sub" | "subscribe" | "export") => ("subscribe", Subjects),
        (B::Permissions, "allow_responses" | "publish_allow_responses") => {
            ("allow_responses", Setting)
        }
        (B::Subjects, "allow") => ("allow", Names),
        (B::Subjects, "deny") => ("deny", Names),

        (B::Tls, "cert_file" | "certs" | "certificates") => ("certificate", Setting),
        (B::Tls, "ca_file") => ("ca_file", Setting),
        (B::Tls, "verify") => ("verify", Setting),
        (B::Tls, "verify_and_map") => ("verify_and_map", Setting),
        (B::Tls, "verify_cert_and_check_known_urls") => {
            ("verify_cert_and_check_known_urls", Setting)
        }
        (B::Tls, "pinned_certs") => ("pinned_certs", Setting),
        (B::Tls, "ocsp_peer") => ("ocsp_peer", Setting),

        (B::Accounts, _) => ("", Is(B::Account)),
        (B::Preload, _) => ("", Setting),
        _ => return None,
    })
}

/// Returns whether a key replaces its other spellings, such as `pub` and `Publish`. The spellings
/// of any other key add up, or exclude each other.
fn replaces_other_spellings(block: Block, name: &str) -> bool {
    !matches!(block, Block::Tls | Block::JetStream)
        && !matches!(name, "" | "accounts" | "jetstream" | "credentials" | STORE_DIR)
}

/// Protections by name, each with the protections within it.
#[derive(Clone, Default)]
struct Protections(BTreeMap<String, Protections>);

impl Protections {
    fn of(role: Role, value: &Value, side: Side) -> Option<Protections> {
        let mut found = Protections::default();
        found.add(role, value, side).then_some(found)
    }

    /// Adds the protections within a value. Returns whether the value protects anything.
    fn add(&mut self, role: Role, value: &Value, side: Side) -> bool {
        let items = value.as_array().unwrap_or(std::slice::from_ref(value));
        match role {
            Role::Setting => {
                // A later `false` is a decision, and not an omission.
                return (side == Side::Later || !matches!(value.kind, Kind::Bool(false)))
                    && !items.is_empty()
                    && value.as_text().is_none_or(|text| !text.is_empty());
            }
            Role::Names => {
                let names = items.iter().filter_map(Value::as_free_text);
                for name in names.filter(|name| !name.is_empty()) {
                    self.0.entry(quote(&name)).or_default();
                }
            }
            Role::Users => {
                for user in items {
                    let Some(own) = Protections::of(Role::Contains(Block::User), user, side) else {
                        continue;
                    };
                    let names = ["user", "nkey"].into_iter().filter_map(|key| own.0.get(key));
                    if let Some(name) = names.flat_map(|it| it.0.keys()).next().cloned() {
                        self.0.insert(name, own);
                    }
                }
            }
            Role::Subjects if value.as_table().is_some() => {
                self.add(Role::Contains(Block::Subjects), value, side);
            }
            Role::Subjects => self.add_entry("allow", Role::Names, value, side),
            // A list of accounts has only their names.
            Role::Contains(Block::Accounts) if value.as_array().is_some() => {
                self.add(Role::Names, value, side);
            }
            Role::Contains(block) | Role::Is(block) => {
                for (key, value) in items.iter().filter_map(Value::as_table).flat_map(Table::iter) {
                    match role_of_entry(block, key, value) {
                        Some(("", role)) => self.add_entry(&quote(key), role, value, side),
                        Some((name, role)) => self.add_entry(name, role, value, side),
                        None => {}
                    }
                    if side == Side::Later {
                        self.add_implied(block, &key.to_lowercase(), value);
                    }
                }
            }
        }
        matches!(role, Role::Is(_)) || !self.0.is_empty()
    }

    /// Adds the protections that an entry keeps under another name.
    fn add_implied(&mut self, block: Block, key: &str, value: &Value) {
        match (block, key) {
            (Block::Tls, "verify_and_map" | "verify_cert_and_check_known_urls")
                if matches!(value.kind, Kind::Bool(true)) =>
            {
                self.0.entry("verify".to_owned()).or_default();
            }
            // A single user may move into a list.
            (Block::Authorization, "users") => {
                let users = self.0.get("users").cloned().unwrap_or_default();
                for (name, within) in users.0.into_values().flat_map(|user| user.0) {
                    if matches!(name.as_str(), "user" | "password") {
                        self.0.entry(name).or_default().0.extend(within.0);
                    }
                }
            }
            _ => {}
        }
    }

    fn add_entry(&mut self, name: &str, role: Role, value: &Value, side: Side) {
        let was_present = self.0.contains_key(name);
        if !self.0.entry(name.to_owned()).or_default().add(role, value, side) && !was_present {
            self.0.remove(name);
        }
    }

    /// Returns the path to the first protection that `later` lacks.
    fn first_lost(&self, later: Option<&Protections>) -> Option<String> {
        self.0.iter().find_map(|(name, within)| {
            let kept = later.and_then(|later| later.0.get(name));
            match within.first_lost(kept) {
                Some(path) if kept.is_some() || !name.starts_with('"') => {
                    Some(format!("{name} {path}"))
                }
                _ => kept.is_none().then(|| name.clone()),
            }
        })
    }
}

fn role_of_entry(block: Block, key: &str, value: &Value) -> Option<(&'static str, Role)> {
    // Variables may be defined between the accounts.
    if block == Block::Accounts && value.used_as_variable {
        return None;
    }
    role(block, &key.to_lowercase())
}

impl Loader<'_> {
    /// Checks the repeated keys of a configuration from which `options` were read.
    pub(super) fn check_repeated_keys(&mut self, table: &Table, options: &Options) {
        self.check_block(Block::Top, table, options);
    }

    fn check_block(&mut self, block: Block, table: &Table, options: &Options) {
        // The entry that counts for each key that has several spellings.
        let mut last = HashMap::new();
        for (key, value) in table.iter() {
            let Some((name, role)) = role_of_entry(block, key, value) else { continue };
            if replaces_other_spellings(block, name) {
                last.insert(name, key);
            }

            let inner = match role {
                Role::Contains(inner) | Role::Is(inner) => inner,
                Role::Users => Block::User,
                Role::Subjects => Block::Subjects,
                Role::Setting | Role::Names => continue,
            };
            let items = value.as_array().unwrap_or(std::slice::from_ref(value));
            for fields in items.iter().filter_map(Value::as_table) {
                self.check_block(inner, fields, options);
            }
        }

        let mut kept = HashMap::new();
        for (key, earlier) in table.replaced().chain(table.iter()) {
            let Some((name, role)) = role_of_entry(block, key, earlier) else { continue };
            let later_key = last.get(name).copied().unwrap_or(key);
            let Some(later) = table.get(later_key) else { continue };
            if std::ptr::eq(earlier, later) {
                continue;
            }
            let Some(mut had) = Protections::of(role, earlier, Side::Earlier) else { continue };

            let kept_elsewhere = match (block, name) {
                (_, "jetstream") if !options.jetstream.enabled => continue,
                (_, "jetstream" | STORE_DIR) if !options.store_dir.is_empty() => Some(STORE_DIR),
                // The users of two spellings of this block add up.
                (Block::Top, "authorization") if key != later_key => Some("users"),
                _ => None,
            };
            if let Some(name) = kept_elsewhere {
                had.0.remove(name);
                if had.0.is_empty() {
                    continue;
                }
            }

            let has =
                kept.entry(later_key).or_insert_with(|| Protections::of(role, later, Side::Later));
            let lost = had.first_lost(has.as_ref());
            if lost.is_some() || has.is_none() {
                self.refuse(refusal(later_key, earlier, later, lost));
                if (name == STORE_DIR || had.0.contains_key(STORE_DIR))
                    && let Some(warning) = existing_default_store(self.environment)
                {
                    self.error(later, warning);
                }
            }
        }
    }
}

fn refusal(key: &str, earlier: &Value, later: &Value, lost: Option<String>) -> Diagnostic {
    let place = earlier.position.as_ref().map(|it| format!(" at {it}")).unwrap_or_default();
    let lost = lost.unwrap_or_else(|| "value".to_owned());
    let text = format!("{} replaces the entry{place}, and discards its {lost}", quote(key));
    let hint = "Entries with the same key are not merged: write one entry, and use \"include\" inside its block";
    Diagnostic::at(later, text).with_hint(Some(hint.to_owned()))
}

//! Parses `leafnodes {}`, except for its remotes.

use super::{LeafNodeOptions, LeafUser};
use crate::config::lang::Value;
use crate::config::load::{Loader, boolean, integer, port, string, table, table_or};
use crate::config::options::compression::CompressionMode;
use crate::config::options::tls::parse::TlsUse;
use crate::config::report::Diagnostic;
use crate::config::text::quote;
use crate::nkey::{self, KeyType};
use crate::process::version::version_at_least;
use std::collections::HashSet;

impl Loader<'_> {
    pub(in crate::config::options) fn leafnodes(
        &mut self,
        leafnode: &mut LeafNodeOptions,
        block: &Value,
    ) -> Result<(), Diagnostic> {
        let fields = table_or(block, "Expected map to define a leafnode")?;
        for (key, value) in fields.iter() {
            match key.to_lowercase().as_str() {
                "listen" => self.listen(value, &mut leafnode.host, &mut leafnode.port),
                "port" => leafnode.port = port(value)?,
                "host" | "net" => leafnode.host = string(value)?,
                "authorization" => {
                    self.leafnode_authorization(leafnode, value)?;
                    self.ok_at(value, leafnode.check_authorization());
                }
                "remotes" => {
                    let remotes = self.leafnode_remotes(value);
                    if let Some(remotes) = self.ok(remotes) {
                        leafnode.remotes = remotes;
                    }
                }
                "reconnect" | "reconnect_delay" | "reconnect_interval" => {
                    leafnode.reconnect_interval = self.duration("reconnect", value)?;
                }
                "dial_timeout" => leafnode.dial_timeout = self.duration("dial_timeout", value)?,
                "tls" => {
                    self.tls(value, TlsUse::Plain, &mut leafnode.tls, &mut leafnode.tls_timeout)
                }
                "leafnode_advertise" | "advertise" => leafnode.advertise = string(value)?,
                "no_advertise" => leafnode.no_advertise = boolean(value)?,
                "min_version" | "minimum_version" => {
                    let version = string(value)?;
                    if self.ok_at(value, check_min_version(&version)).is_some() {
                        leafnode.min_version = version;
                    }
                }
                "compression" => {
                    let compression = &mut leafnode.compression;
                    let result = self.compression(compression, CompressionMode::S2Auto, key, value);
                    self.ok(result);
                }
                "isolate_leafnode_interest" | "isolate" => {
                    leafnode.isolate_interest = boolean(value)?;
                }
                "ping_interval" => {
                    leafnode.ping_interval = self.duration("ping_interval", value)?
                }
                "ping_max" => leafnode.ping_max = integer(value)?,
                "write_deadline" => {
                    leafnode.write_deadline = self.duration("write_deadline", value)?;
                }
                "write_timeout" => leafnode.write_timeout = self.write_timeout(value)?,
                _ => self.unknown(key, value),
            }
        }
        Ok(())
    }

    fn leafnode_authorization(
        &mut self,
        leafnode: &mut LeafNodeOptions,
        block: &Value,
    ) -> Result<(), Diagnostic> {
        self.check_login(table(block)?);
        for (key, value) in table(block)?.iter() {
            match key.to_lowercase().as_str() {
                "user" | "username" => leafnode.username = self.free_text(value)?,
                "pass" | "password" => leafnode.password = self.secret(value)?,
                "nkey" => {
                    leafnode.nkey = string(value)?;
                    if !nkey::is_public(KeyType::User, &leafnode.nkey) {
                        self.error(value, "Not a valid public nkey for leafnode authorization");
                    }
                }
                "timeout" => {
                    let timeout = self.auth_timeout("leafnode authorization", key, value);
                    leafnode.auth_timeout = timeout?;
                }
                "users" => {
                    let users = self.leafnode_users(value);
                    leafnode.users = self.ok(users).unwrap_or_default();
                }
                "account" => leafnode.account = self.free_text(value)?,
                "proxy_required" => leafnode.proxy_required = boolean(value)?,
                _ => self.unknown(key, value),
            }
        }
        Ok(())
    }

    fn leafnode_users(&mut self, value: &Value) -> Result<Vec<LeafUser>, Diagnostic> {
        let Some(items) = value.as_array() else {
            return Err(Diagnostic::got_value(value, "Expected users field to be an array"));
        };

        let mut users = Vec::with_capacity(items.len());
        for item in items {
            let Some(fields) = item.as_table() else {
                self.error(item, format!("Expected user entry to be a map/struct, got {item}"));
                continue;
            };

            self.check_login(fields);
            let mut user = LeafUser::default();
            for (key, value) in fields.iter() {
                match key.to_lowercase().as_str() {
                    "user" | "username" => user.username = self.free_text(value)?,
                    "pass" | "password" => user.password = self.secret(value)?,
                    "account" => user.account = Some(self.free_text(value)?),
                    "proxy_required" => user.proxy_required = boolean(value)?,
                    _ => self.unknown(key, value),
                }
            }
            users.push(user);
        }
        Ok(users)
    }
}

impl LeafNodeOptions {
    /// Checks that single credentials and users do not mix, and that users are unique.
    ///
    /// # Errors
    /// The reason.
    pub(in crate::config) fn check_authorization(&self) -> Result<(), String> {
        if self.users.is_empty() {
            return Ok(());
        }
        if !self.username.is_empty() {
            return Err("can not have a single user/pass and a users array".to_owned());
        }
        if !self.nkey.is_empty() {
            return Err("can not have a single nkey and a users array".to_owned());
        }
        let mut names = HashSet::new();
        match self.users.iter().find(|user| !names.insert(user.username.as_str())) {
            Some(user) => {
                let name = quote(&user.username);
                Err(format!("duplicate user {name} detected in leafnode authorization"))
            }
            None => Ok(()),
        }
    }
}

/// Checks `min_version`. Leafnodes before 2.8.0 do not report their version, so a lower minimum
/// would refuse all of them.
pub(crate) fn check_min_version(version: &str) -> Result<(), String> {
    if !version_at_least(version, 0, 0, 0) {
        return Err("invalid leafnode's minimum version: invalid semver".to_owned());
    }
    if !version_at_least(version, 2, 8, 0) {
        return Err("the minimum version should be at least 2.8.0".to_owned());
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn min_version_must_be_a_semantic_version_of_at_least_2_8_0() {
        for version in ["2.8.0", "2.10.3-beta.1", "3.0.0+build.01", "2.8.1-0a"] {
            assert_eq!(check_min_version(version), Ok(()), "{version}");
        }
        for version in ["", "2.8", "2.8.0.1", "v2.8.0", "02.8.0", "2.8.0-", "2.8.0-01", "2.8.x"] {
            assert_eq!(
                check_min_version(version),
                Err("invalid leafnode's minimum version: invalid semver".to_owned()),
                "{version}"
            );
        }
        assert_eq!(
            check_min_version("2.7.9"),
            Err("the minimum version should be at least 2.8.0".to_owned())
        );
    }
}

//! Finds the changed options, and checks that a running server can apply them.
//!
//! The comparison is a pure function that takes the old and the new options, and returns the
//! changes or the Go server's error text. Options are compared in the Go server's order, because
//! only the first unsupported change is reported.
//!
//! Differences from the Go server: a missing `proxies {}` block counts as an empty list (the
//! Go server crashes when the block is added or removed). For a block that cannot be changed, the
//! error names the field; the Go server prints both blocks, including memory addresses.

use super::change::Change;
use nats_base::advertise::parse_host_port;
use nats_base::config::options::Options;
use nats_base::config::options::account::DEFAULT_SYSTEM_ACCOUNT;
use nats_base::config::options::jetstream::{DEFAULT_CATCHUP_RATE, JetStreamLimits};
use nats_base::config::options::limits::StorageLimit;
use nats_base::config::options::tls::TlsOptions;
use nats_base::config::text::duration;
use nats_base::config::url::Url;
use std::collections::BTreeMap;
use std::fmt::Display;
use std::time::Duration;

/// Facts about the running server that its options do not show.
#[derive(Clone, Copy, Debug)]
pub struct RunningServer {
    /// The port that clients connect to.
    pub port: u16,
    /// JetStream is enabled.
    pub jetstream: bool,
}

/// Formats the error for an unsupported change.
fn refused(field: &str, old: impl Display, new: impl Display) -> String {
    format!("config reload not supported for {field}: old={old}, new={new}")
}

/// Returns an error if the option has changed.
fn fixed<T: PartialEq + Display>(field: &str, old: &T, new: &T) -> Result<(), String> {
    if old == new { Ok(()) } else { Err(refused(field, old, new)) }
}

fn fixed_duration(field: &str, old: Duration, new: Duration) -> Result<(), String> {
    if old == new { Ok(()) } else { Err(refused(field, duration(old), duration(new))) }
}

/// Formats a map as the Go server does.
fn map_text(map: &BTreeMap<String, impl Display>) -> String {
    let entries: Vec<String> = map.iter().map(|(key, value)| format!("{key}:{value}")).collect();
    format!("map[{}]", entries.join(" "))
}

/// The changes found so far.
struct Changes(Vec<Change>);

impl Changes {
    fn push(&mut self, change: Change) {
        self.0.push(change);
    }

    fn push_if(&mut self, differs: bool, change: Change) {
        if differs {
            self.0.push(change);
        }
    }
}

/// Rejects a change to any of the listed fields of a block. The error names the field.
macro_rules! fixed_fields {
    ($block:literal, $old:expr, $new:expr, $($name:literal $field:ident,)*) => {
        $(if $old.$field != $new.$field {
            return Err(refused($block, format_args!("{{{}}}", $name), format_args!("{{{} changed}}", $name)));
        })*
    };
}

/// Returns the system account's name as the Go server sees it: an account named `$SYS` counts as
/// the system account.
fn system_account(o: &Options) -> &str {
    if o.system_account.is_empty() && o.accounts.iter().any(|a| a.name == DEFAULT_SYSTEM_ACCOUNT) {
        DEFAULT_SYSTEM_ACCOUNT
    } else {
        &o.system_account
    }
}

fn sorted<T: Clone, K: Ord>(list: &[T], key: impl Fn(&T) -> K) -> Vec<T> {
    let mut list = list.to_vec();
    list.sort_by_key(key);
    list
}

/// The parts of a TLS block that make up the handshake's configuration.
fn handshake(tls: &TlsOptions) -> TlsOptions {
    TlsOptions {
        timeout: Duration::ZERO,
        handshake_first: false,
        handshake_first_fallback: Duration::ZERO,
        pinned_certs: Default::default(),
        connection_rate_limit: 0,
        verify_and_map: false,
        ..tls.clone()
    }
}

/// Lists the changes in the Go server's order. Both options must have their defaults applied, and
/// `new` must be validated.
///
/// # Errors
/// Returns a message for the operator that names the first unsupported change.
pub fn compare(
    old: &Options,
    new: &Options,
    running: RunningServer,
) -> Result<Vec<Change>, String> {
    let mut changes = Changes(Vec::new());
    compare_listening(old, new, running, &mut changes)?;
    compare_authentication(old, new, &mut changes)?;
    compare_limits(old, new, &mut changes)?;
    compare_links(old, new, &mut changes)?;
    compare_jetstream(old, new, running, &mut changes)?;
    compare_process(old, new, &mut changes)?;
    compare_tls(old, new, &mut changes)?;
    compare_rest(old, new, &mut changes)?;
    compare_extensions(old, new, &mut changes)?;
    Ok(changes.0)
}

/// Options that the Go server does not have.
fn compare_extensions(old: &Options, new: &Options, changes: &mut Changes) -> Result<(), String> {
    let (was, is) = (&old.http_gateway, &new.http_gateway);
    fixed_fields!("HTTPGateway", was, is, "Host" host, "Port" port,);
    // This setting cannot change, because connections that are being accepted have already decided
    // whether to wait for a handshake.
    fixed("HTTPGatewayTLS", &was.tls.is_some(), &is.tls.is_some())?;
    fixed("UnixSocket", &old.unix_socket, &new.unix_socket)?;
    fixed_fields!("Websocket", old.websocket, new.websocket, "AuthorizationHeader" authorization_header,);
    fixed_fields!("Websocket", old.websocket, new.websocket, "Console" console, "Local" is_local,);
    changes.push_if(old.read_permissions != new.read_permissions, Change::ReadPermissions);
    changes.push_if(old.rate_limit != new.rate_limit, Change::RateLimit);
    changes.push_if(old.oidc != new.oidc, Change::Oidc);
    changes.push_if(was != is, Change::HttpGateway);
    changes.push_if(old.audit_log != new.audit_log, Change::AuditLog);
    changes.push_if(old.jetstream.policies != new.jetstream.policies, Change::Policies);
    changes.push_if(old.jetstream.declared != new.jetstream.declared, Change::Declared);
    Ok(())
}

fn compare_listening(
    old: &Options,
    new: &Options,
    running: RunningServer,
    changes: &mut Changes,
) -> Result<(), String> {
    fixed("ServerName", &old.server_name, &new.server_name)?;
    fixed("Host", &old.host, &new.host)?;
    // A port chosen by the operating system is kept.
    if !new.port.is_random() && !new.no_client_port {
        fixed("Port", &i64::from(running.port), &new.port.configured())?;
    }

    if old.client_advertise != new.client_advertise {
        let text = &new.client_advertise;
        if !text.is_empty() {
            parse_host_port(text, 0)
                .map_err(|e| format!("invalid ClientAdvertise value of {text}, err={e}"))?;
        }
        changes.push(Change::ClientAdvertise);
    }

    changes.push_if(old.trace != new.trace, Change::Trace);
    changes.push_if(old.debug != new.debug, Change::Debug);
    changes.push_if(old.trace_verbose != new.trace_verbose, Change::TraceVerbose);
    changes.push_if(old.trace_headers != new.trace_headers, Change::TraceHeaders);
    fixed("NoSublistCache", &old.no_sublist_cache, &new.no_sublist_cache)?;
    fixed("NoHeaderSupport", &old.no_header_support, &new.no_header_support)?;
    changes.push_if(old.logtime != new.logtime, Change::Logtime);
    changes.push_if(old.logtime_utc != new.logtime_utc, Change::LogtimeUtc);
    changes.push_if(old.log_format != new.log_format, Change::LogFormat);

    changes.push_if(old.max_connections != new.max_connections, Change::MaxConnections);
    fixed("MaxSubs", &old.max_subscriptions, &new.max_subscriptions)?;
    fixed("MaxSubTokens", &old.max_sub_tokens, &new.max_sub_tokens)
}

fn compare_authentication(
    old: &Options,
    new: &Options,
    changes: &mut Changes,
) -> Result<(), String> {
    let by_nkey = |o: &Options| sorted(&o.nkeys, |user| user.nkey.clone());
    changes.push_if(by_nkey(old) != by_nkey(new), Change::Nkeys);
    // Users and accounts are not compared: every reload rechecks all connections.
    changes.push(Change::Users);
    changes.push(Change::Accounts);

    if old.no_auth_user != new.no_auth_user {
        let removed = new.no_auth_user.is_empty()
            && !new.users.iter().any(|user| user.username == old.no_auth_user);
        if !removed {
            return Err(refused("NoAuthUser", &old.no_auth_user, &new.no_auth_user));
        }
    }
    changes.push_if(old.default_sentinel != new.default_sentinel, Change::DefaultSentinel);

    let (was, is) = (system_account(old), new.system_account.as_str());
    if was != is && !(was == DEFAULT_SYSTEM_ACCOUNT && is.is_empty()) {
        return Err(refused("SystemAccount", was, is));
    }
    fixed("NoSystemAccount", &old.no_system_account, &new.no_system_account)?;

    changes.push_if(old.username != new.username, Change::Username);
    changes.push_if(old.password != new.password, Change::Password);
    fixed("ProxyRequired", &old.proxy_required, &new.proxy_required)?;
    fixed("ProxyProtocol", &old.proxy_protocol, &new.proxy_protocol)?;
    changes.push_if(old.authorization != new.authorization, Change::Token);
    if old.auth_callout != new.auth_callout {
        let shown = |o: &Options| if o.auth_callout.is_some() { "{configured}" } else { "<nil>" };
        return Err(refused("AuthCallout", shown(old), shown(new)));
    }
    Ok(())
}

fn compare_limits(old: &Options, new: &Options, changes: &mut Changes) -> Result<(), String> {
    changes.push_if(old.ping_interval != new.ping_interval, Change::PingInterval);
    changes.push_if(old.ping_max != new.ping_max, Change::PingMax);
    fixed("HTTPHost", &old.http_host, &new.http_host)?;
    fixed("HTTPPort", &old.http_port, &new.http_port)?;
    fixed("HTTPBasePath", &old.http_base_path, &new.http_base_path)?;
    fixed("HTTPSPort", &old.https_port, &new.https_port)?;
    changes.push_if(old.auth_timeout != new.auth_timeout, Change::AuthTimeout);
    changes.push_if(old.max_control_line != new.max_control_line, Change::MaxControlLine);
    changes.push_if(old.max_payload != new.max_payload, Change::MaxPayload);
    fixed("MaxPending", &old.max_pending, &new.max_pending)?;
    if old.no_fast_producer_stall != new.no_fast_producer_stall {
        changes.push(Change::NoFastProducerStall);
    }
    Ok(())
}

fn compare_links(old: &Options, new: &Options, changes: &mut Changes) -> Result<(), String> {
    let (was, is) = (&old.cluster, &new.cluster);
    if was != is {
        fixed("cluster host", &was.host, &is.host)?;
        if !is.port.is_random() {
            fixed("cluster port", &was.port, &is.port)?;
        }
        if !is.advertise.is_empty() {
            let text = &is.advertise;
            parse_host_port(text, 0)
                .map_err(|e| format!("invalid Cluster.Advertise value of {text}, err={e}"))?;
        }
        let exists = |name: &&String| {
            !new.trusted_keys.is_empty()
                || ["$G", DEFAULT_SYSTEM_ACCOUNT].contains(&name.as_str())
                || was.pinned_accounts.contains(name)
                || new.accounts.iter().any(|account| account.name == **name)
        };
        if let Some(name) = is.pinned_accounts.iter().find(|name| !exists(name)) {
            return Err(format!(
                "unable to add account {name:?} to the list of dedicated routes: account missing"
            ));
        }
        changes.push(Change::Cluster);
    }

    let (was, is) = (&old.gateway, &new.gateway);
    fixed_fields!("Gateway", was, is,
        "Name" name, "Host" host, "Port" port, "Username" username, "Password" password,
        "AuthTimeout" auth_timeout, "TLSTimeout" tls_timeout, "Advertise" advertise,
        "ConnectRetries" connect_retries, "ConnectBackoff" connect_backoff,
        "RejectUnknown" reject_unknown, "WriteDeadline" write_deadline,
        "WriteTimeout" write_timeout, "PingInterval" ping_interval, "MaxPingsOut" ping_max,
    );

    let remotes = |o: &Options| {
        let address = |r: &nats_base::config::options::gateway::RemoteGatewayOptions| {
            (r.name.clone(), r.tls_timeout, r.urls.iter().map(Url::to_string).collect::<Vec<_>>())
        };
        sorted(&o.gateway.remotes.iter().map(address).collect::<Vec<_>>(), |r| r.0.clone())
    };
    let timeout = |o: &Options| o.gateway.tls.as_ref().map(|tls| tls.timeout);
    if timeout(old).zip(timeout(new)).is_some_and(|(was, is)| was != is) {
        return Err(refused("Gateway", "{TLSTimeout}", "{TLSTimeout changed}"));
    }
    if remotes(old) != remotes(new) {
        return Err(refused("Gateway", "{Gateways}", "{Gateways changed}"));
    }

    let (was, is) = (&old.leafnode, &new.leafnode);
    let leafnode = |field: &str, old: &dyn Display, new: &dyn Display| {
        format!("config reload not supported for LeafNode: field \"{field}\": old={old}, new={new}")
    };
    if was.host != is.host {
        return Err(leafnode("Host", &was.host, &is.host));
    }
    if was.port != is.port && !is.port.is_random() {
        return Err(leafnode("Port", &was.port, &is.port));
    }
    if was.ping_interval != is.ping_interval {
        let (was, is) = (duration(was.ping_interval), duration(is.ping_interval));
        return Err(leafnode("PingInterval", &was, &is));
    }
    if was.ping_max != is.ping_max {
        return Err(leafnode("MaxPingsOut", &was.ping_max, &is.ping_max));
    }

    // Remotes can be added and removed. The settings for accepted leafnodes are negotiated at
    // connect time and cannot change.
    for (field, changed) in [
        ("Username", was.username != is.username),
        ("Password", was.password != is.password),
        ("Nkey", was.nkey != is.nkey),
        ("Account", was.account != is.account),
        ("Users", was.users != is.users),
        ("Advertise", was.advertise != is.advertise),
        ("NoAdvertise", was.no_advertise != is.no_advertise),
    ] {
        if changed {
            return Err(leafnode(field, &"{…}", &"{… changed}"));
        }
    }
    Ok(())
}

fn compare_jetstream(
    old: &Options,
    new: &Options,
    running: RunningServer,
    changes: &mut Changes,
) -> Result<(), String> {
    let (was, is) = (&old.jetstream, &new.jetstream);
    if was.enabled != is.enabled || (is.enabled && !running.jetstream) {
        changes.push(Change::JetStream(is.enabled));
    }
    fixed("NoJetStreamStrict", &was.no_strict, &is.no_strict)?;

    let mut limits_unset = false;
    for (change, was, is) in [
        (Change::JetStreamMaxMemory, was.max_memory, is.max_memory),
        (Change::JetStreamMaxStore, was.max_store, is.max_store),
    ] {
        match (was, is) {
            _ if was.number() == is.number() || !running.jetstream => {}
            (StorageLimit::Unset | StorageLimit::Dynamic, _) => {
                let text = "config reload not supported for jetstream dynamic max memory and store";
                return Err(text.to_owned());
            }
            (_, StorageLimit::Unset | StorageLimit::Dynamic) => limits_unset = true,
            (StorageLimit::Bytes(was), StorageLimit::Bytes(is)) if is > was => changes.push(change),
            _ => {
                let text =
                    "config reload not supported for decreasing jetstream max memory and store";
                return Err(text.to_owned());
            }
        }
    }

    fixed("JetStreamDomain", &was.domain, &is.domain)?;
    fixed("JetStreamExtHint", &was.extension_hint, &is.extension_hint)?;
    let key = |field: &str, differs: bool| {
        // Never print a key.
        if differs { Err(refused(field, "[REDACTED]", "[REDACTED]")) } else { Ok(()) }
    };
    key("JetStreamKey", was.key != is.key)?;
    key("JetStreamOldKey", was.previous_key != is.previous_key)?;
    if was.cipher != is.cipher {
        let (old, new) = (was.cipher.name(), is.cipher.name());
        return Err(refused("JetStreamCipher", old, new));
    }
    fixed("JetStreamUniqueTag", &was.unique_tag, &is.unique_tag)?;

    if (was.meta_compact, was.meta_compact_size) != (is.meta_compact, is.meta_compact_size) {
        changes.push(Change::JetStreamMetaCompaction);
    }
    let consumers = is.limits.default_max_consumers;
    if was.limits.default_max_consumers != consumers {
        changes.push(Change::JetStreamDefaultMaxConsumers);
    }
    if (JetStreamLimits { default_max_consumers: consumers, ..was.limits.clone() }) != is.limits {
        let text = |o: &Options| {
            let l = &o.jetstream.limits;
            format!(
                "{{{} {} {} {} {} {} {} {}}}",
                l.max_request_batch,
                l.max_ack_pending,
                l.max_ha_assets,
                duration(l.duplicate_window),
                l.max_batch_inflight_per_stream,
                l.max_batch_inflight_total,
                l.max_batch_messages,
                duration(l.max_batch_timeout),
            )
        };
        return Err(refused("JetStreamLimits", text(old), text(new)));
    }

    key("JetStreamTpm", was.tpm != is.tpm)?;
    fixed("JetStreamMaxCatchup", &was.max_catchup, &is.max_catchup)?;
    fixed("JetStreamRequestQueueLimit", &was.request_queue_limit, &is.request_queue_limit)?;
    fixed("JetStreamInfoQueueLimit", &was.info_queue_limit, &is.info_queue_limit)?;
    if is.enabled {
        fixed("JetStreamConcurrentIOs", &was.max_concurrent_io, &is.max_concurrent_io)?;
        fixed("JetStreamReadConsistency", &was.read_consistency, &is.read_consistency)?;
        fixed("JetStreamAllowSyncOverride", &was.allow_sync_override, &is.allow_sync_override)?;
        let [old_rate, new_rate] =
            [was, is].map(|it| it.max_catchup_rate.unwrap_or(DEFAULT_CATCHUP_RATE));
        fixed("JetStreamMaxCatchupRate", &old_rate, &new_rate)?;
        let [old_memory, new_memory] = [was, is].map(|it| it.max_working_memory.unwrap_or(0));
        fixed("JetStreamMaxWorkingMemory", &old_memory, &new_memory)?;
        let [old_cache, new_cache] = [was, is].map(|it| it.max_cache_memory.unwrap_or(0));
        fixed("JetStreamMaxCacheMemory", &old_cache, &new_cache)?;
        if was.remote_storage != is.remote_storage {
            return Err("config reload not supported for jetstream remote_storage".to_owned());
        }
        fixed("JetStreamShards", &was.shards.unwrap_or(0), &is.shards.unwrap_or(0))?;
    }
    fixed("StreamMaxBufferedMsgs", &was.max_buffered_messages, &is.max_buffered_messages)?;
    fixed("StreamMaxBufferedSize", &was.max_buffered_size, &is.max_buffered_size)?;

    if running.jetstream && old.store_dir != new.store_dir {
        if !new.store_dir.is_empty() {
            return Err("config reload not supported for jetstream storage directory".to_owned());
        }
        if is.enabled && !limits_unset {
            return Err("config reload not supported for jetstream storage dir".to_owned());
        }
    }
    if is.enabled && limits_unset {
        let text = "config reload not supported for jetstream max memory and max store";
        return Err(text.to_owned());
    }

    fixed_duration("SyncInterval", was.sync_interval.duration(), is.sync_interval.duration())?;
    fixed("SyncAlways", &was.sync_interval.is_always(), &is.sync_interval.is_always())?;
    if old.default_js_domain != new.default_js_domain {
        let (was, is) = (map_text(&old.default_js_domain), map_text(&new.default_js_domain));
        return Err(refused("JsAccDefaultDomain", was, is));
    }

    let (was, is) = (&old.websocket, &new.websocket);
    fixed_fields!("Websocket", was, is,
        "Host" host, "Port" port, "Advertise" advertise, "NoAuthUser" no_auth_user,
        "JWTCookie" jwt_cookie, "UsernameCookie" user_cookie, "PasswordCookie" pass_cookie,
        "TokenCookie" token_cookie, "Username" username, "Password" password, "Token" token,
        "AuthTimeout" auth_timeout, "NoTLS" no_tls, "SameOrigin" same_origin,
        "AllowedOrigins" allowed_origins, "Compression" compression,
        "HandshakeTimeout" handshake_timeout, "PingInterval" ping_interval, "Headers" headers,
    );

    let (was, is) = (&old.mqtt, &new.mqtt);
    fixed_fields!("MQTT", was, is,
        "Host" host, "Port" port, "NoAuthUser" no_auth_user, "Username" username,
        "Password" password, "Token" token, "JsDomain" js_domain, "AuthTimeout" auth_timeout,
        "TLSTimeout" tls_timeout, "JSAPITimeout" js_api_timeout,
        "RejectQoS2Pub" reject_qos2_publish, "DowngradeQoS2Sub" downgrade_qos2_subscribe,
    );
    changes.push_if(was != is, Change::Mqtt);
    Ok(())
}

fn compare_process(old: &Options, new: &Options, changes: &mut Changes) -> Result<(), String> {
    fixed("ProfPort", &old.prof_port, &new.prof_port)?;
    changes.push_if(old.prof_block_rate != new.prof_block_rate, Change::ProfBlockRate);
    changes.push_if(old.pid_file != new.pid_file, Change::PidFile);
    changes.push_if(old.ports_file_dir != new.ports_file_dir, Change::PortsFileDir);
    changes.push_if(old.log_file != new.log_file, Change::LogFile);
    fixed("LogSizeLimit", &old.log_size_limit, &new.log_size_limit)?;
    fixed("LogMaxFiles", &old.log_max_files, &new.log_max_files)?;
    changes.push_if(old.syslog != new.syslog, Change::Syslog);
    changes.push_if(old.remote_syslog != new.remote_syslog, Change::RemoteSyslog);
    let by_text = |o: &Options| sorted(&o.routes, Url::to_string);
    changes.push_if(by_text(old) != by_text(new), Change::Routes);
    Ok(())
}

fn compare_tls(old: &Options, new: &Options, changes: &mut Changes) -> Result<(), String> {
    changes.push_if(old.tls_timeout != new.tls_timeout, Change::TlsTimeout);
    let none = TlsOptions::default();
    let was = old.tls.as_ref().unwrap_or(&none);
    let is = new.tls.as_ref().unwrap_or(&none);
    fixed("TLSMap", &was.verify_and_map, &is.verify_and_map)?;
    if old.tls.as_ref().map(handshake) != new.tls.as_ref().map(handshake) {
        changes.push(Change::Tls);
    }
    changes.push_if(was.pinned_certs != is.pinned_certs, Change::TlsPinnedCerts);
    fixed("TLSRateLimit", &was.connection_rate_limit, &is.connection_rate_limit)?;
    changes.push_if(was.handshake_first != is.handshake_first, Change::TlsHandshakeFirst);
    if was.handshake_first_fallback != is.handshake_first_fallback {
        changes.push(Change::TlsHandshakeFirstFallback);
    }
    fixed("AllowNonTLS", &old.allow_non_tls, &new.allow_non_tls)
}

fn compare_rest(old: &Options, new: &Options, changes: &mut Changes) -> Result<(), String> {
    changes.push_if(old.write_deadline != new.write_deadline, Change::WriteDeadline);
    if old.write_timeout != new.write_timeout {
        // The error text shows the default policy as an empty string.
        let name = |text: String| if text == "default" { String::new() } else { text };
        let (was, is) = (old.write_timeout.to_string(), new.write_timeout.to_string());
        return Err(refused("WriteTimeout", name(was), name(is)));
    }
    fixed("MaxClosedClients", &old.max_closed_clients, &new.max_closed_clients)?;
    fixed_duration("LameDuckDuration", old.lame_duck_duration, new.lame_duck_duration)?;
    fixed_duration("LameDuckGracePeriod", old.lame_duck_grace_period, new.lame_duck_grace_period)?;
    changes.push_if(old.max_traced_msg_len != new.max_traced_msg_len, Change::MaxTracedMsgLen);

    // In operator mode the trusted keys derive from the operators, so report the operators instead.
    let by_operators = !old.operators.is_empty() && !old.trusted_keys.is_empty();
    if !by_operators && old.trusted_keys != new.trusted_keys {
        let keys = |o: &Options| format!("[{}]", o.trusted_keys.join(" "));
        return Err(refused("TrustedKeys", keys(old), keys(new)));
    }
    if old.operators != new.operators {
        let names = |o: &Options| format!("[{} operators]", o.operators.len());
        return Err(refused("TrustedOperators", names(old), names(new)));
    }
    if old.account_resolver.is_some() != new.account_resolver.is_some() {
        let text = "config reload does not support moving to or from an account resolver";
        return Err(text.to_owned());
    }
    changes.push_if(old.account_resolver != new.account_resolver, Change::Accounts);
    changes.push_if(old.account_resolver_tls != new.account_resolver_tls, Change::Accounts);

    if old.connect_error_reports != new.connect_error_reports {
        changes.push(Change::ConnectErrorReports);
    }
    if old.reconnect_error_reports != new.reconnect_error_reports {
        changes.push(Change::ReconnectErrorReports);
    }
    changes.push_if(old.server_tags != new.server_tags, Change::Tags);
    changes.push_if(old.server_metadata != new.server_metadata, Change::Metadata);
    if old.feature_flags != new.feature_flags {
        return Err(refused(
            "FeatureFlags",
            map_text(&old.feature_flags),
            map_text(&new.feature_flags),
        ));
    }
    changes.push_if(old.ocsp != new.ocsp, Change::Ocsp);

    let trusted = |o: &Options| o.proxies.as_ref().map_or_else(Vec::new, |p| p.trusted.clone());
    let (was, is) = (trusted(old), trusted(new));
    let removed: Vec<String> = was.iter().filter(|key| !is.contains(key)).cloned().collect();
    let added: Vec<String> = is.iter().filter(|key| !was.contains(key)).cloned().collect();
    if !removed.is_empty() || !added.is_empty() {
        changes.push(Change::Proxies { removed, added });
    }
    changes.push_if(old.ocsp_cache != new.ocsp_cache, Change::OcspCache);
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use nats_base::config::options::account::AccountOptions;
    use nats_base::config::options::listen::{Port, WriteTimeout};
    use nats_base::config::options::proxies::ProxiesOptions;

    const RUNNING: RunningServer = RunningServer { port: 4222, jetstream: false };

    /// Returns the result of comparing the default options with an edited copy.
    fn changed(edit: impl FnOnce(&mut Options)) -> Result<Vec<Change>, String> {
        let old = Options::with_defaults();
        let mut new = old.clone();
        edit(&mut new);
        compare(&old, &new, RUNNING)
    }

    #[test]
    fn users_and_accounts_are_rechecked_even_without_a_change() {
        assert_eq!(changed(|_| {}), Ok(vec![Change::Users, Change::Accounts]));
    }

    #[test]
    fn options_that_cannot_change_are_refused_with_their_values() {
        type Edit = fn(&mut Options);
        let table: [(&str, Edit); 20] = [
            ("ServerName: old=, new=a", |o| o.server_name = "a".into()),
            ("Host: old=0.0.0.0, new=127.0.0.1", |o| o.host = "127.0.0.1".into()),
            ("Port: old=4222, new=4223", |o| o.port = Port::from(4223)),
            ("NoSublistCache: old=false, new=true", |o| o.no_sublist_cache = true),
            ("NoHeaderSupport: old=false, new=true", |o| o.no_header_support = true),
            ("MaxSubs: old=0, new=10", |o| o.max_subscriptions = 10),
            ("MaxSubTokens: old=0, new=3", |o| o.max_sub_tokens = 3),
            ("NoAuthUser: old=, new=u", |o| o.no_auth_user = "u".into()),
            ("SystemAccount: old=, new=S", |o| o.system_account = "S".into()),
            ("NoSystemAccount: old=false, new=true", |o| o.no_system_account = true),
            ("ProxyProtocol: old=false, new=true", |o| o.proxy_protocol = true),
            ("HTTPPort: old=0, new=8222", |o| o.http_port = Port::from(8222)),
            ("MaxPending: old=67108864, new=1000000", |o| o.max_pending = 1_000_000),
            ("ProfPort: old=0, new=1234", |o| o.prof_port = Port::from(1234)),
            ("LogSizeLimit: old=0, new=5", |o| o.log_size_limit = 5),
            ("WriteTimeout: old=, new=retry", |o| o.write_timeout = WriteTimeout::Retry),
            ("LameDuckDuration: old=2m0s, new=30s", |o| {
                o.lame_duck_duration = Duration::from_secs(30);
            }),
            ("TrustedKeys: old=[], new=[A B]", |o| {
                o.trusted_keys = vec!["A".into(), "B".into()];
            }),
            ("FeatureFlags: old=map[], new=map[a:true b:false]", |o| {
                o.feature_flags = [("a".into(), true), ("b".into(), false)].into();
            }),
            ("AllowNonTLS: old=false, new=true", |o| o.allow_non_tls = true),
        ];
        for (text, edit) in table {
            let expected = format!("config reload not supported for {text}");
            assert_eq!(changed(edit), Err(expected));
        }
    }

    #[test]
    fn only_the_first_unsupported_change_is_reported() {
        let text = "config reload not supported for Host: old=0.0.0.0, new=h";
        let both = changed(|o| {
            o.max_pending = 1;
            o.host = "h".into();
        });
        assert_eq!(both, Err(text.to_owned()));
    }

    #[test]
    fn a_reload_keeps_a_randomly_assigned_port() {
        let mut old = Options::with_defaults();
        old.port = Port::RANDOM;
        let mut new = old.clone();
        let running = RunningServer { port: 33_000, ..RUNNING };
        assert!(compare(&old, &new, running).is_ok());
        new.port = Port::from(33_000);
        assert!(compare(&old, &new, running).is_ok());
        new.port = Port::from(33_001);
        let text = "config reload not supported for Port: old=33000, new=33001";
        assert_eq!(compare(&old, &new, running), Err(text.to_owned()));
    }

    #[test]
    fn no_auth_user_may_be_removed_only_together_with_its_user_entry() {
        let mut old = Options::with_defaults();
        old.no_auth_user = "u".to_owned();
        let mut new = Options::with_defaults();
        assert!(compare(&old, &new, RUNNING).is_ok());
        new.users.push(nats_base::config::options::auth::User {
            username: "u".to_owned(),
            ..Default::default()
        });
        let text = "config reload not supported for NoAuthUser: old=u, new=";
        assert_eq!(compare(&old, &new, RUNNING), Err(text.to_owned()));
    }

    #[test]
    fn a_reload_may_unset_the_system_account_only_if_it_is_the_default() {
        let mut old = Options::with_defaults();
        old.accounts.push(AccountOptions::new("$SYS"));
        let new = Options::with_defaults();
        assert!(compare(&old, &new, RUNNING).is_ok());
        old.system_account = "S".to_owned();
        let text = "config reload not supported for SystemAccount: old=S, new=";
        assert_eq!(compare(&old, &new, RUNNING), Err(text.to_owned()));
    }

    #[test]
    fn trusted_proxies_can_be_added_and_removed_with_or_without_their_block() {
        let of = |keys: &[&str]| {
            let trusted = keys.iter().map(|&key| key.to_owned()).collect();
            Options { proxies: Some(ProxiesOptions { trusted }), ..Options::with_defaults() }
        };
        let proxies = |old: &Options, new: &Options| {
            let changes = compare(old, new, RUNNING).unwrap();
            changes.into_iter().find_map(|change| match change {
                Change::Proxies { removed, added } => Some((removed, added)),
                _ => None,
            })
        };
        let keys = |keys: &[&str]| keys.iter().map(|&key| key.to_owned()).collect::<Vec<_>>();
        let none = Options::with_defaults();
        assert_eq!(proxies(&none, &of(&["A"])), Some((keys(&[]), keys(&["A"]))));
        assert_eq!(proxies(&of(&["A"]), &none), Some((keys(&["A"]), keys(&[]))));
        assert_eq!(proxies(&of(&["A", "B"]), &of(&["B", "C"])), Some((keys(&["A"]), keys(&["C"]))));
        assert_eq!(proxies(&of(&["A", "B"]), &of(&["B", "A"])), None);
        assert_eq!(proxies(&none, &of(&[])), None);
    }

    #[test]
    fn a_cluster_keeps_its_host_and_port() {
        let edit = |f: fn(&mut Options)| {
            let mut old = Options::with_defaults();
            old.cluster.host = "h".into();
            old.cluster.port = Port::from(6222);
            let mut new = old.clone();
            f(&mut new);
            compare(&old, &new, RUNNING)
        };
        let refusal = |text: &str| Err(format!("config reload not supported for cluster {text}"));
        assert_eq!(edit(|o| o.cluster.host = "i".into()), refusal("host: old=h, new=i"));
        let other = edit(|o| o.cluster.port = Port::from(1));
        assert_eq!(other, refusal("port: old=6222, new=1"));
        assert!(edit(|o| o.cluster.port = Port::RANDOM).is_ok());
        assert_eq!(
            edit(|o| o.cluster.advertise = "a:b:c".into()),
            Err("invalid Cluster.Advertise value of a:b:c, err=address a:b:c: too many colons in address"
                .to_owned())
        );
    }

    #[test]
    fn jetstream_limits_can_only_be_raised_while_jetstream_is_running() {
        let running = RunningServer { jetstream: true, ..RUNNING };
        let edit = |memory: i64, new_memory: i64, enabled: bool| {
            let mut old = Options::with_defaults();
            old.jetstream.enabled = true;
            old.jetstream.max_memory = StorageLimit::new(memory);
            let mut new = old.clone();
            new.jetstream.max_memory = StorageLimit::new(new_memory);
            new.jetstream.enabled = enabled;
            compare(&old, &new, running)
        };
        assert!(edit(10, 20, true).unwrap().contains(&Change::JetStreamMaxMemory));
        let refusal = |text: &str| Err(format!("config reload not supported for {text}"));
        assert_eq!(edit(20, 10, true), refusal("decreasing jetstream max memory and store"));
        assert_eq!(edit(-1, 10, true), refusal("jetstream dynamic max memory and store"));
        assert_eq!(edit(10, -1, true), refusal("jetstream max memory and max store"));
        assert!(edit(10, -1, false).unwrap().contains(&Change::JetStream(false)));
    }

    #[test]
    fn batch_limits_cannot_be_reloaded_but_compaction_settings_can() {
        let running = RunningServer { jetstream: true, ..RUNNING };
        let mut old = Options::with_defaults();
        old.jetstream.enabled = true;
        let mut new = old.clone();
        new.jetstream.meta_compact = 100;
        assert!(compare(&old, &new, running).unwrap().contains(&Change::JetStreamMetaCompaction));
        new.jetstream.limits.max_batch_messages = 200;
        let refusal = compare(&old, &new, running).expect_err("batches would be dropped");
        assert!(
            refusal.starts_with("config reload not supported for JetStreamLimits"),
            "{refusal}"
        );
    }
}

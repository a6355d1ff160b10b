//! Hints on how to fix a mistake in a configuration or on the command line. A hint is printed below
//! the error, whose text is the Go server's.

use super::lang::{Kind, Value};
use super::text::quote;
pub(super) use jetstream_api::spelling::nearest;

/// The keys of the top level.
const TOP_LEVEL: &str = "\
    system_account system listen client_advertise port server_name host net debug trace \
    trace_verbose trace_headers logtime logtime_utc log_format mappings maps \
    disable_sublist_cache no_sublist_cache default_sentinel authorization http https \
    http_port monitor_port https_port http_base_path cluster gateway leaf leafnodes websocket \
    ws mqtt store_dir storedir jetstream logfile log_file logfile_size_limit log_size_limit \
    audit_log \
    logfile_max_num log_max_num syslog remote_syslog pidfile pid_file ports_file_dir unix_socket \
    prof_port prof_block_rate max_control_line max_payload max_pending proxy_protocol \
    max_connections max_conn max_traced_msg_len max_subscriptions max_subs max_sub_tokens \
    max_subscription_tokens ping_interval ping_max tls ocsp ocsp_cache allow_non_tls \
    write_deadline write_timeout lame_duck_duration lame_duck_grace_period operator operators \
    roots root root_operators root_operator resolver account_resolver accounts_resolver \
    resolver_tls resolver_preload resolver_pinned_accounts no_auth_user no_system_account \
    no_system no_sys_acc no_header_support trusted trusted_keys connect_error_reports \
    reconnect_error_reports server_tags server_metadata feature_flags default_js_domain \
    no_fast_producer_stall max_closed_clients proxies accounts http_gateway rate_limit \
    read_permissions";

/// The keys of all blocks.
const IN_BLOCKS: &str = "\
    acc account account_token_position accounts ack_wait ackwait advertise allow \
    allow_insecure_cipher_suites allow_responses allow_trace allow_when_ca_unreachable \
    allowed_accounts allowed_clockskew allowed_connection_types api_timeout auth_callout \
    auth_hook auth_users authentication authorization authorization_header \
    batch ca_certs_match ca_file ca_timeout \
    cache cache_ttl_when_next_update_unset cert_file cert_match cert_match_by \
    cert_match_skip_invalid cert_store certificates certs cipher cipher_suites clients \
    cluster cluster_advertise cluster_traffic compress compression connect_backoff \
    connect_retries connection_rate_limit connection_types console consumer_auto_cleanup \
    consumer_inactive_threshold consumer_memory_storage consumer_replicas consumers \
    credentials creds curve_preferences default_max_consumers default_permission default_permissions deny \
    deny_export deny_exports deny_import deny_imports dest destination dial_timeout disable \
    disabled disk disk_max_stream_bytes domain dont_randomize downgrade_qos2_subscribe \
    duplicate_window ek enable enabled encryption_key encryption_password expiration expires \
    export exports extension_hint first_info_timeout gateways handshake_first \
    handshake_timeout headers host ignore_discovered_servers import imports info_queue_limit \
    insecure isolate isolate_leafnode_interest issuer jetstream_cluster_migrate \
    js_api_timeout js_cluster_migrate js_domain jwt_cookie key key_file keys_file latency \
    leafnode_advertise limits listen local local_store mappings maps max max_ack_pending \
    max_buffered_msgs max_buffered_size max_bytes max_bytes_required max_concurrent_io \
    max_conn max_connections max_consumers max_disk max_file max_file_store max_ha_assets \
    max_inflight max_inflight_per_stream max_inflight_total max_leafnodes max_leafs max_mem \
    max_cache_memory max_catchup_rate max_per_account max_working_memory remote_storage \
    max_mem_store max_memory max_memory_store max_messages max_msgs max_outstanding_catchup \
    max_pay max_payload max_pending max_request_batch max_responses max_store \
    max_stream_bytes max_streams max_subs max_subscriptions mem mem_max_stream_bytes memory \
    memory_max_stream_bytes meta_compact meta_compact_size meta_compact_sync min_version \
    minimum_version mode msg_trace name net nkey no_advertise no_auth_user no_randomize \
    no_tls ocsp_peer pass pass_cookie password pcr permission permissions ping_interval \
    ping_max pinned_certs pool_size port prefix preserve_revoked prev_ek prev_encryption_key \
    prev_key proxy proxy_required pub public_key publish publish_allow_responses reconnect \
    reconnect_delay reconnect_interval reject_qos2_publish reject_unknown \
    reject_unknown_cluster remotes request_isolation request_queue_limit response \
    response_max_time response_threshold response_time response_type routes same_origin \
    sampling save_interval seed service shards share srk_password store store_dir \
    store_max_stream_bytes storedir stream stream_replicas streams strict sub subject \
    subscribe sync sync_interval threshold timeout tls to token token_cookie tpm trace_dest \
    ttl type unique_tag unknown_is_good url urls user user_cookie username users verify \
    verify_and_map verify_cert_and_check_known_urls warn_only websocket_no_masking weight \
    write_deadline write_timeout ws_no_masking xkey allowed_origins audience bytes jwks_file \
    audience_claim bearer_token_file sender_header policies declared consumer metadata file \
    jwks_url match msgs oidc rate_limit read_consistency refresh rules user_claim allow_sync_override";

/// The hint for a key that is unknown in its block.
pub(super) fn unknown_field(key: &str) -> Option<String> {
    if key.starts_with('}') {
        return Some("There is one \"}\" too many before this".to_owned());
    }
    let known = || TOP_LEVEL.split(' ').chain(IN_BLOCKS.split(' '));
    if known().any(|word| word.eq_ignore_ascii_case(key)) {
        return Some(format!(
            "{} belongs elsewhere: is a \"}}\" missing or misplaced before it?",
            quote(key)
        ));
    }
    nearest(key, known()).map(|word| format!("Did you mean {}?", quote(word)))
}

/// The hint for a value of the wrong type; `expected` is the type's name in error texts.
pub(super) fn wrong_type(value: &Value, expected: &str) -> Option<String> {
    let hint = match expected {
        "int64" if matches!(value.kind, Kind::String(_)) => "A number belongs here, without quotes",
        "int64" => "A number belongs here",
        "bool" => "true or false belongs here",
        "string" => "Text belongs here; what looks like a number needs quotes",
        "[]interface {}" => "A list belongs here: [ one, two ]",
        "map[string]interface {}" => "A block belongs here: { key: value }",
        _ => return None,
    };
    Some(hint.to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_typo_suggests_the_intended_key() {
        for (slip, key) in [
            ("prot", "port"),
            ("Port_", "port"),
            ("http-port", "http_port"),
            ("monitoring_port", "monitor_port"),
            ("jetsream", "jetstream"),
            ("max_connection", "max_connections"),
            ("passwrd", "password"),
        ] {
            assert_eq!(unknown_field(slip), Some(format!("Did you mean \"{key}\"?")), "{slip}");
        }
        for other in ["", "x", "something", "ø", &"a".repeat(1000)] {
            assert_eq!(unknown_field(other), None, "{other}");
        }
        let elsewhere = unknown_field("max_payload").unwrap();
        assert!(elsewhere.starts_with("\"max_payload\" belongs elsewhere"), "{elsewhere}");
    }

    #[test]
    fn the_hint_list_contains_every_top_level_key() {
        // Take the keys from the match arms that parse them.
        let source = include_str!("options/top.rs");
        let arms = source.lines().filter(|line| line.starts_with("            \""));
        let mut keys = 0;
        for arm in arms.filter_map(|line| line.split_once("=>")) {
            for key in arm.0.split('"').skip(1).step_by(2) {
                assert!(TOP_LEVEL.split(' ').any(|known| known == key), "{key}");
                keys += 1;
            }
        }
        assert!(keys > 90, "{keys}");
    }
}

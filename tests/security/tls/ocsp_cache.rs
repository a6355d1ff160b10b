//! The cache of the status of clients' certificates (`ocsp_cache`).

use crate::tls::ocsp_peer::Realm;
use serde_json::{Value, json};
use support::responder::{Known, Manner};
use support::{Server, wait_until};

fn numbers(server: &Server) -> Value {
    server.monitor("/varz")["ocsp_peer_cache"].clone()
}

fn file(server: &Server, directory: &str) -> Option<Value> {
    let text = std::fs::read_to_string(server.path(directory).join("cache.json")).ok()?;
    serde_json::from_str(&text).ok()
}

#[test]
fn a_returning_clients_status_comes_from_the_cache() {
    let realm = Realm::new();
    let server = Server::start(&realm.config("true", ""));
    server.wait_for_log("OCSP peer cache online, type [local]");
    assert_eq!(numbers(&server), json!({"cache_type": "local"}));
    let good = realm.client("good", Known::Good);
    let revoked = realm.client("revoked", Known::Revoked);
    let unknown = realm.client("unknown", Known::Unknown);
    for _ in 0..2 {
        assert_eq!(realm.outcome(&server, &good), Ok(()));
        assert!(realm.outcome(&server, &revoked).is_err());
        assert!(realm.outcome(&server, &unknown).is_err());
    }
    let want = json!({
        "cache_type": "local",
        "cache_hits": 3,
        "cache_misses": 3,
        "cached_responses": 3,
        "cached_revoked_responses": 1,
        "cached_good_responses": 1,
        "cached_unknown_responses": 1,
    });
    assert_eq!(numbers(&server), want);
    assert_eq!(realm.responder.requested().len(), 3);
}

#[test]
#[ignore = "long"]
fn without_a_cache_the_responder_is_queried_for_every_client() {
    let realm = Realm::new();
    for cache in ["ocsp_cache: false", "ocsp_cache { type: none }"] {
        let server = Server::start(&realm.config("true", cache));
        server.wait_for_log("OCSP peer cache online, type [none]");
        let before = realm.responder.requested().len();
        let good = realm.client("good", Known::Good);
        for _ in 0..3 {
            assert_eq!(realm.outcome(&server, &good), Ok(()));
        }
        assert_eq!(realm.responder.requested().len() - before, 3);
        assert_eq!(numbers(&server), Value::Null);
    }
}

#[test]
#[ignore = "long"]
fn the_cache_is_saved_to_local_store_at_shutdown_and_used_after_a_restart() {
    let realm = Realm::new();
    let dir = tempfile::tempdir().unwrap();
    let store = dir.path().join("store");
    let cache = format!("ocsp_cache {{ type: local, local_store: {store:?} }}");
    let good = realm.client("good", Known::Good);
    let mut server = Server::start(&realm.config("true", &cache));
    assert_eq!(realm.outcome(&server, &good), Ok(()));
    assert!(!store.exists(), "saved at the end, or after five minutes");
    server.signal("INT");
    server.wait_for_exit();
    let text = std::fs::read_to_string(store.join("cache.json")).unwrap();
    let saved: Value = serde_json::from_str(&text).unwrap();
    let (key, entry) = saved.as_object().unwrap().iter().next().unwrap();
    assert_eq!((key.len(), &entry["subject"]), (44, &json!("CN=good,O=Tugboats")));
    assert_eq!(entry["resp_status"], "good");
    assert!(entry["cached_at"].as_str().unwrap().ends_with('Z'));
    assert!(
        text.starts_with("{\n \"") && entry["resp"].as_str().unwrap().starts_with("/wYAAFMyc1R3Tw")
    );
    assert_eq!(std::fs::read_dir(&store).unwrap().count(), 1, "nothing but the file");
    // The certificate's responder is now unavailable.
    realm.responder.responses(Manner::Http(503));
    let server = Server::start(&realm.config("true", &cache));
    server.wait_for_log("Loading OCSP peer cache [");
    server.wait_for_log("OCSP peer cache online, type [local]");
    assert_eq!(numbers(&server)["cached_good_responses"], 1);
    assert_eq!(realm.outcome(&server, &good), Ok(()));
    assert_eq!(numbers(&server)["cache_hits"], 1);
}

#[test]
fn the_cache_is_saved_while_the_server_runs() {
    let realm = Realm::new();
    let server = Server::start(&realm.config("true", "ocsp_cache { save_interval: 1 }"));
    let count = |n: usize| {
        wait_until("the cache in its file", || {
            file(&server, "_rc_").filter(|saved| saved.as_object().is_some_and(|o| o.len() == n))
        })
    };
    assert_eq!(realm.outcome(&server, &realm.client("one", Known::Good)), Ok(()));
    count(1);
    assert!(realm.outcome(&server, &realm.client("two", Known::Revoked)).is_err());
    count(2);
    server.wait_for_log("OCSP peer cache is dirty, saving");
    server.wait_for_log("Saved OCSP peer cache successfully (");
}

#[test]
#[ignore = "long"]
fn an_expired_response_is_fetched_again() {
    let realm = Realm::new();
    let peer = "{verify: true, allowed_clockskew: 0}";
    for (preserve, left) in [(false, 0), (true, 1)] {
        let cache = format!("ocsp_cache {{ preserve_revoked: {preserve} }}");
        let server = Server::start(&realm.config(peer, &cache));
        let client = realm.client("a", Known::Revoked);
        realm.responder.holds(-60, Some(2));
        assert!(realm.outcome(&server, &client).is_err());
        assert_eq!(numbers(&server)["cached_revoked_responses"], 1);
        // The next response cannot be fetched.
        realm.responder.responses(Manner::Http(500));
        let numbers = wait_until("the response to expire", || {
            assert!(realm.outcome(&server, &client).is_err());
            Some(numbers(&server)).filter(|numbers| numbers["cache_misses"] != 1)
        });
        server.wait_for_log("Cached OCSP response is expired, status [revoked]");
        let revoked = numbers.get("cached_revoked_responses").and_then(Value::as_i64);
        assert_eq!(revoked.unwrap_or(0), left, "{numbers}");
        assert_eq!(numbers["cache_misses"], 2);
        realm.responder.responses(Manner::Proper);
        realm.responder.knows(&client.serial(), Known::Good);
        assert_eq!(realm.outcome(&server, &client), Ok(()));
    }
}

#[test]
fn a_reload_can_move_disable_and_enable_the_cache() {
    let realm = Realm::new();
    let server = Server::start(&realm.config("true", "ocsp_cache { local_store: \"one\" }"));
    let good = realm.client("good", Known::Good);
    assert_eq!(realm.outcome(&server, &good), Ok(()));
    assert_eq!(numbers(&server)["cached_responses"], 1);
    assert_eq!(server.reload(&realm.config("true", "ocsp_cache { local_store: \"two\" }")), Ok(()));
    server.wait_for_log("Reloaded OCSP peer cache");
    assert_eq!(file(&server, "one").unwrap().as_object().unwrap().len(), 1);
    assert_eq!(numbers(&server), json!({"cache_type": "local"}));
    assert_eq!(realm.outcome(&server, &good), Ok(()));
    assert_eq!(realm.responder.requested().len(), 2);
    assert_eq!(server.reload(&realm.config("true", "ocsp_cache: false")), Ok(()));
    assert_eq!(file(&server, "two").unwrap().as_object().unwrap().len(), 1);
    assert_eq!(numbers(&server), Value::Null);
    assert_eq!(server.reload(&realm.config("true", "ocsp_cache: true")), Ok(()));
    assert_eq!(numbers(&server), json!({"cache_type": "local"}));
}

#[test]
fn an_invalid_cache_file_is_logged_and_replaced() {
    let realm = Realm::new();
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("cache.json");
    std::fs::write(&path, "nonsense").unwrap();
    let cache = format!("ocsp_cache {{ local_store: {:?} }}", dir.path());
    let mut server = Server::start(&realm.config("true", &cache));
    server.wait_for_log("Unable to load OCSP peer cache: ");
    assert_eq!(realm.outcome(&server, &realm.client("good", Known::Good)), Ok(()));
    server.signal("INT");
    server.wait_for_exit();
    let saved: Value = serde_json::from_slice(&std::fs::read(&path).unwrap()).unwrap();
    assert_eq!(saved.as_object().unwrap().len(), 1);
}

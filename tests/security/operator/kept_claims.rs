//! Which pushed claims a directory resolver stores.

use super::{Realm, Tenant, full, now};
use nats_base::jwt::Base;
use nkeys::KeyPair;
use support::Server;

fn start(realm: &Realm) -> Server {
    let config = full(realm, "allow_delete: true");
    Server::start(&format!("{config}{}", realm.preload(&[&realm.system])))
}

/// Regression test: the file name was the claims' subject, so any user of the system account could
/// overwrite other files, such as the operator's JWT.
#[test]
fn claims_whose_subject_is_a_path_write_no_file() {
    let realm = Realm::new();
    let server = start(&realm);
    let mut admin = realm.admin(&server);
    let outside = server.path("x").to_string_lossy().into_owned();
    for subject in ["../x", &outside, "x"] {
        for key in [&realm.operator, &KeyPair::new_operator()] {
            let base = Base { subject: subject.to_owned(), ..Base::default() };
            let body = serde_json::json!({ "type": "account", "version": 2 });
            let token = nats_base::jwt::encode(&base, &body, key, now()).expect("claims");
            let response = admin.ask_json("$SYS.REQ.CLAIMS.UPDATE", &token);
            assert_eq!(response["error"]["code"], 500, "{response}");
        }
    }
    assert!(!server.path("x.jwt").exists());
    let files = std::fs::read_dir(server.path("jwt")).expect("a directory");
    assert_eq!(files.count(), 1, "the system account's");
}

#[test]
fn claims_of_a_foreign_operator_do_not_replace_good_ones() {
    let realm = Realm::new();
    let a = Tenant::new("A");
    let server = start(&realm);
    let mut admin = realm.admin(&server);
    admin.push(&realm, &a);
    let file = server.path(format!("jwt/{}.jwt", a.id()));
    let good = std::fs::read_to_string(&file).expect("a file");
    let foreign = Realm::new().token(&a);
    let of_a = format!("$SYS.REQ.ACCOUNT.{}.CLAIMS.UPDATE", a.id());
    for subject in ["$SYS.REQ.CLAIMS.UPDATE", &of_a] {
        let response = admin.ask_json(subject, &foreign);
        let text = "jwt update resulted in error - account validation failed";
        assert_eq!(response["error"]["description"], text, "{response}");
    }
    assert_eq!(std::fs::read_to_string(&file).expect("a file"), good);
    a.user().accepted(&server);
}

#[test]
fn a_deleted_account_comes_back_only_with_new_claims() {
    let realm = Realm::new();
    let mut a = Tenant::new("A");
    let server = start(&realm);
    let mut admin = realm.admin(&server);
    for name in ["first", "second"] {
        a.claims.base.name = name.into();
        let token = realm.token(&a);
        let response = admin.ask_json("$SYS.REQ.CLAIMS.UPDATE", &token);
        assert_eq!(response["data"]["message"], "jwt updated", "{response}");
        let mut user = a.user().accepted(&server);
        let base = Base { subject: realm.operator.public_key(), ..Base::default() };
        let body = serde_json::json!({ "accounts": [a.id()] });
        let delete = nats_base::jwt::encode(&base, &body, &realm.operator, now());
        let response = admin.ask_json("$SYS.REQ.CLAIMS.DELETE", &delete.expect("claims"));
        assert_eq!(response["data"]["message"], "deleted 1 accounts", "{response}");
        user.expect_error("Account Authentication Expired");
        user.expect_close();
        a.user().refused(&server);
        admin.ask_json("$SYS.REQ.CLAIMS.UPDATE", &token);
        a.user().refused(&server);
    }
}

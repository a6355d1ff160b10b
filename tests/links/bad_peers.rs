//! Peers that are not servers, or that misbehave.

use crate::servers::{Member, cluster, config};
use support::Wire;

const USER: &str = "authorization { user: r, password: secret }";

#[test]
fn a_server_with_the_wrong_password_is_refused() {
    let first = Member::start(&config(&[], USER, ""));
    let join = |user: &str| {
        let config = config(&[first.routes], USER, "");
        Member::start(&config.replace("nats://", &format!("nats://{user}")))
    };
    let _stranger = join("r:wrong@");
    first.wait_for_log("Router connection closed: Authentication Failure");
    assert_eq!(first.route_count(), 0);
    let _friend = join("r:secret@");
    first.wait_for_peers(1);
}

#[test]
fn invalid_input_closes_only_its_own_connection() {
    let members = cluster(2, "", "");
    let nonsense: [&[u8]; 6] = [
        b"GET / HTTP/1.0\r\n\r\n",
        b"RS+ $G foo\r\n",
        b"CONNECT {\r\n",
        b"CONNECT {}\r\nINFO []\r\n",
        b"CONNECT {}\r\nRMSG $G a 99999999999999999999\r\n",
        &[0xff; 5000],
    ];
    for bytes in nonsense {
        let mut wire = Wire::open(members[0].routes);
        wire.try_send(bytes);
        while wire.try_line().is_some() {}
    }
    let mut client = members[0].client("");
    client.expect_nothing();
    members[0].wait_for_peers(1);
}

//! Step-downs with a placement.

use super::{durable, in_region, start};
use serde_json::{Value, json};
use support::harness::{Client, assert_error, eventually};

#[test]
#[ignore = "long"]
fn leaders_step_down_to_a_server_that_fits_the_placement() {
    let cluster = start(&[3, 3, 3], "");
    let mut client = cluster.client(8);
    client.create_stream(in_region("S", 3, "C0"));
    client.create_consumer("S", durable("c"));
    for (asset, call) in
        [("S", "STREAM.LEADER.STEPDOWN.S"), ("S.c", "CONSUMER.LEADER.STEPDOWN.S.c")]
    {
        let leader = || {
            cluster.settled_peers(asset, 3);
            if asset == "S" {
                cluster.stream_leader("S")
            } else {
                cluster.consumer_leader("S", "c")
            }
        };
        assert_refused(&mut client, call, json!({ "cluster": "C1" }));
        step_down(&mut client, call, leader, |n| (n + 1) % 3);
    }
    step_down(
        &mut cluster.system(4),
        "META.LEADER.STEPDOWN",
        || cluster.meta_leader(),
        |n| (n + 4) % 9,
    );
}

#[track_caller]
fn assert_refused(client: &mut Client, call: &str, placement: Value) {
    let response = client.api(call, json!({ "placement": placement }));
    assert_error(&response, 10005, "");
    assert_eq!(response["error"]["code"], 400);
}

/// Tries every kind of placement. `next` chooses a successor for a leader.
fn step_down(
    client: &mut Client,
    call: &str,
    leader: impl Fn() -> usize,
    next: fn(usize) -> usize,
) {
    for placement in [
        json!({ "cluster": "unknown" }),
        json!({ "preferred": "unknown" }),
        json!({ "tags": ["unknown"] }),
        json!({ "preferred": format!("S{}", leader()) }),
    ] {
        assert_refused(client, call, placement);
    }
    let placements: [fn(usize) -> Value; 5] = [
        |n| json!({ "preferred": format!("S{n}") }),
        |n| json!({ "cluster": format!("C{}", n / 3) }),
        |n| json!({ "tags": [format!("rack:{}", n % 3)] }),
        |n| json!({ "tags": [format!("rack:{}", n % 3), format!("region:C{}", n / 3)] }),
        |n| json!({ "tags": [format!("rack:{}", n % 3)], "cluster": format!("C{}", n / 3) }),
    ];
    let mut hands_over = |placement_of: fn(usize) -> Value| {
        let before = leader();
        let placement = placement_of(next(before));
        // A new leader hands over only to servers that it has heard from.
        eventually(call, || {
            let response = client.try_api(call, &json!({ "placement": placement }))?;
            if response["success"] == true { Ok(()) } else { Err(response.to_string()) }
        });
        let after = eventually("another leader", || {
            Some(leader()).filter(|n| *n != before).ok_or(String::new())
        });
        placement_of(after) == placement
    };
    for placement_of in placements {
        // On a busy machine, another server may win an election before the chosen one.
        assert!((0..2).any(|_| hands_over(placement_of)), "{call}: like {}", placement_of(0));
    }
}

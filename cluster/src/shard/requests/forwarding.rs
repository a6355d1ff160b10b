//! Passes API requests between the shards of a server, as ordinary messages.

use cluster_replication::context::LocalContext;
use cluster_replication::facts::ClusterFacts;
use cluster_replication::request::{Request, request_info};
use jetstream::shard::ClientId;
use jetstream_api::message::{Incoming, Outgoing};

/// Returns the subject on which a shard receives forwarded requests.
pub(crate) fn subject(shard: usize, facts: &ClusterFacts) -> String {
    format!("$JSC.SHARD.{}.{shard}", facts.process)
}

/// Passes a request to another shard. Drops the request if its account has reached the limit of
/// waiting requests on that shard.
pub(crate) fn forward(shard: usize, request: &Request<'_>, cx: &mut LocalContext<'_>) {
    let waiting = &cx.facts.shared.forwarded;
    if !waiting.add(shard, &request.account, request.message) {
        let text = format!(
            "JetStream API queue limit reached, dropping requests of account '{}'",
            request.account
        );
        return cx.out.warn_rate_limited(&text);
    }

    let to = subject(shard, cx.facts);
    let Incoming { subject, reply, header, payload } = request.message;
    let message =
        Outgoing { to: to.as_bytes(), reply, header, ..Outgoing::to_peer(subject, payload) };
    if !cx.out.send(&cx.facts.settings.system_account, ClientId::API, message) {
        waiting.remove(shard, &request.account, request.message);
    }
}

/// Decodes a request that another shard has forwarded, and stops counting it as waiting.
pub(crate) fn receive<'a>(message: &'a Incoming, facts: &ClusterFacts) -> Option<Request<'a>> {
    let request = Request::new(message, request_info(message)?)?;
    facts.shared.forwarded.remove(facts.shard.index, &request.account, message);
    Some(request)
}

#[cfg(test)]
mod tests {
    use crate::shard::tests::sharding::{assert_all_served, with_streams};
    use crate::shard::tests::test_cluster::TestCluster;

    use serde_json::json;

    #[test]
    #[ignore = "long"]
    fn streams_are_spread_over_shards_and_recovered_after_the_shard_count_changes() {
        let mut cluster = with_streams([4, 2, 3], 16, 3);
        for server in 0..3 {
            let held: Vec<usize> = cluster
                .shards(server)
                .iter()
                .map(|shard| shard.engine().totals().streams)
                .collect();
            assert!(held[0] == 0 && held[1..].iter().all(|count| *count > 0), "{held:?}");
            assert_eq!(held.iter().sum::<usize>(), 16);
            assert_eq!(
                cluster
                    .meta_shard(server)
                    .meta_report(cluster.true_now())
                    .expect("a report")
                    .ha_assets,
                33
            );
        }
        assert_all_served(&mut cluster, 16);
        cluster
            .profiles
            .iter_mut()
            .zip([1, 5, 2])
            .for_each(|(profile, shards)| profile.shards = shards);
        cluster.restart_all(false);
        assert_all_served(&mut cluster, 16);
        assert!(!cluster.log().contains("orphan"), "{}", cluster.log());
    }

    /// Forwarding does not pause a client, and a full inbox would pause the publishers of all
    /// accounts.
    #[test]
    fn a_flood_of_requests_is_dropped_before_it_fills_the_inbox_of_a_shard() {
        let mut cluster = TestCluster::with_stream(json!({}));
        cluster.fill(0..1);
        let (inbox, body) =
            (cluster.subscribe(0, "answers"), format!(r#"{{"seq":1}}{}"#, " ".repeat(1 << 20)));
        (0..8).for_each(|_| cluster.publish(0, "$JS.API.STREAM.MSG.GET.S", "answers", "", &body));
        cluster.seconds(1);
        assert_eq!(cluster.take(inbox).len(), 4);
        assert_eq!(cluster.api(0, "STREAM.INFO.S", "")["state"]["messages"], 1);
    }
}

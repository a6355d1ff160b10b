//! The streams of all shards share one memory budget.

use super::sharding::{SHARDS, Server, nth_name_on};
use super::*;
use jetstream_store::memory_budget::MemoryBudget;

const LIMIT: u64 = 4 << 20;
const MESSAGE_BYTES: usize = 32 << 10;

fn server_with(names: &[String]) -> (Server, MemoryBudget) {
    let memory = MemoryBudget::new(LIMIT);
    let settings = Settings { memory_budget: memory.clone(), ..settings() };
    let disk = Arc::new(SimDisk::new(1));
    let mut server = Server::with(SHARDS, disk, &settings, AccountLimits::UNLIMITED);
    for name in names {
        assert_eq!(server.create(name, ""), 0);
    }
    (server, memory)
}

fn publish(server: &mut Server, name: &str) -> Value {
    let reply = server.send_in("$G", name, &"x".repeat(MESSAGE_BYTES));
    server.respond(&reply)
}

#[test]
#[ignore = "long"]
fn many_streams_stay_within_the_memory_budget_without_refusing_publishes() {
    let names = Vec::from_iter((0..12).map(|n| nth_name_on(n % SHARDS, n / SHARDS)));
    let (mut server, memory) = server_with(&names);
    for sequence in 1..=24 {
        for name in &names {
            assert_eq!(publish(&mut server, name)["seq"], sequence);
            assert!(memory.used() <= LIMIT, "{:?}", memory.report());
        }
    }
    assert!(memory.rounds() > 0);

    for name in &names {
        let found = server.api(&format!("STREAM.MSG.GET.{name}"), r#"{"seq":1}"#);
        assert_eq!(found["message"]["seq"], 1);
        assert!(memory.used() <= LIMIT, "{:?}", memory.report());
        assert_eq!(code(&server.api(&format!("STREAM.DELETE.{name}"), "")), 0);
    }
    assert_eq!(memory.used(), 0);
}

#[test]
fn an_idle_stream_on_an_idle_shard_gives_its_memory_to_a_busy_stream() {
    let [idle, busy] = [0, 1].map(|shard| nth_name_on(shard, 0));
    let (mut server, memory) = server_with(&[idle.clone(), busy.clone()]);
    (0..32).for_each(|_| _ = publish(&mut server, &idle));
    assert!(memory.rounds() == 0 && memory.used() > 1 << 20);

    // Only the shard of the busy stream has turns, so no timer of the idle stream runs.
    for _ in 0..200 {
        server.now = server.now.saturating_add(Duration::from_millis(25));
        server.send_in("$G", &busy, &"x".repeat(MESSAGE_BYTES));
        let (shard, world) = &mut server.shards[1];
        shard.commit(server.now, world);
        server.deliver_from(1);
    }
    let (shard, _) = &mut server.shards[0];
    let id = shard.hosted("$G", &idle).expect("the stream");
    assert_eq!(
        shard
            .replica(id)
            .expect("the stream")
            .store()
            .free()
            .and_then(|it| it.eviction_rank(server.now.steady)),
        None
    );
}

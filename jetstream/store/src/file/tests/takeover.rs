//! Stores that are taken over from a Go server, or by a Go server.

use super::*;

impl Rig {
    /// Stops with an index file, but without tombstones for the messages that limits have
    /// displaced.
    pub(super) fn stop_like_go(&mut self) {
        let store = self.store();
        store.sync().unwrap();
        store.pin_last_blocks().unwrap();
        let mut file = store.index_content().encode();
        if let Some(key) = store.keys.stream_key() {
            file = key.seal(&file, &mut |bytes| bytes.fill(7));
        }
        file.extend(store.name_hash.sum(&file));
        self.close_roughly();
        self.write_file("index.db", &file);
    }
}

/// A stopped bucket in which message 3 has replaced message 2.
fn bucket_of_go(block_size: u64) -> Rig {
    let mut rig = Rig::small(block_size, |config| config.max_msgs_per_subject = 1);
    rig.put("foo", "payload");
    rig.put_many("key", 2);
    rig.stop_like_go();
    rig
}

#[test]
fn a_key_removed_from_a_store_written_by_go_stays_removed_after_a_kill() {
    for block_size in [0, 80] {
        let mut rig = bucket_of_go(block_size);
        rig.open();
        rig.remove(3);
        rig.reopen();
        rig.put("bar", "payload");
        rig.kill_after_sync();
        assert_eq!(rig.sequences(), [1, 4]);
    }
}

#[test]
fn takeover_of_a_go_servers_store_writes_each_tombstone_only_once() {
    let mut rig = bucket_of_go(0);
    rig.open();
    rig.stop_like_go();
    rig.open();
    assert_eq!(rig.read_file("1.blk").len(), 3 * 40 + 30);

    rig.reopen();
    assert!(rig.loaded().is_empty());
}

#[test]
fn deletes_in_a_stale_index_apply_only_to_blocks_that_match_the_index() {
    let index = bucket_of_go(0).read_file("index.db");
    for (subject, expected) in [("key", vec![1, 3, 4]), ("new", vec![1, 2, 3, 4])] {
        // The limit has been lifted, so it does not explain the removal.
        let mut rig = Rig::new();
        rig.put("foo", "payload");
        rig.put_many(subject, 3);
        rig.store().sync().unwrap();
        rig.close_roughly();
        rig.write_file("index.db", &index);

        rig.open();
        rig.lose_index();
        assert_eq!(rig.sequences(), expected);
    }
}

/// After a kill, a Go server enforces the stream's limits before the limit per subject.
#[test]
fn recovery_after_a_kill_does_not_evict_extra_messages_under_combined_limits() {
    for limits in [(10, -1), (-1, 400), (10, 400)] {
        for is_replica in [false, true] {
            let mut rig = Rig::with(|config| {
                (config.max_msgs, config.max_bytes) = limits;
                config.max_msgs_per_subject = 1;
            });
            rig.store().set_replicated(is_replica);
            rig.put("foo", "payload");
            rig.put_many("hot", 10);

            rig.config.max_msgs_per_subject = -1;
            rig.kill_after_sync();
            assert_eq!(rig.sequences(), [1, 11], "{limits:?}");
        }
    }
}

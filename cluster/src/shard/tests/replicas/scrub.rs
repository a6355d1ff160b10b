use crate::shard::tests::repair::{at_rest, counts, damage, payloads};
use crate::shard::tests::script::text;
use jetstream_disk::Disk;
use serde_json::json;
use std::path::Path;

#[test]
#[ignore = "long"]
fn the_scrub_finds_corruption_and_only_the_corrupt_messages_are_fetched() {
    let mut cluster = at_rest(json!({}));
    let advisories = cluster.subscribe(0, "$JS.EVENT.ADVISORY.STREAM.*.S");
    [0, 7, 19].into_iter().for_each(|number| damage(&cluster, 1, number));
    cluster.seconds(500);
    assert_eq!(counts(&mut cluster), [(0, 0), (3, 0), (0, 0)], "{}", cluster.log());
    let told = cluster.take(advisories).into_iter().map(|advisory| text(&advisory.subject));
    let told: Vec<String> = told.filter(|subject| subject.contains("REPLICA")).collect();
    assert_eq!(
        told,
        ["DAMAGED", "REPAIRED"].map(|kind| format!("$JS.EVENT.ADVISORY.STREAM.REPLICA_{kind}.S"))
    );
    assert_eq!(cluster.content("S"), payloads());
    // The repaired messages are also in the files.
    cluster.kill(1, true);
    cluster.disk(1).remove_file(Path::new("/js/A/streams/S/msgs/index.db")).ok();
    cluster.start(1);
    assert_eq!(cluster.content("S"), payloads());
    assert_eq!(counts(&mut cluster), [(0, 0); 3]);
}

//! Decodes arbitrary bytes as a restore point, both as the raw file and as its decompressed
//! content. A restore point must survive encoding and decoding.
#![no_main]

use jetstream_store::file::compression::StreamEncoder;
use libfuzzer_sys::fuzz_target;
use nats_backup::Point;

fuzz_target!(|data: &[u8]| {
    let mut encoder = StreamEncoder::default();
    let mut compressed = Vec::new();
    encoder.write(data, &mut compressed);
    encoder.finish(&mut compressed);

    for point in [data, &compressed].into_iter().flat_map(Point::decode) {
        assert!(!point.stream().contains(['/', '.', ' ', '\n']));
        let encoded = point.encode().expect("a small point is encoded");
        let again = Point::decode(&encoded).expect("an encoded point is decoded");
        assert_eq!(again.stream(), point.stream());
    }
});

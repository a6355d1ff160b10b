//! Decodes arbitrary bytes as a consumer's state. A state that decodes must survive encoding and
//! decoding unchanged, except for entries that the format cannot distinguish from absent entries.
#![no_main]

use jetstream_consumer::store::codec;
use jetstream_util::time::Timestamp;
use libfuzzer_sys::fuzz_target;

fuzz_target!(|bytes: &[u8]| {
    let Ok(mut state) = codec::decode(bytes) else { return };
    // The format does not preserve times that are too far apart to encode their difference.
    let now = Timestamp::from_seconds(1_700_000_000);
    let floor = state.ack_floor.stream;
    state.redelivered.remove(&floor);
    assert_eq!(codec::decode(&codec::encode(&state, now)), Ok(state));
});

//! Decodes arbitrary bytes as a replicated stream state. A state that decodes must survive encoding
//! and decoding unchanged, except in the cases where the format omits the deleted sequences.
#![no_main]

use jetstream_store::deletes::{ReplicatedState, count_deleted};
use libfuzzer_sys::fuzz_target;

fuzz_target!(|bytes: &[u8]| {
    let Ok(mut state) = ReplicatedState::decode(bytes) else { return };
    assert!(ReplicatedState::is_encoded(bytes));
    if state.last <= state.first || count_deleted(&state.deleted) == 0 {
        state.deleted.clear();
    }
    assert_eq!(ReplicatedState::decode(&state.encode()), Ok(state));
});

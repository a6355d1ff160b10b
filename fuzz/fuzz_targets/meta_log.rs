//! Decodes arbitrary bytes as an operation of the meta group's log. An operation that decodes must
//! survive encoding and decoding unchanged, and the state after applying it must survive a snapshot
//! and a restore.
#![no_main]

use cluster::meta::Assignments;
use cluster::meta::op::Op;
use libfuzzer_sys::fuzz_target;

fuzz_target!(|data: &[u8]| {
    let mut state = Assignments::default();
    if let Ok(op) = Op::decode(data) {
        assert_eq!(Op::decode(&op.encode()).as_ref(), Ok(&op));
        // A server skips nameless operations.
        if !op.is_nameless() {
            state.apply(op);
        }
        let mut again = Assignments::default();
        again.restore(&state.snapshot()).expect("its own snapshot");
        assert_eq!(again.snapshot(), state.snapshot());
    }
    let before = state.clone();
    if state.restore(data).is_err() {
        assert_eq!(state, before);
    }
});

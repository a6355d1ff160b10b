//! Any bytes are an operation of the meta group's log or an error, and what is understood means the same
//! when it is written back: applied, and as part of a snapshot.
#![no_main]

use cluster::meta::Assignments;
use cluster::meta::op::Op;
use libfuzzer_sys::fuzz_target;

fuzz_target!(|data: &[u8]| {
    let mut state = Assignments::default();
    if let Ok(op) = Op::decode(data) {
        assert_eq!(Op::decode(&op.encode()).as_ref(), Ok(&op));
        state.apply(op);
        // The first round trip drops a `client` that has no fields left, so the second one is compared.
        let restored = |snapshot: &[u8]| {
            let mut again = Assignments::default();
            again.restore(snapshot).expect("its own snapshot");
            again.snapshot()
        };
        let first = restored(&state.snapshot());
        assert_eq!(restored(&first), first);
    }
    let before = state.clone();
    if state.restore(data).is_err() {
        assert_eq!(state, before);
    }
});

//! Simulates a whole RAFT group, with the first eight input bytes as the seed. No confirmed entry
//! may be lost, and the group must work again after all faults have ended.
#![no_main]

use cluster_raft::sim::{Options, run};
use libfuzzer_sys::fuzz_target;

fuzz_target!(|bytes: &[u8]| {
    let Some(seed) = bytes.first_chunk() else { return };
    let options = Options { steps: 3000, ..Options::new(u64::from_le_bytes(*seed)) };
    if let Err(failure) = run(&options) {
        panic!("{failure}");
    }
});

//! Decodes arbitrary bytes as a time wheel. A wheel that decodes must survive encoding and decoding
//! unchanged, and all its entries must expire.
#![no_main]

use jetstream_store::timewheel::TimeWheel;
use jetstream_util::time::Timestamp;
use libfuzzer_sys::fuzz_target;

fuzz_target!(|bytes: &[u8]| {
    let Ok((mut wheel, high)) = TimeWheel::decode(bytes) else { return };
    assert_eq!(TimeWheel::decode(&wheel.encode(high)), Ok((wheel.clone(), high)));
    let expired: Vec<_> = wheel.expired(Timestamp::from_nanos(i64::MAX)).collect();
    assert!(expired.is_sorted_by_key(|(sequence, expiry)| (*expiry, *sequence)));
    assert!(expired.into_iter().all(|(sequence, expiry)| wheel.remove(sequence, expiry)));
    assert!(wheel.is_empty());
});

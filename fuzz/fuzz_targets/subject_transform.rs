//! Checks subject transforms with an arbitrary source, destination and subject. A valid transform
//! must apply to exactly the subjects that its source matches, and the reverse transform must
//! restore the original subject.

#![no_main]

use libfuzzer_sys::fuzz_target;
use sublist::subject::{is_subset_match, is_valid_literal_subject};
use sublist::transform::{SubjectTransform, TransformError, validate_mapping};

fuzz_target!(|input: (Vec<u8>, Vec<u8>, Vec<u8>, u32)| {
    let (source, destination, subject, bits) = input;
    if validate_mapping(&source, &destination).is_ok() {
        assert!(SubjectTransform::new(&source, &destination).is_ok());
    }
    let strict = SubjectTransform::new_strict(&source, &destination);
    let Ok(Some(transform)) = SubjectTransform::new(&source, &destination) else {
        assert!(!matches!(strict, Ok(Some(_))), "strict accepts no more than lenient does");
        return;
    };
    // Must not panic, whatever the subject.
    transform.transform(&subject, || bits);
    let takes_all = transform.source() == b">" && transform.destination() == b">";
    let applies =
        is_valid_literal_subject(&subject) && is_subset_match(&subject, transform.source());
    let result = transform.match_subject(&subject, || bits);
    let matched = matches!(result, Ok(_) | Err(TransformError::ResultTooLong));
    assert_eq!(matched, applies || takes_all);
    // The reverse transform cannot restore source tokens that look like functions, or that match
    // more than their literal text.
    let plain = source
        .split(|&b| b == b'.')
        .all(|token| token == b"*" || !token.iter().any(|b| b"*${".contains(b)));
    if let (true, Ok(there), Ok(Some(_)), Some(reverse)) =
        (plain, result, strict, transform.reverse())
    {
        if let Ok(back) = reverse.match_subject(&there, || bits) {
            assert_eq!(back, subject);
        }
    }
});

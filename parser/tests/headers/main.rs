//! Checks edits of arbitrary, even malformed, header blocks against an independent parser.

mod reparse;

use proptest::prelude::*;

proptest! {
    #![proptest_config(ProptestConfig::with_cases(3000))]

    #[test]
    fn an_edit_changes_only_the_field_that_it_names(
        header in "(NATS/1\\.0( 503)?(\r\n)?)?(a:|ab:|A:|b:|\r\n|\r\n|[a: \t\r\n]){0,14}(\r\n){0,2}",
        value in "[a: \t\r\n]{0,5}",
    ) {
        reparse::check(header.as_bytes(), b"a", value.as_bytes());
    }
}

//! Runs the conformance tests on the file store: unencrypted, compressed, encrypted with both
//! ciphers, and with blocks so small that most tests span several blocks.

use std::path::Path;
use std::sync::Arc;

use super::{Rig, TestRandom};
use crate::Store;
use crate::conformance;
use crate::conformance::{Maker, START};
use crate::file::encryption::{Cipher, EncryptionConfig};
use crate::file::{FileStore, FileStoreOptions};
use jetstream_api::config::{StorageType, StoreCompression, StreamConfig};
use jetstream_disk::SimDisk;
use jetstream_util::time::DateTime;

/// Runs a conformance test on every variant of the file store.
fn on_every_form(behaviour: fn(Maker<'_>)) {
    for (block_size, cache_bytes) in [(0, 1 << 20), (400, 1)] {
        for cipher in [None, Some(Cipher::ChaCha), Some(Cipher::Aes)] {
            for compression in [StoreCompression::None, StoreCompression::S2] {
                behaviour(&|config: StreamConfig| -> Box<dyn Store> {
                    let config = StreamConfig { storage: StorageType::File, compression, ..config };
                    let created = DateTime::parse("2024-01-01T00:00:00Z").unwrap();
                    let mut options = FileStoreOptions::new(
                        Arc::new(SimDisk::new(3)),
                        Path::new(&Rig::dir()),
                        created,
                        Box::new(TestRandom(5)),
                    );
                    options.block_size = block_size;
                    options.memory = super::budget_for(cache_bytes);
                    options.encryption =
                        cipher.map(|cipher| EncryptionConfig::new("key", "$G", cipher));
                    Box::new(FileStore::open(options, config, START).unwrap())
                });
            }
        }
    }
}

#[test]
fn stored_message_reads_back() {
    on_every_form(conformance::stored_message_reads_back);
}

#[test]
fn max_msgs_evicts_the_oldest_message() {
    on_every_form(conformance::max_msgs_evicts_the_oldest_message);
}

#[test]
fn raw_message_must_have_the_next_sequence() {
    on_every_form(conformance::raw_message_must_have_the_next_sequence);
}

#[test]
fn discard_new_refuses_publishes_but_accepts_replicated_messages() {
    on_every_form(conformance::discard_new_refuses_publishes_but_accepts_replicated_messages);
}

#[test]
fn bytes_limit_with_discard_new_refuses_new_messages_and_keeps_stored_ones() {
    on_every_form(
        conformance::bytes_limit_with_discard_new_refuses_new_messages_and_keeps_stored_ones,
    );
}

#[test]
fn lowering_limits_removes_no_message_with_discard_new() {
    on_every_form(conformance::lowering_limits_removes_no_message_with_discard_new);
}

#[test]
fn lowering_the_subject_limit_removes_no_message_with_discard_new_per_subject() {
    on_every_form(
        conformance::lowering_the_subject_limit_removes_no_message_with_discard_new_per_subject,
    );
}

#[test]
fn discard_new_per_subject_accepts_a_rollup() {
    on_every_form(conformance::discard_new_per_subject_accepts_a_rollup);
}

#[test]
fn subject_limit_is_enforced_when_set_or_lowered() {
    on_every_form(conformance::subject_limit_is_enforced_when_set_or_lowered);
}

#[test]
#[ignore = "long"]
fn lowering_max_msgs_per_subject_keeps_the_newest_remaining_message() {
    on_every_form(conformance::lowering_max_msgs_per_subject_keeps_the_newest_remaining_message);
}

#[test]
fn initial_first_sequence_is_honoured() {
    on_every_form(conformance::initial_first_sequence_is_honoured);
}

#[test]
fn state_lists_only_deleted_sequences_between_the_first_and_the_last_sequence() {
    on_every_form(
        conformance::state_lists_only_deleted_sequences_between_the_first_and_the_last_sequence,
    );
}

#[test]
fn removing_all_messages_sets_first_seq_to_last_seq_plus_one() {
    on_every_form(conformance::removing_all_messages_sets_first_seq_to_last_seq_plus_one);
}

#[test]
fn removal_effects_report_the_removed_messages() {
    on_every_form(conformance::removal_effects_report_the_removed_messages);
}

#[test]
fn purge_keeps_the_last_sequence() {
    on_every_form(conformance::purge_keeps_the_last_sequence);
}

#[test]
fn purge_of_an_unused_store_sets_first_seq_to_one() {
    on_every_form(conformance::purge_of_an_unused_store_sets_first_seq_to_one);
}

#[test]
fn purge_up_to_sequence_one_removes_no_message() {
    on_every_form(conformance::purge_up_to_sequence_one_removes_no_message);
}

#[test]
fn purge_of_a_subject_removes_only_the_messages_on_that_subject() {
    on_every_form(conformance::purge_of_a_subject_removes_only_the_messages_on_that_subject);
}

#[test]
fn purge_with_keep_retains_the_newest_remaining_messages() {
    on_every_form(conformance::purge_with_keep_retains_the_newest_remaining_messages);
}

#[test]
fn purge_up_to_a_deleted_sequence_removes_all_earlier_messages() {
    on_every_form(conformance::purge_up_to_a_deleted_sequence_removes_all_earlier_messages);
}

#[test]
fn compact_advances_first_seq_past_deleted_messages() {
    on_every_form(conformance::compact_advances_first_seq_past_deleted_messages);
}

#[test]
fn compact_over_a_fully_deleted_range_empties_the_store() {
    on_every_form(conformance::compact_over_a_fully_deleted_range_empties_the_store);
}

#[test]
fn compact_past_the_end_sets_the_next_sequence() {
    on_every_form(conformance::compact_past_the_end_sets_the_next_sequence);
}

#[test]
#[ignore = "long"]
fn compact_lowers_num_subjects_by_the_subjects_that_it_empties() {
    on_every_form(conformance::compact_lowers_num_subjects_by_the_subjects_that_it_empties);
}

#[test]
fn truncate_removes_all_messages_above_the_given_sequence() {
    on_every_form(conformance::truncate_removes_all_messages_above_the_given_sequence);
}

#[test]
#[ignore = "long"]
fn truncate_to_zero_resets_the_store() {
    on_every_form(conformance::truncate_to_zero_resets_the_store);
}

#[test]
fn truncate_to_a_removed_message_keeps_its_sequence_as_the_last() {
    on_every_form(conformance::truncate_to_a_removed_message_keeps_its_sequence_as_the_last);
}

#[test]
fn skip_advances_the_last_sequence_without_storing_a_message() {
    on_every_form(conformance::skip_advances_the_last_sequence_without_storing_a_message);
}

#[test]
fn skip_sets_the_last_timestamp_only_if_it_is_unset() {
    on_every_form(conformance::skip_sets_the_last_timestamp_only_if_it_is_unset);
}

#[test]
fn skipping_a_message_without_interest_updates_the_last_timestamp() {
    on_every_form(conformance::skipping_a_message_without_interest_updates_the_last_timestamp);
}

#[test]
#[ignore = "long"]
fn load_next_finds_messages_that_match_any_of_several_filters() {
    on_every_form(conformance::load_next_finds_messages_that_match_any_of_several_filters);
}

#[test]
fn load_next_with_a_wildcard_finds_a_match_after_many_other_subjects() {
    on_every_form(conformance::load_next_with_a_wildcard_finds_a_match_after_many_other_subjects);
}

#[test]
fn load_next_finds_the_first_match_at_or_after_the_start_sequence() {
    on_every_form(conformance::load_next_finds_the_first_match_at_or_after_the_start_sequence);
}

#[test]
fn load_previous_finds_the_last_match_at_or_before_the_start_sequence() {
    on_every_form(conformance::load_previous_finds_the_last_match_at_or_before_the_start_sequence);
}

#[test]
fn first_and_last_sequence_of_a_subject_are_updated_by_every_removal() {
    on_every_form(conformance::first_and_last_sequence_of_a_subject_are_updated_by_every_removal);
}

#[test]
fn multi_last_sequences_returns_the_last_sequence_of_each_matching_subject() {
    on_every_form(
        conformance::multi_last_sequences_returns_the_last_sequence_of_each_matching_subject,
    );
}

#[test]
fn multi_last_sequences_fails_if_more_subjects_match_than_allowed() {
    on_every_form(conformance::multi_last_sequences_fails_if_more_subjects_match_than_allowed);
}

#[test]
fn last_message_of_a_subject_is_updated_by_removals() {
    on_every_form(conformance::last_message_of_a_subject_is_updated_by_removals);
}

#[test]
#[ignore = "long"]
fn num_pending_matches_a_full_scan() {
    on_every_form(conformance::num_pending_matches_a_full_scan);
}

#[test]
fn num_pending_with_last_per_subject_counts_each_subject_once() {
    on_every_form(conformance::num_pending_with_last_per_subject_counts_each_subject_once);
}

#[test]
fn lookup_by_time_skips_deleted_messages() {
    on_every_form(conformance::lookup_by_time_skips_deleted_messages);
}

#[test]
fn sealed_store_expires_ttl_messages_only_on_a_committed_expiry() {
    on_every_form(conformance::sealed_store_expires_ttl_messages_only_on_a_committed_expiry);
}

#[test]
fn message_ttl_applies_only_while_allow_msg_ttl_is_set() {
    on_every_form(conformance::message_ttl_applies_only_while_allow_msg_ttl_is_set);
}

#[test]
fn max_age_removes_all_messages_except_those_with_ttl_never() {
    on_every_form(conformance::max_age_removes_all_messages_except_those_with_ttl_never);
}

#[test]
fn the_last_expired_message_of_a_subject_is_replaced_by_a_delete_marker() {
    on_every_form(
        conformance::the_last_expired_message_of_a_subject_is_replaced_by_a_delete_marker,
    );
}

#[test]
fn delete_marker_is_proposed_again_after_a_leader_change() {
    on_every_form(conformance::delete_marker_is_proposed_again_after_a_leader_change);
}

#[test]
fn schedule_is_published_and_rearmed() {
    on_every_form(conformance::schedule_is_published_and_rearmed);
}

#[test]
#[ignore = "long"]
fn replicated_state_lists_all_deletes() {
    on_every_form(conformance::replicated_state_lists_all_deletes);
}

#[test]
fn deletes_from_another_replica_are_applied() {
    on_every_form(conformance::deletes_from_another_replica_are_applied);
}

#[test]
fn closed_store_refuses_calls() {
    on_every_form(conformance::closed_store_refuses_calls);
}

#[test]
#[ignore = "long"]
fn read_aborted_at_its_work_limit_does_not_affect_later_reads() {
    on_every_form(conformance::read_aborted_at_its_work_limit_does_not_affect_later_reads);
}

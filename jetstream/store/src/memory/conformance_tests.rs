//! Runs the conformance tests on the memory store.

use super::tests::make;
use crate::conformance;

#[test]
fn stored_message_reads_back() {
    conformance::stored_message_reads_back(&make);
}

#[test]
fn max_msgs_evicts_the_oldest_message() {
    conformance::max_msgs_evicts_the_oldest_message(&make);
}

#[test]
fn raw_message_must_have_the_next_sequence() {
    conformance::raw_message_must_have_the_next_sequence(&make);
}

#[test]
fn discard_new_refuses_publishes_but_accepts_replicated_messages() {
    conformance::discard_new_refuses_publishes_but_accepts_replicated_messages(&make);
}

#[test]
fn bytes_limit_with_discard_new_refuses_new_messages_and_keeps_stored_ones() {
    conformance::bytes_limit_with_discard_new_refuses_new_messages_and_keeps_stored_ones(&make);
}

#[test]
fn lowering_limits_removes_no_message_with_discard_new() {
    conformance::lowering_limits_removes_no_message_with_discard_new(&make);
}

#[test]
fn lowering_the_subject_limit_removes_no_message_with_discard_new_per_subject() {
    conformance::lowering_the_subject_limit_removes_no_message_with_discard_new_per_subject(&make);
}

#[test]
fn discard_new_per_subject_accepts_a_rollup() {
    conformance::discard_new_per_subject_accepts_a_rollup(&make);
}

#[test]
fn subject_limit_is_enforced_when_set_or_lowered() {
    conformance::subject_limit_is_enforced_when_set_or_lowered(&make);
}

#[test]
fn lowering_max_msgs_per_subject_keeps_the_newest_remaining_message() {
    conformance::lowering_max_msgs_per_subject_keeps_the_newest_remaining_message(&make);
}

#[test]
fn initial_first_sequence_is_honoured() {
    conformance::initial_first_sequence_is_honoured(&make);
}

#[test]
fn state_lists_only_deleted_sequences_between_the_first_and_the_last_sequence() {
    conformance::state_lists_only_deleted_sequences_between_the_first_and_the_last_sequence(&make);
}

#[test]
fn removing_all_messages_sets_first_seq_to_last_seq_plus_one() {
    conformance::removing_all_messages_sets_first_seq_to_last_seq_plus_one(&make);
}

#[test]
fn removal_effects_report_the_removed_messages() {
    conformance::removal_effects_report_the_removed_messages(&make);
}

#[test]
fn purge_keeps_the_last_sequence() {
    conformance::purge_keeps_the_last_sequence(&make);
}

#[test]
fn purge_of_an_unused_store_sets_first_seq_to_one() {
    conformance::purge_of_an_unused_store_sets_first_seq_to_one(&make);
}

#[test]
fn purge_up_to_sequence_one_removes_no_message() {
    conformance::purge_up_to_sequence_one_removes_no_message(&make);
}

#[test]
fn purge_of_a_subject_removes_only_the_messages_on_that_subject() {
    conformance::purge_of_a_subject_removes_only_the_messages_on_that_subject(&make);
}

#[test]
fn purge_with_keep_retains_the_newest_remaining_messages() {
    conformance::purge_with_keep_retains_the_newest_remaining_messages(&make);
}

#[test]
fn purge_up_to_a_deleted_sequence_removes_all_earlier_messages() {
    conformance::purge_up_to_a_deleted_sequence_removes_all_earlier_messages(&make);
}

#[test]
fn compact_advances_first_seq_past_deleted_messages() {
    conformance::compact_advances_first_seq_past_deleted_messages(&make);
}

#[test]
fn compact_over_a_fully_deleted_range_empties_the_store() {
    conformance::compact_over_a_fully_deleted_range_empties_the_store(&make);
}

#[test]
fn compact_past_the_end_sets_the_next_sequence() {
    conformance::compact_past_the_end_sets_the_next_sequence(&make);
}

#[test]
fn compact_lowers_num_subjects_by_the_subjects_that_it_empties() {
    conformance::compact_lowers_num_subjects_by_the_subjects_that_it_empties(&make);
}

#[test]
fn truncate_removes_all_messages_above_the_given_sequence() {
    conformance::truncate_removes_all_messages_above_the_given_sequence(&make);
}

#[test]
fn truncate_to_zero_resets_the_store() {
    conformance::truncate_to_zero_resets_the_store(&make);
}

#[test]
fn truncate_to_a_removed_message_keeps_its_sequence_as_the_last() {
    conformance::truncate_to_a_removed_message_keeps_its_sequence_as_the_last(&make);
}

#[test]
fn skip_advances_the_last_sequence_without_storing_a_message() {
    conformance::skip_advances_the_last_sequence_without_storing_a_message(&make);
}

#[test]
fn skip_sets_the_last_timestamp_only_if_it_is_unset() {
    conformance::skip_sets_the_last_timestamp_only_if_it_is_unset(&make);
}

#[test]
fn skipping_a_message_without_interest_updates_the_last_timestamp() {
    conformance::skipping_a_message_without_interest_updates_the_last_timestamp(&make);
}

#[test]
fn load_next_finds_messages_that_match_any_of_several_filters() {
    conformance::load_next_finds_messages_that_match_any_of_several_filters(&make);
}

#[test]
fn load_next_with_a_wildcard_finds_a_match_after_many_other_subjects() {
    conformance::load_next_with_a_wildcard_finds_a_match_after_many_other_subjects(&make);
}

#[test]
fn load_next_finds_the_first_match_at_or_after_the_start_sequence() {
    conformance::load_next_finds_the_first_match_at_or_after_the_start_sequence(&make);
}

#[test]
fn load_previous_finds_the_last_match_at_or_before_the_start_sequence() {
    conformance::load_previous_finds_the_last_match_at_or_before_the_start_sequence(&make);
}

#[test]
fn first_and_last_sequence_of_a_subject_are_updated_by_every_removal() {
    conformance::first_and_last_sequence_of_a_subject_are_updated_by_every_removal(&make);
}

#[test]
fn multi_last_sequences_returns_the_last_sequence_of_each_matching_subject() {
    conformance::multi_last_sequences_returns_the_last_sequence_of_each_matching_subject(&make);
}

#[test]
fn multi_last_sequences_fails_if_more_subjects_match_than_allowed() {
    conformance::multi_last_sequences_fails_if_more_subjects_match_than_allowed(&make);
}

#[test]
fn last_message_of_a_subject_is_updated_by_removals() {
    conformance::last_message_of_a_subject_is_updated_by_removals(&make);
}

#[test]
fn num_pending_matches_a_full_scan() {
    conformance::num_pending_matches_a_full_scan(&make);
}

#[test]
fn num_pending_with_last_per_subject_counts_each_subject_once() {
    conformance::num_pending_with_last_per_subject_counts_each_subject_once(&make);
}

#[test]
fn lookup_by_time_skips_deleted_messages() {
    conformance::lookup_by_time_skips_deleted_messages(&make);
}

#[test]
fn sealed_store_expires_ttl_messages_only_on_a_committed_expiry() {
    conformance::sealed_store_expires_ttl_messages_only_on_a_committed_expiry(&make);
}

#[test]
fn message_ttl_applies_only_while_allow_msg_ttl_is_set() {
    conformance::message_ttl_applies_only_while_allow_msg_ttl_is_set(&make);
}

#[test]
fn max_age_removes_all_messages_except_those_with_ttl_never() {
    conformance::max_age_removes_all_messages_except_those_with_ttl_never(&make);
}

#[test]
fn the_last_expired_message_of_a_subject_is_replaced_by_a_delete_marker() {
    conformance::the_last_expired_message_of_a_subject_is_replaced_by_a_delete_marker(&make);
}

#[test]
fn delete_marker_is_proposed_again_after_a_leader_change() {
    conformance::delete_marker_is_proposed_again_after_a_leader_change(&make);
}

#[test]
fn schedule_is_published_and_rearmed() {
    conformance::schedule_is_published_and_rearmed(&make);
}

#[test]
fn replicated_state_lists_all_deletes() {
    conformance::replicated_state_lists_all_deletes(&make);
}

#[test]
fn deletes_from_another_replica_are_applied() {
    conformance::deletes_from_another_replica_are_applied(&make);
}

#[test]
fn closed_store_refuses_calls() {
    conformance::closed_store_refuses_calls(&make);
}

#[test]
fn read_aborted_at_its_work_limit_does_not_affect_later_reads() {
    conformance::read_aborted_at_its_work_limit_does_not_affect_later_reads(&make);
}

//! A plain SQLite file is followed while applications write to it. The cases are in
//! `followed_*.py` and `capture_costs.py`.

use maniac_sql_tests::python::run_cases;

#[test]
fn checkpoints_proceed_and_lose_nothing() {
    run_cases(
        "follow/followed_files.py",
        &[
            "checkpoints",
            "the_wal_restarts",
            "a_long_reader",
            "a_connection_per_request",
        ],
    );
}

#[test]
fn only_the_index_says_what_is_committed() {
    run_cases(
        "follow/followed_files.py",
        &[
            "a_commit_whose_fsync_failed",
            "spills_and_savepoints",
            "frames_without_a_checksum",
            "commits_that_change_nothing",
        ],
    );
}

#[test]
fn files_change_their_size() {
    run_cases(
        "follow/followed_files.py",
        &["a_shrinking_file", "page_sizes", "another_page_size"],
    );
}

#[test]
fn a_gap_is_one_marked_version() {
    run_cases(
        "follow/followed_files.py",
        &[
            "commits_while_the_capture_is_down",
            "a_replaced_file",
            "an_overwrite_after_a_checkpoint",
            "an_overwrite_beside_a_checkpointed_wal",
            "overlapping_writers",
            "a_recovery_that_takes_commits_back",
            "a_standby_takes_over",
        ],
    );
}

#[test]
fn smoke_crashes_of_the_application_are_followed() {
    run_cases(
        "follow/followed_files.py",
        &["a_crashed_application", "a_torn_index_header"],
    );
}

#[test]
fn the_application_is_not_harmed() {
    run_cases(
        "follow/followed_files.py",
        &[
            "a_suspended_capture",
            "the_same_process_has_the_file_open",
            "nothing_is_written",
            "a_deleted_store",
        ],
    );
}

#[test]
fn smoke_a_rollback_journal_is_followed() {
    run_cases(
        "follow/followed_files.py",
        &[
            "a_rollback_journal",
            "a_journal_says_what_to_read",
            "exclusive_locking_with_a_journal",
        ],
    );
}

#[test]
fn the_last_close_deletes_the_wal() {
    run_cases(
        "follow/followed_files.py",
        &[
            "a_deleted_wal_is_read",
            "the_closed_file_is_the_applications",
        ],
    );
}

#[test]
fn a_wal_needs_no_index() {
    run_cases(
        "follow/followed_files.py",
        &[
            "a_wal_without_an_index",
            "an_invalid_commit_without_an_index",
        ],
    );
}

#[test]
fn a_comparison_survives_commits() {
    run_cases("follow/followed_files.py", &["a_comparison_beside_commits"]);
}

#[test]
fn a_stale_store_is_unhealthy() {
    run_cases(
        "follow/followed_files.py",
        &[
            "an_unprovable_state",
            "a_wal_that_is_deleted_in_use",
            "the_checks_are_repeated",
        ],
    );
}

#[test]
fn a_file_has_several_paths() {
    run_cases(
        "follow/followed_files.py",
        &["a_write_without_an_event", "a_replaced_directory"],
    );
}

#[test]
fn random_twins_have_a_wal() {
    run_cases("follow/followed_twins.py", &["wal"]);
}

#[test]
fn random_twins_have_a_rollback_journal() {
    run_cases("follow/followed_twins.py", &["delete"]);
}

#[test]
fn random_twins_switch_modes() {
    run_cases("follow/followed_twins.py", &["all_modes"]);
}

#[test]
fn random_twins_have_no_file_events_in_a_namespace() {
    run_cases("follow/followed_twins.py", &["without_events"]);
}

#[test]
fn random_corruption_of_logs_is_read_as_by_sqlite() {
    run_cases("follow/followed_logs.py", &["wal", "journal"]);
}

#[test]
fn a_suspended_capture_is_reported() {
    run_cases("follow/followed_files.py", &["an_unresponsive_capture"]);
}

#[test]
fn unsuitable_files_are_refused() {
    run_cases(
        "follow/followed_files.py",
        &[
            "refusals",
            "an_unfinished_copy",
            "an_unrecorded_last_commit",
        ],
    );
}

#[test]
fn random_writers_are_killed() {
    run_cases("follow/followed_writers.py", &["killed_writers"]);
}

#[test]
fn random_captures_are_killed() {
    run_cases("follow/followed_writers.py", &["killed_captures"]);
}

#[test]
fn random_writers_have_a_rollback_journal() {
    run_cases("follow/followed_writers.py", &["rollback_journal"]);
}

#[test]
fn fossil_is_mirrored() {
    run_cases("follow/followed_programs.py", &["fossil"]);
}

#[test]
fn pocketbase_is_mirrored() {
    run_cases("follow/followed_programs.py", &["pocketbase"]);
}

#[test]
fn other_mounts_and_missing_events_lose_nothing_in_a_namespace() {
    run_cases(
        "follow/followed_files.py",
        &["another_mount_point", "a_reset_index_without_events"],
    );
}

#[test]
fn random_twins_restart_their_capture() {
    run_cases("follow/followed_twins.py", &["restarts"]);
}

#[test]
#[ignore = "it repeats a test in another configuration; `make torture` runs it"]
fn random_twins_restart_without_file_events_in_a_namespace() {
    run_cases("follow/followed_twins.py", &["restarts_without_events"]);
}

#[test]
fn a_restart_reads_what_may_have_changed() {
    run_cases(
        "follow/capture_costs.py",
        &[
            "an_unchanged_file_is_not_read",
            "only_the_wal_is_read",
            "a_lost_wal_takes_its_commits_back",
            "another_head_is_compared",
            "corruption_is_found_after_a_restart",
        ],
    );
}

#[test]
fn a_reboot_is_compared_in_a_namespace() {
    run_cases("follow/capture_costs.py", &["a_reboot_is_compared"]);
}

#[test]
fn a_restart_is_verified_in_the_background() {
    run_cases(
        "follow/capture_costs.py",
        &[
            "a_write_through_a_mapping_is_found",
            "the_background_comparison_survives_commits",
        ],
    );
}

#[test]
fn a_long_step_is_no_hang() {
    run_cases(
        "follow/capture_costs.py",
        &["waiting_for_a_checkpoint_is_no_hang"],
    );
}

#[test]
fn a_stuck_step_is_reported() {
    run_cases("follow/capture_costs.py", &["a_stuck_thread_is_reported"]);
}

#[test]
fn an_interrupted_first_copy_leaves_no_waste() {
    run_cases("follow/capture_costs.py", &["an_interrupted_first_copy"]);
}

#[test]
fn the_history_is_compressed() {
    run_cases(
        "follow/capture_costs.py",
        &["history_of_many_indexes", "commands_compress_the_history"],
    );
}

#[test]
fn commits_that_nobody_waits_for_are_read_in_batches() {
    run_cases(
        "follow/capture_costs.py",
        &[
            "each_commit_of_a_batch_is_a_version",
            "a_command_on_the_store_ends_a_batch",
            "a_checkpoint_ends_a_batch",
            "the_last_close_ends_a_batch",
        ],
    );
}

//! A capture leaves disk space to its application, and nothing is silently corrupt or stale. The
//! cases are in `capture_health.py`. Those about space need `unshare -rm`.

use maniac_sql_tests::python::run_cases;

#[test]
fn the_application_gets_the_last_free_space_in_a_namespace() {
    run_cases(
        "follow/capture_health.py",
        &[
            "a_first_copy_that_does_not_fit",
            "an_outage_pauses_the_capture",
        ],
    );
}

#[test]
fn history_makes_way_in_a_namespace() {
    run_cases(
        "follow/capture_health.py",
        &[
            "history_at_the_limit_is_pruned",
            "a_rewrite_that_barely_fits",
            "a_store_records_uploads_on_a_full_disk",
        ],
    );
}

#[test]
fn corruption_is_reported() {
    run_cases(
        "follow/capture_health.py",
        &[
            "the_last_sound_version_is_kept",
            "corruption_in_a_transaction",
            "corruption_without_a_capture",
        ],
    );
}

#[test]
fn the_check_follows_each_change() {
    run_cases(
        "follow/capture_health.py",
        &["the_check_follows_each_change"],
    );
}

#[test]
fn unknown_strict_types_are_refused() {
    run_cases("follow/capture_health.py", &["unknown_strict_types"]);
}

#[test]
fn connections_stay_current() {
    run_cases("follow/capture_health.py", &["connections_stay_current"]);
}

#[test]
fn idle_stores_share_threads() {
    run_cases("follow/capture_health.py", &["idle_stores_share_threads"]);
}

#[test]
#[ignore = "needs bindfs and /dev/fuse; make torture runs this"]
fn a_fuse_mount_is_reported() {
    run_cases("follow/capture_health.py", &["a_fuse_mount"]);
}

//! Leases, handovers and diverged histories. The cases are in `deployments.py`.

use maniac_sql_tests::python::run_cases;

#[test]
fn random_deployments_lose_no_commit() {
    run_cases("remote/deployments.py", &["random_deployments"]);
}

#[test]
fn a_lease_is_resumed_and_handed_over() {
    run_cases(
        "remote/deployments.py",
        &["the_same_store_resumes", "handovers"],
    );
}

#[test]
fn a_second_capture_stands_by() {
    run_cases("remote/deployments.py", &["captures_stand_by"]);
}

#[test]
fn only_an_empty_prefix_starts_empty() {
    run_cases("remote/deployments.py", &["first_starts"]);
}

#[test]
fn abandoned_history_is_kept() {
    run_cases(
        "remote/deployments.py",
        &[
            "a_file_goes_back_in_time",
            "a_store_goes_back_in_time",
            "a_restored_store_gets_another_key",
        ],
    );
}

#[test]
fn the_recipes_run_in_a_namespace() {
    run_cases("remote/deployments.py", &["recipes"]);
}

#[test]
fn smoke_the_application_gets_the_intended_file() {
    run_cases(
        "remote/deployments.py",
        &["a_stale_disk_goes_back_in_time", "a_link_to_a_new_volume"],
    );
}

#[test]
fn a_handover_needs_a_complete_bucket() {
    run_cases(
        "remote/deployments.py",
        &["lost_objects", "a_paused_owner_keeps_its_application"],
    );
}

#[test]
fn no_application_outlives_its_backup() {
    run_cases("remote/deployments.py", &["a_kill_ends_the_process_group"]);
}

#[test]
fn the_application_outlasts_its_worker_and_its_store() {
    run_cases(
        "remote/supervision.py",
        &["a_worker_is_restarted", "a_running_store_is_rebuilt"],
    );
}

#[test]
fn a_rebuild_needs_a_current_file_and_reports_its_losses() {
    run_cases(
        "remote/supervision.py",
        &[
            "only_a_current_file_is_trusted",
            "a_store_that_was_made_writable_is_kept",
            "losses_are_reported",
        ],
    );
}

#[test]
fn a_start_needs_its_ports_and_by_default_its_bucket() {
    run_cases(
        "remote/supervision.py",
        &["ports_come_first", "starts_during_an_outage"],
    );
}

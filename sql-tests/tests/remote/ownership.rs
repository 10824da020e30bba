//! Who owns a prefix after clones, outages and restores. The cases are in `ownership.py`.

use maniac_sql_tests::python::run_cases;

fn run(cases: &[&str]) {
    run_cases("remote/ownership.py", cases);
}

#[test]
fn a_clone_of_the_volume_waits_and_uploads_nothing() {
    run(&["a_clone_waits"]);
}

#[test]
fn a_shared_outage_leaves_the_lease_with_its_owner() {
    run(&["a_shared_outage"]);
}

#[test]
fn a_bucket_that_goes_back_is_repaired_beside_the_application() {
    run(&[
        "an_emptied_prefix",
        "a_prefix_that_keeps_only_its_root",
        "a_predecessor_reappears",
    ]);
}

#[test]
fn smoke_a_folder_that_was_put_back_is_backed_up() {
    run(&["a_folder_is_put_back"]);
}

#[test]
fn a_start_does_not_undo_a_folder_that_was_put_back() {
    run(&[
        "a_folder_is_put_back_while_stopped",
        "a_volume_is_rolled_back",
    ]);
}

#[test]
fn a_store_that_was_put_back_replaces_the_history_and_reports_it() {
    run(&["a_store_is_put_back"]);
}

#[test]
fn pocketbase_restores_its_own_backup() {
    run(&["pocketbase_restores_itself"]);
}

#[test]
fn a_new_page_size_starts_a_new_history() {
    run(&[
        "a_new_page_size",
        "a_new_page_size_while_stopped",
        "a_new_page_size_beside_another_instance",
    ]);
}

#[test]
fn a_lost_or_corrupt_file_never_replaces_the_history() {
    run(&[
        "a_bad_file_keeps_the_history",
        "a_corrupt_version_is_restored_with_a_warning",
    ]);
}

#[test]
fn a_diverged_history_is_a_problem_until_it_is_acknowledged() {
    run(&["a_diverged_history_is_reported"]);
}

#[test]
fn an_unreachable_bucket_is_a_problem_of_the_backup() {
    run(&["a_bucket_is_down_at_the_start"]);
}

#[test]
fn smoke_a_recovery_by_time_cannot_be_misread() {
    run(&["recoveries_by_time"]);
}

#[test]
fn the_application_cannot_read_the_key_from_its_parents_as_root() {
    run(&["the_key_is_withheld"]);
}

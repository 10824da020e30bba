//! What a backup does when it stops or restarts. The cases are in `endings.py`.

use maniac_sql_tests::python::run_cases;

fn run(cases: &[&str]) {
    run_cases("remote/endings.py", cases);
}

#[test]
fn a_stop_outwaits_an_outage_unless_someone_is_waiting() {
    run(&["a_signal_in_an_outage", "an_exit_in_an_outage"]);
}

#[test]
fn smoke_the_last_capture_uses_the_reserved_space() {
    run(&["a_stop_on_a_full_disk"]);
}

#[test]
fn an_unfinished_owner_is_reported_until_it_is_acknowledged() {
    run(&["a_second_signal"]);
}

#[test]
fn a_remembered_bucket_is_the_same_as_a_named_one() {
    run(&["omitted_buckets"]);
}

#[test]
fn only_a_power_loss_replaces_an_older_file() {
    run(&[
        "a_power_loss",
        "an_operator_after_a_power_loss",
        "a_restore_right_after_a_kill",
    ]);
}

#[test]
fn deployments_do_not_cut_the_old_release_short() {
    run(&["a_crashing_release", "a_shell_wrapper"]);
}

#[test]
fn a_successor_keeps_its_first_download() {
    run(&["a_commit_after_the_download"]);
}

#[test]
fn an_orderly_stop_shortens_the_next_cold_start() {
    run(&["a_cold_start_after_many_commits"]);
}

//! A process that attaches, catches up and exits is as good as a service. The cases are in
//! `jobs.py` and `nightly_jobs.py`.

use maniac_sql_tests::python::{run_cases, run_cases_with};

const PROGRAM: &str = "mirror/jobs.py";
const NIGHTLY: &str = "mirror/nightly_jobs.py";

/// Runs more nights than the retention has days, or as many as `MANIAC_NIGHTS` says.
fn run_with_moving_clock(kind: &str) {
    let nights = std::env::var_os("MANIAC_NIGHTS").unwrap_or("10".into());
    run_cases_with(NIGHTLY, &[kind], &[("MANIAC_NIGHTS", &nights)]);
}

#[test]
fn smoke_a_few_nights_of_a_file() {
    run_cases(NIGHTLY, &["file"]);
}

#[test]
fn smoke_a_few_nights_of_a_lake() {
    run_cases(NIGHTLY, &["lake"]);
}

#[test]
fn smoke_a_few_nights_of_tiers() {
    run_cases(NIGHTLY, &["tiers"]);
}

#[test]
fn random_nights_of_a_file() {
    run_with_moving_clock("file");
}

#[test]
fn random_nights_of_a_lake() {
    run_with_moving_clock("lake");
}

#[test]
fn random_nights_of_tiers() {
    run_with_moving_clock("tiers");
}

#[test]
fn smoke_the_shell_leaves_no_log() {
    run_cases(PROGRAM, &["exits:shell 1.5.5"]);
}

#[test]
fn the_newest_shell_leaves_no_log() {
    run_cases(PROGRAM, &["exits:shell 2.0.1"]);
}

#[test]
fn python_leaves_no_log() {
    run_cases(PROGRAM, &["exits:python 1.5.5", "exits:python 2.0.1"]);
}

#[test]
fn node_leaves_no_log() {
    run_cases(PROGRAM, &["exits:node 1.5.5", "exits:node 2.0.1"]);
}

#[test]
fn smoke_a_file_that_is_attached_later_is_checkpointed() {
    run_cases(PROGRAM, &["a_file_that_is_attached_later_is_checkpointed"]);
}

#[test]
fn smoke_a_closed_instance_spares_a_reopened_file() {
    run_cases(PROGRAM, &["a_closed_instance_spares_a_reopened_file"]);
}

#[test]
fn smoke_a_detach_checkpoints() {
    run_cases(PROGRAM, &["a_detach_checkpoints"]);
}

#[test]
fn smoke_short_runs_find_a_write_to_a_large_table() {
    run_cases(PROGRAM, &["short_runs_find_a_write_to_a_large_table"]);
}

#[test]
fn smoke_overdue_work_that_fails_or_lasts_is_a_warning() {
    run_cases(PROGRAM, &["overdue_work_that_fails_or_lasts_is_a_warning"]);
}

#[test]
fn smoke_a_store_that_nothing_follows_is_refused() {
    run_cases(PROGRAM, &["a_store_that_nothing_follows_is_refused"]);
}

#[test]
fn smoke_a_mirror_follows_the_application_to_its_store() {
    run_cases(PROGRAM, &["a_mirror_follows_the_application_to_its_store"]);
}

#[test]
fn smoke_tenants_refuse_a_stopped_table() {
    run_cases(PROGRAM, &["tenants_refuse_a_stopped_table"]);
}

#[test]
fn smoke_a_query_refuses_only_a_stopped_table() {
    run_cases(PROGRAM, &["a_query_refuses_only_a_stopped_table"]);
}

#[test]
fn smoke_serve_once_does_all_and_reports_each_failure() {
    run_cases(PROGRAM, &["serve_once_does_all_and_reports_each_failure"]);
}

#[test]
fn the_newest_shell_spares_a_reopened_file() {
    run_cases(PROGRAM, &["the_newest_shell_spares_a_reopened_file"]);
}

#[test]
fn a_reader_needs_no_write_access() {
    run_cases(PROGRAM, &["a_reader_needs_no_write_access"]);
}

#[test]
fn attaches_of_a_pool_wait_for_each_other() {
    run_cases(PROGRAM, &["attaches_of_a_pool_wait_for_each_other"]);
}

#[test]
fn serve_once_runs_beside_a_busy_writer() {
    run_cases(PROGRAM, &["serve_once_runs_beside_a_busy_writer"]);
}

#[test]
fn an_exit_beside_another_extension_does_not_crash() {
    run_cases(
        PROGRAM,
        &["an_exit_beside_another_extension_does_not_crash"],
    );
}

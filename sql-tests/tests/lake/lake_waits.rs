//! Timeouts of a PostgreSQL catalog, and takeovers. The cases are in `lake_waits.py`.

use maniac_sql_tests::python::run_cases;

#[test]
fn a_silent_catalog_is_reported() {
    run_cases("lake/lake_waits.py", &["silent_proxy"]);
}

#[test]
fn a_locked_catalog_times_out() {
    run_cases("lake/lake_waits.py", &["lock"]);
}

#[test]
fn a_busy_mirror_is_taken_over_in_a_namespace() {
    run_cases("lake/lake_waits.py", &["takeovers_under_load"]);
}

#[test]
fn messages_have_no_password() {
    run_cases("lake/lake_waits.py", &["password"]);
}

#[test]
fn a_frozen_batch_is_fenced_in_a_namespace() {
    run_cases(
        "lake/lake_waits.py",
        &["frozen_in_commit", "frozen_beyond_retention"],
    );
}

#[test]
fn random_freezes_of_maintenance_are_fenced_in_a_namespace() {
    run_cases("lake/lake_waits.py", &["frozen_in_maintenance"]);
}

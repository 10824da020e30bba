//! Timeouts of a PostgreSQL catalog, and takeovers. The cases are in `hosts/lake_waits.py`.

use maniac_sql_tests::python::run_cases;

#[test]
fn a_silent_catalog_is_reported_and_overcome() {
    run_cases("lake_waits.py", &["outage", "one_connection", "tiers"]);
}

#[test]
fn calls_return_while_the_catalog_is_silent_or_locked() {
    run_cases("lake_waits.py", &["detach_attach_and_exit", "lock"]);
}

#[test]
fn long_statements_finish() {
    run_cases("lake_waits.py", &["long_statement", "other_server"]);
}

#[test]
fn messages_have_no_password() {
    run_cases("lake_waits.py", &["password"]);
}

#[test]
fn a_frozen_batch_is_fenced_in_a_namespace() {
    run_cases("lake_waits.py", &["frozen_in_commit", "frozen_beyond_retention"]);
}

#[test]
fn random_freezes_of_maintenance_are_fenced_in_a_namespace() {
    run_cases("lake_waits.py", &["frozen_in_maintenance"]);
}

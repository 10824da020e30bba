//! `maniac query` and `[[mirror]]`. The cases are in `served_mirrors.py`.

use maniac_sql_tests::python::run_cases;

#[test]
fn smoke_a_query_needs_no_service() {
    run_cases(
        "command/served_mirrors.py",
        &["formats_and_errors", "warnings_and_size", "the_kept_mirror"],
    );
}

#[test]
fn queries_run_in_the_newest_shell_and_fail_in_a_silent_one() {
    run_cases(
        "command/served_mirrors.py",
        &["with_the_newest_shell", "a_silent_shell"],
    );
}

#[test]
fn a_failed_mirror_is_restarted_and_stops_no_backup() {
    run_cases(
        "command/served_mirrors.py",
        &["without_duckdb", "crashes_and_reloads", "out_of_memory"],
    );
}

#[test]
fn a_query_ends_with_its_command() {
    run_cases("command/served_mirrors.py", &["cancellation"]);
}

#[test]
fn each_kind_of_mirror_is_served() {
    run_cases(
        "command/served_mirrors.py",
        &["settings", "the_manuals_lake", "tenants"],
    );
}

#[test]
fn clients_of_quack_can_only_read() {
    run_cases("command/served_mirrors.py", &["quack"]);
}

#[test]
fn a_mirror_that_only_commands_read_applies_batches_seconds_apart() {
    run_cases(
        "command/served_mirrors.py",
        &["the_pace_follows_the_readers"],
    );
}

#[test]
fn the_cache_never_replaces_a_served_mirror() {
    run_cases(
        "command/served_mirrors.py",
        &["the_cache_never_replaces_a_served_mirror"],
    );
}

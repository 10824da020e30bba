//! Every kept snapshot equals SQLite at its version. The cases are in `lake_snapshots.py`.

use maniac_sql_tests::python::run_cases;

const PROGRAM: &str = "lake/lake_snapshots.py";

#[test]
fn smoke_short_history() {
    run_cases(PROGRAM, &["short_history"]);
}

#[test]
fn random_history_in_duckdb() {
    run_cases(PROGRAM, &["in_duckdb"]);
}

#[test]
fn random_history_in_postgres() {
    run_cases(PROGRAM, &["in_postgres"]);
}

#[test]
fn random_history_with_tiers_in_sqlite() {
    run_cases(PROGRAM, &["with_tiers"]);
}

#[test]
fn random_history_in_sqlite() {
    run_cases(PROGRAM, &["in_sqlite"]);
}

#[test]
fn other_implementations_read_the_lake() {
    run_cases(PROGRAM, &["ducklake_sdk", "ducklake_dataframe"]);
}

#[test]
fn several_writers_need_postgres() {
    run_cases(PROGRAM, &["beside_another_writer", "second_process"]);
}

#[test]
fn a_long_transaction_commits_beside_another_mirror() {
    run_cases(PROGRAM, &["two_mirrors"]);
}

#[test]
fn no_option_of_the_lake_makes_a_snapshot_wrong() {
    run_cases(
        PROGRAM,
        &[
            "options_of_attach",
            "options_of_the_lake",
            "options_that_are_set_later",
        ],
    );
}

#[test]
fn maintenance_visits_the_tables_that_need_it() {
    run_cases(PROGRAM, &["failed_step", "idle_tables", "long_list"]);
}

#[test]
fn smoke_older_lakes_are_converted_and_newer_ones_refused() {
    run_cases(PROGRAM, &["earlier_release", "unknown_format"]);
}

#[test]
fn an_evolution_repeats_the_steps_that_lose_to_another_writer() {
    run_cases(PROGRAM, &["evolution_beside_another_writer"]);
}

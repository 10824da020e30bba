//! The query router. The cases are in `routing.py` and `routed_*.py`.

use maniac_sql_tests::Tools;
use maniac_sql_tests::python::{VERSIONS, WITH_DUCKLAKE, run_cases_in};
use maniac_sql_tests::tools::{python, workspace_root};

/// Runs `cases` of `program` with this version of DuckDB, in a Python that has the cases' driver.
fn run(duckdb: &str, program: &str, cases: &[&str]) {
    let venv = workspace_root().join(".venv");
    let ducklake = Tools::find().ducklake;
    let python = if cases[0].starts_with("apsw") {
        venv.join("bin/python")
    } else {
        python()
    };
    let host = venv.join("hosts").join(duckdb);
    run_cases_in(
        &python,
        program,
        cases,
        &[
            ("PYTHONPATH", host.as_os_str()),
            ("DUCKLAKE", ducklake.as_os_str()),
        ],
    );
}

#[test]
fn large_queries_run_in_the_mirror_with_sqlites_result() {
    run(
        WITH_DUCKLAKE,
        "views/routing.py",
        &[
            "decisions",
            "results",
            "connection_state",
            "command",
            "encryption",
        ],
    );
}

#[test]
fn reports_are_exact_and_slow_ones_return_to_sqlite() {
    run(
        WITH_DUCKLAKE,
        "views/routing.py",
        &["money", "everyday_reports", "slow_queries"],
    );
}

#[test]
fn generated_reports_are_routed() {
    run(
        WITH_DUCKLAKE,
        "views/routed_reports.py",
        &[
            "time_grains",
            "ties",
            "ordered_sums",
            "low_estimates",
            "peewee_functions",
        ],
    );
}

#[test]
fn queries_see_their_version_in_the_newest_duckdb() {
    run(
        VERSIONS[2],
        "views/routing.py",
        &["snapshots", "changes", "concurrent_writers"],
    );
}

#[test]
fn queries_survive_the_end_of_a_mirror() {
    run(
        WITH_DUCKLAKE,
        "views/routing.py",
        &[
            "outages",
            "forks",
            "invalid_requests",
            "interrupts",
            "idle_mirrors",
        ],
    );
}

#[test]
fn random_queries_agree_in_the_oldest_hosts() {
    run(WITH_DUCKLAKE, "views/routed_queries.py", &["sqlite3"]);
}

#[test]
fn random_queries_agree_in_the_newest_hosts() {
    run(VERSIONS[2], "views/routed_queries.py", &["apsw"]);
}

#[test]
fn random_queries_agree_in_lakes() {
    run(
        WITH_DUCKLAKE,
        "views/routed_queries.py",
        &["apsw,lake", "apsw,tiered"],
    );
}

#[test]
fn django_reports_are_routed() {
    run(
        WITH_DUCKLAKE,
        "views/routing.py",
        &["django_reports", "sqlalchemy_url", "node"],
    );
    run(
        WITH_DUCKLAKE,
        "views/routed_reports.py",
        &["django_time_zones"],
    );
}

#[test]
fn other_users_get_no_answer_as_root() {
    run(WITH_DUCKLAKE, "views/routing.py", &["other_users"]);
}

//! Publishing to Iceberg. The cases are in `iceberg_rules.py` and `iceberg_lifecycle.py`.

use maniac_sql_tests::lakes::{Lake, s3};
use maniac_sql_tests::python::run_cases_in;
use maniac_sql_tests::{Tools, workspace_root};

const LIFECYCLE: &str = "lake/iceberg_lifecycle.py";

/// Runs the cases in the project's virtual environment.
fn run_cases(program: &str, cases: &[&str]) {
    run_cases_with(program, cases, &[]);
}

fn run_cases_with(program: &str, cases: &[&str], environment: &[(&str, &std::ffi::OsStr)]) {
    run_cases_in(
        &workspace_root().join(".venv/bin/python"),
        program,
        cases,
        environment,
    );
}

/// Runs the case `maintenance` in this kind of lake, whose files may be at an S3 `endpoint`.
fn maintain_in(lake: Lake, endpoint: Option<&str>) {
    let attach = lake.attach(&Tools::find(), Lake::next()).unwrap();
    let mut environment = vec![("MANIAC_LAKE", attach.as_ref())];
    if let Some(endpoint) = endpoint {
        environment.push(("MANIAC_S3", endpoint.as_ref()));
    }
    run_cases_with(LIFECYCLE, &["maintenance"], &environment);
}

#[test]
fn pyiceberg_and_sail_read_what_sqlite_has() {
    run_cases("lake/iceberg_rules.py", &["readers"]);
}

#[test]
fn smoke_tables_have_what_spark_needs() {
    run_cases(LIFECYCLE, &["what_spark_needs"]);
}

#[test]
fn only_changes_are_written_and_errors_are_reported() {
    run_cases(LIFECYCLE, &["cost", "errors"]);
}

#[test]
fn views_histories_and_tiers_are_published() {
    run_cases(LIFECYCLE, &["views", "tiers"]);
}

#[test]
fn maintenance_keeps_published_files_in_s3() {
    maintain_in(Lake::S3, Some(s3().unwrap().0));
}

#[test]
#[ignore = "it repeats a test in another configuration; `make torture` runs it"]
fn maintenance_keeps_published_files_with_other_catalogs() {
    maintain_in(Lake::Sqlite, None);
    maintain_in(Lake::Postgres, None);
}

#[test]
fn random_histories_equal_sqlite() {
    run_cases(LIFECYCLE, &["random_history"]);
}

#[test]
fn random_tiered_histories_equal_sqlite() {
    run_cases(LIFECYCLE, &["random_tiered_history"]);
}

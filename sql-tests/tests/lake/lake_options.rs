//! The options of DuckLake's `ATTACH`. The cases are in `lake_options.py`.

use maniac_sql_tests::python::run_cases;

#[test]
fn the_catalog_is_found_anywhere() {
    run_cases(
        "lake/lake_options.py",
        &["locations", "the_shared_lake_from_another_directory"],
    );
}

#[test]
fn storage_options_change_no_value() {
    run_cases("lake/lake_options.py", &["storage"]);
}

#[test]
fn postgres_has_several_lakes_and_roles() {
    run_cases(
        "lake/lake_options.py",
        &["two_lakes_in_one_database", "grants"],
    );
}

#[test]
fn a_snapshot_is_exact_or_refused() {
    run_cases("lake/lake_options.py", &["exact_versions"]);
}

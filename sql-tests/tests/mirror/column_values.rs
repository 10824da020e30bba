//! Columns whose declared types do not describe their values, and mappings that convert them.

use maniac_sql_tests::python::{run_cases, run_cases_in};
use maniac_sql_tests::workspace_root;

const PROGRAM: &str = "mirror/column_values.py";

#[test]
fn untyped_numbers_compare_and_sum_as_numbers() {
    run_cases(PROGRAM, &["numbers", "mapped_numbers", "tenants"]);
}

#[test]
fn routed_queries_and_events_have_the_stored_values() {
    run_cases(PROGRAM, &["routing_and_events"]);
}

#[test]
fn an_older_mirror_keeps_its_types_until_a_resync() {
    run_cases(PROGRAM, &["older_mirror"]);
}

#[test]
fn a_conversion_holds_back_no_table() {
    run_cases(PROGRAM, &["conversions"]);
}

#[test]
fn a_masked_column_is_protected_like_an_excluded_one() {
    run_cases(PROGRAM, &["masks"]);
}

#[test]
fn geometries_from_gdal_arrive_as_wkb() {
    run_cases_in(
        &workspace_root().join(".venv/bin/python"),
        "mirror/geopackages.py",
        &["layers"],
        &[],
    );
}

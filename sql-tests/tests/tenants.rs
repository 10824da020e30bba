//! `maniac_attach_all`. The cases are in `hosts/tenants.py`.

use maniac_sql_tests::python::run_cases;

#[test]
fn tenants_are_attached_and_combined() {
    run_cases("tenants.py", &["stores", "mappings", "branches", "errors"]);
}

#[test]
fn idle_stores_are_closed_and_reopened() {
    run_cases("tenants.py", &["many_stores"]);
}

#[test]
fn idle_files_are_closed_and_reopened() {
    run_cases("tenants.py", &["many_files"]);
}

#[test]
fn random_tenants_equal_sqlite() {
    run_cases("tenants.py", &["simulation"]);
}

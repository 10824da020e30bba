//! A closed store stays idle for a moment, which must never be visible. The cases are in
//! `reconnects.py`.

use maniac_sql_tests::python::run_cases;

#[test]
fn a_new_connection_sees_the_files_as_they_are() {
    run_cases(
        "store/reconnects.py",
        &[
            "other_process",
            "deleted",
            "replaced",
            "overwritten",
            "wrong_key",
        ],
    );
}

#[test]
fn idle_stores_leak_nothing() {
    run_cases("store/reconnects.py", &["forked", "many_stores"]);
}

//! A consumer equals its source, or fails with the way out. See `source_events.py`.

use maniac_sql_tests::python::run_cases;

const PROGRAM: &str = "mirror/source_events.py";

#[test]
fn smoke_a_restored_bucket_is_not_spliced() {
    run_cases(PROGRAM, &["restored_bucket"]);
}

#[test]
fn events_of_a_store_and_a_file() {
    run_cases(PROGRAM, &["store", "file", "switched_link"]);
}

#[test]
fn events_of_a_bucket() {
    run_cases(PROGRAM, &["bucket"]);
}

#[test]
fn events_of_a_cluster() {
    run_cases(PROGRAM, &["cluster"]);
}

#[test]
fn a_url_serves_its_retained_history() {
    run_cases(PROGRAM, &["retained_history"]);
}

#[test]
fn all_commands_take_the_same_names() {
    run_cases(PROGRAM, &["names"]);
}

//! A bucket costs few bytes and requests. The cases are in `bucket_costs.py`.

use maniac_sql_tests::python::run_cases;

#[test]
fn small_commits_are_sent_only_a_few_times() {
    run_cases(
        "remote/bucket_costs.py",
        &["small_commits", "encrypted_small_commits"],
    );
}

#[test]
fn compressed_objects_are_read_in_ranges_and_repaired() {
    run_cases("remote/bucket_costs.py", &["compressed_objects"]);
}

#[test]
fn uploads_and_restores_repeat_no_work() {
    run_cases(
        "remote/bucket_costs.py",
        &["resumed_upload", "restored_file"],
    );
}

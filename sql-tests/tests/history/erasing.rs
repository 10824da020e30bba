//! Erasing, and history that only a bucket has. The cases are in `erasing.py`.

use maniac_sql_tests::python::run_cases;

#[test]
fn smoke_an_erased_value_is_in_no_file_or_object() {
    run_cases(
        "history/erasing.py",
        &[
            "beside_a_service",
            "holders_are_named",
            "no_retention_reaches_the_bucket",
        ],
    );
}

#[test]
fn an_erasure_keeps_the_later_versions() {
    run_cases(
        "history/erasing.py",
        &[
            "killed_at_each_step",
            "branches_and_a_key",
            "a_bulk_transaction_is_kept",
        ],
    );
}

#[test]
fn history_in_the_bucket_is_reachable() {
    run_cases(
        "history/erasing.py",
        &[
            "history_in_the_bucket",
            "encrypted_history_in_the_bucket",
            "history_before_a_restore",
        ],
    );
}

//! History is compressed and limited in size, and every retained version stays readable. The cases
//! are in `stored_history.py`.

use maniac_sql_tests::python::run_cases;

#[test]
fn compressed_versions_keep_their_rows_and_changes() {
    run_cases(
        "store/stored_history.py",
        &[
            "versions",
            "encrypted_versions",
            "corrupt_block",
            "large_values",
        ],
    );
}

#[test]
fn a_bucket_gets_the_compressed_segments() {
    run_cases(
        "store/stored_history.py",
        &["bucket", "encrypted_bucket", "replica"],
    );
}

#[test]
fn size_limits_prune_only_uploaded_history() {
    run_cases(
        "store/stored_history.py",
        &["max_size", "min_free", "not_uploaded"],
    );
}

//! Commits over several databases that fail, and what SQLite's rollback leaves of each. The cases
//! are in `failed_commits.py`.

use maniac_sql_tests::python::run_cases;

#[test]
fn each_database_is_as_it_was() {
    let cases = [
        "store_is_full",
        "store_is_full_beside_a_file",
        "file_is_full",
        "file_is_full_after_a_store_has_shrunk",
    ];
    run_cases("store/failed_commits.py", &cases);
}

//! Shared caches, connections without locks, plain files beside stores. The cases are in
//! `other_openers.py`.

use maniac_sql_tests::python::run_cases;

#[test]
fn other_openers_cannot_corrupt_a_store() {
    run_cases(
        "store/other_openers.py",
        &[
            "shared_cache",
            "no_locks",
            "locks_of_a_plain_file",
            "import_that_waits",
        ],
    );
}

//! The options of merges, and their relatives. The cases are in `merge_options.py`.

use maniac_sql_tests::python::run_cases;

#[test]
fn columns_and_ids_of_both_branches_are_kept() {
    run_cases("merge/merge_options.py", &["columns", "renumbering"]);
}

#[test]
fn an_unchanged_branch_is_fast_forwarded() {
    run_cases("merge/merge_options.py", &["fast_forward"]);
}

#[test]
fn random_fast_forwards_keep_every_version() {
    run_cases("merge/merge_options.py", &["random_fast_forwards"]);
}

#[test]
fn transactions_are_reverted_and_branches_reset() {
    run_cases("merge/merge_options.py", &["revert_and_reset"]);
}

#[test]
fn a_policy_resolves_violated_constraints() {
    run_cases(
        "merge/merge_constraints.py",
        &[
            "examples",
            "searches_and_counters",
            "pulls",
            "invalid_data",
            "cost",
            "random_constraints",
        ],
    );
}

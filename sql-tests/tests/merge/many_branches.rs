//! Branches over their lifetime. The cases are in `many_branches.py`.

use maniac_sql_tests::python::run_cases;

#[test]
fn branches_cost_their_difference_and_nothing_after_a_drop() {
    run_cases(
        "merge/many_branches.py",
        &["pages_are_shared", "dropped_branches_are_forgotten"],
    );
}

#[test]
fn a_branch_is_reset_to_another_one() {
    run_cases("merge/many_branches.py", &["resets"]);
}

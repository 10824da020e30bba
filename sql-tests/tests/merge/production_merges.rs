//! Merges into `main`, and the commands that refusals suggest. The cases are in
//! `production_merges.py`.

use maniac_sql_tests::python::run_cases;

const PROGRAM: &str = "merge/production_merges.py";

#[test]
fn smoke_a_suggested_merge_keeps_the_ids_of_main() {
    run_cases(PROGRAM, &["main_keeps_its_ids"]);
}

#[test]
fn a_refusal_suggests_no_loss() {
    run_cases(
        PROGRAM,
        &["migrate_main_first", "choices_without_a_command"],
    );
}

#[test]
fn a_reviewer_sees_the_changes_and_takes_no_lock() {
    run_cases(PROGRAM, &["review", "advice_takes_no_lock"]);
}

#[test]
fn an_undo_restores_a_user_beside_a_new_one() {
    run_cases(PROGRAM, &["undo_beside_new_users"]);
}

#[test]
fn random_branches_keep_each_row_apart() {
    run_cases(PROGRAM, &["random_branches"]);
}

#[test]
fn random_devices_keep_each_row_apart() {
    run_cases(PROGRAM, &["random_devices"]);
}

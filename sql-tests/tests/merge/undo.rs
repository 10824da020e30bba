//! Undo in followed files. The cases are in `undo.py`, `undo_programs.py` and
//! `sql-tests/tests/follow/followed_programs.py`.

use maniac_sql_tests::python::run_cases;

#[test]
fn mistakes_are_undone_in_a_followed_file() {
    run_cases(
        "merge/undo.py",
        &[
            "preview_and_apply",
            "selection",
            "dropped_objects",
            "resync_and_branch",
            "rowids_come_back",
        ],
    );
}

#[test]
fn smoke_later_writes_are_conflicts() {
    run_cases(
        "merge/undo.py",
        &[
            "conflicts",
            "commit_after_the_plan",
            "reused_keys",
            "counters_change_once",
            "counters_change_once_across_branches",
        ],
    );
}

#[test]
fn files_of_other_libraries_are_refused() {
    run_cases("merge/undo.py", &["foreign_files", "loaded_extension"]);
}

#[test]
fn random_histories_equal_a_replay() {
    run_cases(
        "merge/undo.py",
        &[
            "random_histories",
            "random_histories_with_a_journal",
            "random_histories_without_a_capture",
        ],
    );
}

#[test]
fn random_mistakes_change_no_unlisted_row() {
    run_cases("merge/undo_advice.py", &["random_mistakes"]);
}

#[test]
fn the_oldest_sqlite_keeps_its_computed_values() {
    run_cases("merge/undo.py", &["oldest_sqlite"]);
}

#[test]
fn mistakes_in_trees_are_undone_or_refused() {
    run_cases("merge/undo_programs.py", &["trees"]);
}

#[test]
fn gitea_gets_a_deleted_issue_back() {
    run_cases("follow/followed_programs.py", &["gitea"]);
}

#[test]
fn mistakes_in_django_are_undone() {
    run_cases("merge/undo_programs.py", &["django"]);
}

#[test]
#[ignore = "it needs `tools/setup.sh programs`; `make torture` runs it"]
fn mistakes_in_other_programs_are_undone() {
    run_cases(
        "merge/undo_programs.py",
        &["trac", "isso", "optuna", "sqlite_utils", "roundup"],
    );
}

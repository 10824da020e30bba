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

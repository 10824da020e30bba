//! What a lake keeps follows the changes, and not the time. The cases are in
//! `lake_ageing.py`.

use maniac_sql_tests::python::run_cases;

#[test]
fn random_snapshots_are_thinned_as_documented() {
    run_cases("lake/lake_ageing.py", &["thinning"]);
}

#[test]
#[ignore = "it takes several minutes; `make torture` runs it"]
fn random_lakes_level_off() {
    run_cases("lake/lake_ageing.py", &["levelling"]);
}

#[test]
#[ignore = "it takes several minutes; `make torture` runs it"]
fn compaction_leaves_a_large_file_alone() {
    run_cases(
        "lake/lake_ageing.py",
        &[
            "a_hot_row",
            "small_files_that_are_cleaner_than_the_large_one",
            "appended_rows",
        ],
    );
}

#[test]
fn rows_become_hot_for_their_season() {
    run_cases("lake/lake_ageing.py", &["seasons"]);
}

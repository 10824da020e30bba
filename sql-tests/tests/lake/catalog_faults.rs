//! A catalog in PostgreSQL that fails. The cases are in `catalog_faults.py`.

use maniac_sql_tests::python::run_cases;

const PROGRAM: &str = "lake/catalog_faults.py";

#[test]
fn random_statements_are_cut() {
    run_cases(PROGRAM, &["cuts"]);
}

#[test]
fn random_statements_are_silenced() {
    run_cases(PROGRAM, &["silences"]);
}

#[test]
fn random_commits_lose_their_answers() {
    run_cases(PROGRAM, &["lost_answers"]);
}

#[test]
#[ignore = "it takes several minutes; `make torture` runs it"]
fn random_commits_of_tiers_are_cut() {
    run_cases(PROGRAM, &["tier_cuts"]);
}

#[test]
fn a_successor_repairs_after_a_lost_answer() {
    run_cases(PROGRAM, &["death_after_lost_answer"]);
}

#[test]
fn lost_commits_are_applied_again() {
    run_cases(
        PROGRAM,
        &[
            "set_backs",
            "set_back_before_the_mirror",
            "unfinished_restore",
        ],
    );
}

#[test]
fn tiers_and_iceberg_follow_a_set_back() {
    run_cases(PROGRAM, &["tier_set_back"]);
}

#[test]
fn a_resync_needs_neither_files_nor_state() {
    run_cases(PROGRAM, &["lost_files"]);
}

//! Finding and reading a change. The cases are in `finding.py`.

use maniac_sql_tests::python::run_cases;

#[test]
fn the_log_is_filtered() {
    run_cases(
        "history/finding.py",
        &[
            "filters",
            "relative_times",
            "mass_changes",
            "following_the_log",
        ],
    );
}

#[test]
fn smoke_a_row_has_a_history() {
    run_cases("history/finding.py", &["keys", "blame"]);
}

#[test]
fn diffs_fit_a_terminal_and_scripts_are_exact() {
    run_cases(
        "history/finding.py",
        &["terminal_diffs", "scripts_are_exact"],
    );
}

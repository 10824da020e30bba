//! The `maniac` command. The cases are in `command_line.py`.

use maniac_sql_tests::python::run_cases;

#[test]
fn branches_are_made_compared_and_merged() {
    run_cases(
        "command/command_line.py",
        &["branches_and_history", "clients_share_their_rules"],
    );
}

#[test]
fn errors_have_reasons_and_exit_codes() {
    run_cases(
        "command/command_line.py",
        &["errors", "help_and_completions"],
    );
}

#[test]
fn smoke_backups_restore() {
    run_cases("command/command_line.py", &["a_lost_machine", "backups"]);
}

#[test]
fn a_configuration_file_is_served() {
    run_cases("command/command_line.py", &["serve"]);
}

#[test]
fn a_cluster_is_operated() {
    run_cases("command/command_line.py", &["cluster"]);
}

#[test]
fn long_work_shows_progress_and_can_be_interrupted() {
    run_cases("command/command_line.py", &["progress_and_signals"]);
}

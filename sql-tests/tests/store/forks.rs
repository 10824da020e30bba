//! Forked children open connections of their own. The cases are in `forks.py`.

use maniac_sql_tests::python::{run_cases, run_cases_with};

#[test]
fn an_inherited_connection_names_the_fork() {
    run_cases("store/forks.py", &["inherited"]);
}

#[test]
fn threads_of_the_parent_do_not_block_a_child() {
    run_cases("store/forks.py", &["during_an_open", "during_a_sync"]);
}

#[test]
fn multiprocessing_and_gunicorn_work() {
    run_cases("store/forks.py", &["pool", "gunicorn"]);
}

#[test]
fn smoke_a_daemon_reuses_the_descriptors_that_it_has_closed() {
    run_cases(
        "store/forks.py",
        &[
            "daemon_after_a_close",
            "daemon_with_a_connection",
            "closed_standard_streams",
        ],
    );
    let level = ("MANIAC_LOG", "info".as_ref());
    run_cases_with("store/forks.py", &["daemon_logs"], &[level]);
    run_cases_with(
        "store/forks.py",
        &["daemon_logs"],
        &[level, ("MANIAC_LOG_FILE", "maniac.log".as_ref())],
    );
}

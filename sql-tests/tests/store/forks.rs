//! Forked children open connections of their own. The cases are in `hosts/forks.py`.

use maniac_sql_tests::python::run_cases;

#[test]
fn an_inherited_connection_names_the_fork() {
    run_cases("forks.py", &["inherited"]);
}

#[test]
fn threads_of_the_parent_do_not_block_a_child() {
    run_cases("forks.py", &["during_an_open", "during_a_sync"]);
}

#[test]
fn multiprocessing_and_gunicorn_work() {
    run_cases("forks.py", &["pool", "gunicorn"]);
}

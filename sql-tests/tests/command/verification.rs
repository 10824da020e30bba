//! `maniac verify`. The cases are in `verification.py`.

use maniac_sql_tests::python::run_cases;

#[test]
fn a_sound_backup_passes_beside_a_writer() {
    run_cases(
        "command/verification.py",
        &["beside_a_writer", "beside_a_writer_with_a_journal"],
    );
}

#[test]
fn smoke_each_kind_of_difference_is_found() {
    run_cases(
        "command/verification.py",
        &[
            "a_lost_object",
            "a_page_changes_without_a_transaction",
            "a_changed_mirror",
        ],
    );
}

#[test]
fn a_service_verifies_on_a_schedule() {
    run_cases("command/verification.py", &["on_a_schedule"]);
}

#[test]
fn an_attach_repairs_large_tables_and_views_in_the_background() {
    run_cases("command/client_writes.py", &["large_tables_and_views"]);
}

#[test]
fn smoke_a_query_rebuilds_its_cache_unless_it_is_proved_unchanged() {
    run_cases("command/client_writes.py", &["the_cache_of_a_query"]);
}

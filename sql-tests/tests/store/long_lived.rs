//! Connections that outlive a checkpoint, their store, or another writer. See `long_lived.py`.

use maniac_sql_tests::python::run_cases;

const PROGRAM: &str = "store/long_lived.py";

#[test]
fn a_suspended_writer_does_not_block_other_branches_for_ever() {
    run_cases(
        PROGRAM,
        &["suspended_in_an_append", "suspended_in_an_fsync"],
    );
}

#[test]
fn smoke_a_blocked_writer_learns_who_holds_the_lock() {
    run_cases(PROGRAM, &["holder_of_a_write_lock"]);
}

#[test]
fn smoke_a_connection_to_a_deleted_store_fails() {
    run_cases(PROGRAM, &["deleted_store"]);
}

#[test]
fn idle_connections_hold_no_deleted_files() {
    run_cases(
        PROGRAM,
        &["idle_connections", "reset_after_a_foreign_checkpoint"],
    );
}

#[test]
fn smoke_an_empty_file_becomes_a_store() {
    run_cases(PROGRAM, &["empty_files"]);
}

#[test]
fn the_advice_to_import_works() {
    run_cases(PROGRAM, &["advice_to_import"]);
}

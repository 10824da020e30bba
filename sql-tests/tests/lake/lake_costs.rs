//! A transaction costs a lake what it changes. The cases are in `lake_costs.py`.

use maniac_sql_tests::python::run_cases;

const PROGRAM: &str = "lake/lake_costs.py";

#[test]
fn rows_with_text_keys_are_deleted_by_position() {
    run_cases(
        PROGRAM,
        &[
            "text_keys_are_not_read",
            "foreign_writes_are_seen_by_the_index",
            "the_index_is_kept_only_with_a_proof",
            "a_backlog_builds_no_index",
            "an_update_opens_only_its_partition",
        ],
    );
}

#[test]
fn a_history_costs_what_changed() {
    run_cases(
        PROGRAM,
        &["a_history_is_not_read", "a_history_equals_a_native_one"],
    );
}

#[test]
fn smoke_a_large_transaction_is_applied_in_pieces() {
    run_cases(PROGRAM, &["large_transactions_with_integer_keys"]);
}

#[test]
fn pieces_work_with_text_keys_tiers_and_reloads() {
    run_cases(
        PROGRAM,
        &[
            "large_transactions_with_text_keys",
            "large_transactions_with_tiers",
            "pieces_of_a_backlog",
            "a_late_piece_needs_a_reload",
        ],
    );
}

#[test]
fn a_hot_tier_reloads_large_tables_from_the_lake() {
    run_cases(
        PROGRAM,
        &[
            "tiers_reload_integer_keys_from_the_lake",
            "tiers_reload_text_keys_from_the_lake",
        ],
    );
}

#[test]
fn an_old_lake_has_few_files_and_true_statistics() {
    run_cases(
        PROGRAM,
        &[
            "statistics_do_not_age",
            "small_files_are_compacted_between_batches",
        ],
    );
}

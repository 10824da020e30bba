//! Reading large transactions and large values. The cases are in `large_changes.py`.

use maniac_sql_tests::python::run_cases;

#[test]
fn large_transactions_are_read_in_pieces() {
    run_cases(
        "history/large_changes.py",
        &[
            "pieces_have_every_change_in_order",
            "memory_is_less_than_a_transaction",
        ],
    );
}

#[test]
fn large_values_are_read_only_where_needed() {
    run_cases(
        "history/large_changes.py",
        &[
            "blobs_are_counted_and_abbreviated",
            "a_mirror_skips_omitted_values",
        ],
    );
}

#[test]
fn shifted_unique_values_are_reverted_in_few_passes() {
    run_cases(
        "history/large_changes.py",
        &["a_chain_of_unique_values_is_linear"],
    );
}

#[test]
fn large_merges_and_reverts_use_spill_files() {
    run_cases(
        "history/large_changes.py",
        &[
            "merges_spill_their_changes",
            "encrypted_merges_spill_their_changes",
        ],
    );
}

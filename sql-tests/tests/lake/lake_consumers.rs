//! A lake's readers get the right rows. The cases are in `lake_consumers.py`.

use maniac_sql_tests::python::run_cases;

const PROGRAM: &str = "lake/lake_consumers.py";

#[test]
fn smoke_the_change_feed_survives_reloads() {
    run_cases(
        PROGRAM,
        &[
            "feed_of_rebuilt_tables",
            "feed_of_a_table_that_stays_widened",
            "consumer_of_a_replaced_table",
            "consumer_with_ambiguous_keys",
        ],
    );
}

#[test]
fn random_compactions_and_pauses_keep_the_consumer_right() {
    run_cases(PROGRAM, &["consumer_after_any_compaction_and_pause"]);
}

#[test]
fn smoke_a_catalog_in_sqlite_is_made_safe_or_refused() {
    run_cases(
        PROGRAM,
        &[
            "catalog_in_sqlite",
            "catalog_in_sqlite_that_cannot_be_changed",
        ],
    );
}

#[test]
fn a_relative_data_path_never_splits_the_lake() {
    run_cases(PROGRAM, &["relative_data_path"]);
}

#[test]
fn maintenance_respects_the_options_that_protect_data() {
    run_cases(PROGRAM, &["options_that_protect_data"]);
}

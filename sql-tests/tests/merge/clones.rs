//! Clones, pulls and pushes. The cases are in `clones.py`.

use maniac_sql_tests::python::{run_cases, run_cases_with};

#[test]
fn changes_travel_in_both_directions() {
    run_cases("merge/clones.py", &["round_trip", "concurrent_pushes"]);
}

#[test]
fn wrong_origins_and_keys_are_refused() {
    run_cases(
        "merge/clones.py",
        &[
            "errors",
            "encryption",
            "declared_renumbering",
            "limits_of_renumbering",
        ],
    );
}

#[test]
fn a_background_sync_keeps_what_lost() {
    run_cases("merge/clones.py", &["background"]);
}

#[test]
fn smoke_rules_decide_columns() {
    run_cases(
        "merge/merge_rules.py",
        &["columns", "inserts", "stale_rules"],
    );
}

#[test]
fn a_counter_is_right_or_a_conflict() {
    run_cases("merge/merge_rules.py", &["counters", "replaced_counters"]);
}

#[test]
fn the_habits_of_real_applications_keep_rows_right() {
    run_cases(
        "merge/merge_rules.py",
        &[
            "references",
            "compacted_ids",
            "own_list_of_migrations",
            "extracted_column",
        ],
    );
}

#[test]
fn random_counters_are_right_or_listed() {
    run_cases("merge/merge_rules.py", &["random_counters"]);
}

#[test]
fn local_rows_stay_in_their_clone() {
    run_cases(
        "merge/merge_rules.py",
        &["local_tables", "local_definitions"],
    );
}

#[test]
#[ignore = "it repeats a test in another configuration; `make torture` runs it"]
fn random_devices_converge() {
    run_cases("merge/clones.py", &["simulation"]);
}

#[test]
fn a_snapshot_bounds_the_cost_of_a_clone() {
    run_cases(
        "merge/compaction.py",
        &["many_pushes", "faults", "encryption"],
    );
}

#[test]
fn devices_of_a_notes_application_converge() {
    run_cases("merge/notes_devices.py", &["simulation", "regressions"]);
}

#[test]
fn an_origin_can_be_in_s3() {
    let bucket = maniac_sql_tests::bucket::Bucket::new("origin");
    for case in ["round_trip", "concurrent_pushes"] {
        let url = format!("{}/{case}", bucket.url);
        run_cases_with(
            "merge/clones.py",
            &[case],
            &[
                ("HOME", bucket.home().as_os_str()),
                ("MANIAC_ORIGIN", url.as_ref()),
            ],
        );
    }
}

#[test]
fn random_devices_converge_with_wrong_clocks() {
    run_cases_with(
        "merge/clones.py",
        &["simulation"],
        &[("MANIAC_WRONG_CLOCKS", "1".as_ref())],
    );
}

#[test]
fn rows_merge_within_one_schema_version() {
    run_cases(
        "merge/schema_versions.py",
        &[
            "same_upgrade",
            "undecided_upgrades",
            "orders_of_upgrades",
            "rules_across_an_upgrade",
            "bookkeeping",
        ],
    );
}

#[test]
fn an_upgrade_loses_nothing_silently() {
    run_cases(
        "merge/schema_versions.py",
        &[
            "unexplained_differences",
            "automatic_ids",
            "lookup_tables",
            "pruned_history",
            "branches",
        ],
    );
}

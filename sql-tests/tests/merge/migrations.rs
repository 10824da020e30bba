//! Online migrations. The cases are in `migrations.py`.

use maniac_sql_tests::python::run_cases;

#[test]
fn random_scripts_equal_offline_migrations() {
    run_cases("merge/migrations.py", &["random_scripts"]);
}

#[test]
fn scripts_of_django_alembic_and_rails_equal_offline_migrations() {
    run_cases("merge/migrations.py", &["scripts_of_frameworks"]);
}

#[test]
fn large_backlogs_are_replayed_without_history() {
    run_cases(
        "merge/migrations.py",
        &["many_changes_without_history", "lookups_in_large_tables"],
    );
}

#[test]
fn a_killed_migration_resumes_or_rolls_back() {
    run_cases("merge/migrations.py", &["kills"]);
}

#[test]
fn unsafe_scripts_and_rows_are_named() {
    run_cases(
        "merge/migrations.py",
        &[
            "refusals",
            "holds_and_failures",
            "new_foreign_keys_and_statistics",
        ],
    );
}

#[test]
fn smoke_a_rollback_keeps_later_writes_or_lists_them() {
    run_cases(
        "merge/migrations.py",
        &[
            "rollbacks",
            "a_rollback_after_vacuum",
            "a_rollback_of_a_lookup",
        ],
    );
}

#[test]
fn cutovers_and_rollbacks_make_no_orphans() {
    run_cases(
        "merge/migrations.py",
        &["removed_parents", "a_rollback_makes_no_orphans"],
    );
}

#[test]
fn other_features_go_through_a_cutover() {
    run_cases(
        "merge/migrations.py",
        &["history_mirrors_and_buckets", "cluster"],
    );
}

#[test]
fn a_script_means_what_its_tool_and_its_connection_mean() {
    run_cases(
        "merge/migrations.py",
        &["enforced_foreign_keys", "scripts_of_the_command"],
    );
    run_cases("merge/migration_histories.py", &["example_history"]);
}

#[test]
fn random_lookups_equal_offline_migrations() {
    run_cases(
        "merge/migration_histories.py",
        &["each_lookup", "random_lookups"],
    );
}

#[test]
fn a_script_runs_again_only_after_it_was_undone() {
    run_cases(
        "merge/migration_reruns.py",
        &["reruns", "an_upgrade_runs_again"],
    );
}

#[test]
fn a_migration_belongs_to_its_branch() {
    run_cases(
        "merge/migration_reruns.py",
        &["forks_and_merges", "dropped_branches"],
    );
}

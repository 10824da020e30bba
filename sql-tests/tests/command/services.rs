//! Services at their start, reload and stop. The cases are in `services.py`.

use maniac_sql_tests::python::run_cases;

#[test]
fn a_service_waits_and_its_exit_code_is_true() {
    run_cases(
        "command/services.py",
        &[
            "a_late_file_and_a_late_bucket",
            "a_failed_last_upload",
            "a_deleted_working_directory",
        ],
    );
}

#[test]
fn patterns_and_publishers_are_served_and_reloaded() {
    run_cases(
        "command/services.py",
        &["patterns", "reloads", "publishers"],
    );
}

#[test]
fn a_restore_resumes_and_discards_no_commit() {
    run_cases(
        "command/services.py",
        &[
            "only_an_empty_prefix_is_not_found",
            "a_store_beside_the_target",
            "a_killed_restore_resumes",
        ],
    );
}

#[test]
fn the_faults_of_a_bucket_are_named_and_overcome() {
    run_cases(
        "command/services.py",
        &[
            "causes_and_remedies",
            "a_frozen_server_and_rotated_credentials",
        ],
    );
}

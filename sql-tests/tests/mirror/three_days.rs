//! A mirror remembers its options, and is current when the attach returns. See `three_days.py`.

use maniac_sql_tests::python::run_cases;

const PROGRAM: &str = "mirror/three_days.py";

#[test]
fn smoke_a_tiered_mirror_resumes_with_its_options() {
    run_cases(PROGRAM, &["store_into_tiers"]);
}

#[test]
fn smoke_the_command_and_the_extension_refuse_the_same_options() {
    run_cases(PROGRAM, &["invalid_options"]);
}

#[test]
fn each_target_resumes_from_a_store() {
    run_cases(PROGRAM, &["store"]);
}

#[test]
fn each_target_resumes_from_a_plain_file() {
    run_cases(PROGRAM, &["file"]);
}

#[test]
fn each_target_resumes_from_a_bucket() {
    run_cases(PROGRAM, &["bucket"]);
}

#[test]
fn each_target_resumes_from_a_cluster() {
    run_cases(PROGRAM, &["cluster"]);
}

#[test]
fn new_rows_of_each_source_stay_hot() {
    run_cases(PROGRAM, &["hot_rows"]);
}

#[test]
fn the_log_of_a_clusters_url_names_the_versions_that_it_lacks() {
    run_cases(PROGRAM, &["cluster_log"]);
}

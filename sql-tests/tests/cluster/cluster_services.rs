//! Three services with the configuration in `clients/examples/cluster`.

use maniac_sql_tests::python::run_cases;

#[test]
fn the_example_founds_a_cluster_replaces_a_wiped_node_and_feeds_a_lake() {
    run_cases("cluster/cluster_services.py", &["example"]);
}

#[test]
fn a_new_member_accepts_no_commit_from_its_first_moment() {
    run_cases("cluster/cluster_services.py", &["first_moment"]);
}

#[test]
fn wiped_nodes_without_a_quorum_wait_for_a_person() {
    run_cases("cluster/cluster_services.py", &["lost_quorum"]);
}

#[test]
fn no_cluster_is_founded_over_a_backup() {
    run_cases("cluster/cluster_services.py", &["bucket"]);
}

#[test]
fn a_stopping_leader_transfers_its_leadership_and_no_application_takes_over() {
    run_cases("cluster/cluster_services.py", &["rolling_restart"]);
}

#[test]
fn a_moved_node_starts_and_can_be_recovered() {
    run_cases("cluster/cluster_services.py", &["moved_directory"]);
}

#[test]
fn a_corrupt_leader_resigns_and_infects_no_new_node() {
    run_cases("cluster/cluster_services.py", &["corrupt_leader"]);
}

#[test]
fn renewed_certificates_are_read() {
    run_cases(
        "cluster/cluster_services.py",
        &["renewed_certificates", "mistakes"],
    );
}

#[test]
fn a_cluster_changes_its_key_and_erases_its_history() {
    run_cases(
        "cluster/cluster_services.py",
        &["new_key_and_erased_history"],
    );
}

#[test]
#[ignore = "it takes several minutes; `make torture` runs it"]
fn the_defaults_work_on_slow_links_in_a_network() {
    run_cases("cluster/cluster_services.py", &["slow_links"]);
}

#[test]
#[ignore = "it takes several minutes; `make torture` runs it"]
fn the_pipeline_survives_faults_without_a_person_in_a_network() {
    run_cases("cluster/cluster_soak.py", &["soak"]);
}

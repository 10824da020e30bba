//! Sick nodes, new addresses and recoveries. The cases are in `cluster_incidents.py`.

use maniac_sql_tests::python::run_cases;

fn run(case: &str) {
    run_cases("cluster/cluster_incidents.py", &[case]);
}

#[test]
fn a_node_with_a_full_disk_leads_only_as_the_last_resort_in_a_namespace() {
    run("full_disks");
}

#[test]
fn a_node_with_a_stalled_disk_is_reported_and_does_not_lead() {
    run("stalled_disks");
}

#[test]
fn members_find_each_other_at_new_addresses() {
    run("new_addresses");
}

#[test]
fn a_new_address_admits_no_copy_and_no_other_member() {
    run("impostors");
}

#[test]
fn a_mirror_keeps_its_rows_after_a_recovery() {
    run("recovery");
}

#[test]
fn the_lead_returns_to_the_preferred_node() {
    run("preferred_leader");
}

#[test]
fn a_healthy_cluster_logs_no_errors() {
    run("no_errors");
}

#[test]
fn random_incidents_lose_nothing_in_a_namespace() {
    run("random_incidents");
}

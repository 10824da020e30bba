//! A node does not answer from the past. The cases are in `cluster_reads.py`.

use maniac_sql_tests::python::run_cases;

const PROGRAM: &str = "cluster/cluster_reads.py";

#[test]
fn smoke_a_restarted_node_waits_until_it_has_caught_up() {
    run_cases(PROGRAM, &["restarted_node"]);
}

#[test]
fn without_a_quorum_only_local_reads_and_repairs_work() {
    run_cases(PROGRAM, &["without_a_quorum"]);
}

#[test]
fn no_default_read_is_older_than_the_bound() {
    run_cases(PROGRAM, &["reads_are_bounded"]);
}

#[test]
fn a_linearizable_writer_is_not_starved_in_a_network() {
    run_cases(PROGRAM, &["linearizable_writers"]);
}

#[test]
fn a_blocked_writer_learns_the_node_and_the_process() {
    run_cases(PROGRAM, &["holder_on_another_node"]);
}

#[test]
fn commands_take_the_names_of_members() {
    run_cases(PROGRAM, &["members_by_name"]);
}

#[test]
fn a_store_that_is_not_the_nodes_acknowledges_no_commit() {
    run_cases(PROGRAM, &["replaced_store", "store_from_outside"]);
}

#[test]
fn the_advice_of_erase_removes_the_row_from_all_disks() {
    run_cases(PROGRAM, &["advice_to_erase"]);
}

#[test]
fn no_copy_of_a_node_silently_lacks_commits() {
    run_cases(
        "cluster/cluster_reads.py",
        &["copies_of_a_node_that_is_behind"],
    );
}

#[test]
fn a_refusal_is_prompt_and_explains_itself() {
    run_cases(
        "cluster/cluster_reads.py",
        &["refusals_are_prompt_and_explained"],
    );
}

#[test]
fn the_last_commands_of_the_demo_work() {
    run_cases("cluster/cluster_reads.py", &["the_end_of_the_demo"]);
}

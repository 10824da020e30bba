//! Links that fail in one direction. The cases are in `partitions.py`.

use maniac_sql_tests::python::run_cases;

#[test]
fn a_follower_that_cannot_reach_its_leader_fails_and_is_unhealthy() {
    run_cases("cluster/partitions.py", &["follower_cannot_connect"]);
}

#[test]
fn an_unreachable_follower_loses_its_write_lease() {
    run_cases("cluster/partitions.py", &["unreachable_follower"]);
}

#[test]
fn an_unreachable_leader_transfers_its_leadership() {
    run_cases("cluster/partitions.py", &["unreachable_leader"]);
}

#[test]
fn an_unreachable_leader_without_a_successor_stays() {
    run_cases("cluster/partitions.py", &["no_successor"]);
}

#[test]
fn a_leader_that_receives_no_responses_is_replaced() {
    run_cases("cluster/partitions.py", &["lost_responses"]);
}

#[test]
fn a_leader_is_elected_although_new_connections_are_slow() {
    run_cases("cluster/partitions.py", &["slow_handshakes"]);
}

//! A deterministic, single-threaded simulation of nodes, disks and the network. Messages are
//! delayed, lost or duplicated, links are cut, processes are killed at any disk call, machines lose
//! unsynced data, and nodes are removed and added again.
//!
//! `MANIAC_SEED` sets the first case, `MANIAC_CASES` how many there are. A failure prints its seed.

mod client;
mod cluster;
mod ledger;
mod network;
mod runtime;

use std::time::Duration;

use cluster::Cluster;
use maniac_disk::sim::each_seed_with_faults;
use runtime::below;

/// Injects random events for some seconds, then checks that the cluster converges.
fn case(seed: u64) -> u64 {
    runtime::begin(seed);
    let nodes = [1, 3, 3, 3, 5][seed as usize % 5];
    let mut cluster = Cluster::new(seed, nodes);
    for _ in 0..10 + below(20) {
        cluster.inject_random_event();
        cluster.run(Duration::from_millis(below(800)));
    }
    cluster.heal();
    let calls = cluster.converge();
    drop(cluster);
    runtime::end();
    calls
}

#[test]
fn nothing_that_was_acknowledged_is_lost() {
    let calls: u64 = each_seed_with_faults("raft", 10, case).iter().sum();
    println!("raft: {calls} calls of the machines");
}

#[test]
fn the_same_seed_gives_the_same_run() {
    for seed in 1..=5 {
        assert_eq!(case(seed), case(seed), "seed {seed}");
    }
}

//! Nodes, their disks and their network on one thread, in an order that a seed decides: messages are late, lost or come
//! twice, links are cut, processes are killed at any call of the disk, machines stop and lose what was not synced, and
//! nodes are taken out of the cluster and in again.
//!
//! `MANIAC_SEED` sets the first case, `MANIAC_CASES` how many there are. A failure prints its seed.

mod client;
mod cluster;
mod ledger;
mod network;
mod runtime;

use std::time::Duration;

use cluster::Cluster;
use maniac_disk::sim::each_seed;
use runtime::below;

/// A cluster to which things happen for some seconds, and which then has to agree.
fn case(seed: u64) -> u64 {
    runtime::begin(seed);
    let nodes = [1, 3, 3, 3, 5][seed as usize % 5];
    let mut cluster = Cluster::new(seed, nodes);
    for _ in 0..10 + below(20) {
        cluster.something_happens();
        cluster.run(Duration::from_millis(below(800)));
    }
    cluster.heal();
    let calls = cluster.agree();
    drop(cluster);
    runtime::end();
    calls
}

#[test]
fn nothing_that_was_acknowledged_is_lost() {
    let calls: u64 = each_seed("raft", 40, case).iter().sum();
    println!("raft: {calls} calls of the machines");
}

#[test]
fn the_same_seed_gives_the_same_run() {
    for seed in 1..=5 {
        assert_eq!(case(seed), case(seed), "seed {seed}");
    }
}

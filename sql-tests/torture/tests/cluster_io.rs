//! What the nodes of a cluster ask of their disks, and of the network.

use std::path::Path;

use maniac_sql_tests::cluster::{Node, STEADY, certificates, pauses, unite};
use maniac_sql_tests::{Expect, Kind, Session, Tools};
use maniac_torture::engine::scratch;
use maniac_torture::faults::{DATA, Faults, SYNCS};
use maniac_torture::network::Network;

/// A cluster with an empty table, and the disks of its nodes.
fn cluster(count: usize, directory: &Path) -> (Vec<Node>, Vec<Faults>) {
    let tools = Tools::find();
    let disks: Vec<Faults> = (1..=count)
        .map(|id| Faults::new(directory, &format!("{id}.maniac")))
        .collect();
    let node = |id: usize| {
        let mut node = Node::new(&tools, directory, id);
        node.session = Session::new(Kind::Sqlite, &tools, directory);
        for (name, value) in disks[id - 1]
            .wrapper()
            .iter()
            .filter_map(|variable| variable.split_once('='))
        {
            node.session.set_variable(name, value);
        }
        node.session
            .open(&format!("file:{id}.maniac?vfs=maniac"))
            .unwrap();
        node
    };
    let mut nodes: Vec<Node> = (1..=count).map(node).collect();
    nodes[0].text("CREATE TABLE t(k INTEGER PRIMARY KEY, x)");
    unite(&mut nodes, STEADY);
    nodes[0].insert(0);
    // The commit has needed only a majority. A node that is still behind would make its first read
    // wait for its disk, and a leader whose own disk stalls for that long gives up the lead.
    for node in &mut nodes {
        node.comes_to("SELECT count(*) = 1 FROM t");
    }
    (nodes, disks)
}

#[test]
fn normal_waits_for_no_disk() {
    let directory = scratch();
    let (mut nodes, disks) = cluster(5, directory.path());
    for disk in &disks {
        disk.slow_down(15_000);
    }

    // With NORMAL, commits do not wait for the slow disks. With FULL, the wait ends in an
    // error.
    nodes[0].text(
        "PRAGMA synchronous = NORMAL; INSERT INTO t VALUES (1, 0); INSERT INTO t VALUES (2, 0)",
    );
    assert_eq!(nodes[4].text("SELECT count(*) FROM t WHERE k > 0"), "0");
    nodes[0].refuses(
        "PRAGMA synchronous = FULL; INSERT INTO t VALUES (3, 0)",
        "I/O error",
    );

    // Once the disks are fast again, all three rows arrive.
    for disk in &disks {
        disk.disarm();
    }
    nodes[4].comes_to("SELECT count(*) = 4 FROM t");
}

/// Of two nodes each is needed for each commit, so that a batch is one entry.
#[test]
fn a_commit_is_one_write_and_one_fsync_on_each_node() {
    const COMMITS: u64 = 200;
    let directory = scratch();
    let (mut nodes, disks) = cluster(2, directory.path());

    for calls in [DATA, SYNCS] {
        for disk in &disks {
            disk.count(calls);
        }

        for _ in 0..COMMITS {
            drop(nodes[0].text("INSERT INTO t(x) VALUES (1)"));
        }

        // The log preallocates space, now and then.
        let seen: Vec<u64> = disks.iter().map(Faults::seen).collect();
        assert!(
            seen.iter()
                .all(|seen| (COMMITS..COMMITS * 5 / 4).contains(seen)),
            "calls of kind {calls}: {seen:?}"
        );
    }
}

/// A cluster with an empty table, each node on a machine of its own.
fn far_apart(count: usize, directory: &Path) -> (Vec<Node>, Network) {
    let network = Network::new(count).expect("network namespaces");
    let tools = Tools::find();
    certificates(directory);
    let node = |n: usize| {
        let sqlite3 = network.program(n, &[], &tools.sqlite3, directory);
        let mut node = Node::new(
            &Tools {
                sqlite3,
                ..tools.clone()
            },
            directory,
            n,
        );
        node.address = format!("{}:5001", Network::address(n));
        node
    };
    let mut nodes: Vec<Node> = (1..=count).map(node).collect();
    nodes[0].text("CREATE TABLE t(k INTEGER PRIMARY KEY, x)");
    unite(
        &mut nodes,
        &format!(
            r#"{STEADY}, "tls_cert": "by-ca.pem", "tls_key": "by-ca.key", "tls_ca": "ca.pem""#
        ),
    );
    (nodes, network)
}

/// A node that is frozen answers nothing, while its machine takes what comes.
#[test]
fn a_batch_goes_to_another_machine_before_the_last_is_answered_in_a_network() {
    const BYTES: u64 = 30_000;
    let directory = scratch();
    let (mut nodes, network) = far_apart(3, directory.path());
    // After this round trip, no earlier batch takes up the window.
    nodes[2].comes_to("SELECT count(*) = 0 FROM t");
    nodes[2].text("PRAGMA maniac_read = linearizable; SELECT count(*) FROM t");
    nodes[2].signal("STOP");

    let before = network.received(3);
    let mut pause = pauses("a batch");
    for (bytes, total) in [(BYTES, BYTES), (BYTES / 3, BYTES + BYTES / 3)] {
        nodes[0].text(&format!("INSERT INTO t(x) VALUES (randomblob({bytes}))"));
        while network.received(3) - before < total {
            pause();
        }
    }

    // Without a pipeline, the second entry would follow a timeout, and the first would be sent
    // twice.
    assert!(network.received(3) - before < 2 * BYTES);
    nodes[2].signal("CONT");
}

#[test]
fn entries_are_compressed_on_their_way_to_another_machine_in_a_network() {
    let directory = scratch();
    let (mut nodes, network) = far_apart(2, directory.path());

    let [random, regular] = ["randomblob(1000000)", "printf('%.1000000c', 'x')"].map(|value| {
        let before = network.received(2);
        nodes[0].text(&format!("INSERT INTO t(x) VALUES ({value})"));
        network.received(2) - before
    });

    assert!(random > 1_000_000, "{random} and {regular} bytes");
    assert!(regular < 100_000, "{random} and {regular} bytes");
}

//! What operators do to a cluster: nodes come, go, lag and are replaced while others write.

use std::collections::BTreeSet;

use maniac_sql_tests::cluster::{
    Node, PAUSE, STEADY, agree, cluster_of, leader, log_start, under_load, unite,
};
use maniac_sql_tests::{Expect, Tools};

#[test]
fn nodes_are_restarted_in_turn() {
    let directory = tempfile::tempdir().unwrap();
    let mut nodes = cluster_of(3, directory.path(), "SELECT 1", "");
    let mut keys = BTreeSet::new();
    nodes[0].refuses(
        "SELECT maniac_cluster_transfer_leader(99)",
        "node 99 is not a voter",
    );

    for _ in 0..3 {
        let [node, next, writer] = &mut nodes[..] else {
            unreachable!()
        };
        under_load(writer, &mut keys, || {
            while node.leads() {
                // The other one may lack the newest entry at that moment.
                drop(node.session.run(&format!(
                    "SELECT maniac_cluster_transfer_leader({})",
                    next.id
                )));
            }
            node.session.run("SELECT maniac_cluster_stop()").unwrap();
            node.session.exit().unwrap();
            node.start(None);
        });
        agree(&mut nodes, &keys);
        nodes.rotate_left(1);
    }
}

#[test]
fn a_dead_node_is_replaced() {
    let directory = tempfile::tempdir().unwrap();
    // No election because the machine stalls, and one soon enough when the leader is killed.
    let settings = r#", "election_timeout": "3 seconds""#;
    let mut nodes = cluster_of(3, directory.path(), "SELECT 1", settings);
    let mut keys = BTreeSet::new();

    // Node 3 loses its disk, and cannot come back under its old id.
    nodes[2].session.kill().unwrap();
    std::fs::remove_dir_all(directory.path().join("3.maniac")).unwrap();
    let error = Node::new(&Tools::find(), directory.path(), 3)
        .try_start(Some(&nodes[0].address), "")
        .unwrap_err();
    assert!(
        error.contains("the cluster has a node 3 already"),
        "{error}"
    );

    // Node 4 takes its place while another node writes.
    nodes[2] = Node::new(&Tools::find(), directory.path(), 4);
    let roles = "SELECT group_concat(node || ' ' || role, ', ') FROM maniac_cluster";
    let [first, writer, new] = &mut nodes[..] else {
        unreachable!()
    };
    under_load(writer, &mut keys, || {
        first.comes_to(
            "SELECT lag_versions > 10 AND last_contact_ms > 200 FROM maniac_cluster WHERE node = 3",
        );
        new.try_start(Some(&first.address), settings).unwrap();
        new.session.send("SELECT maniac_serve()").unwrap();
        first
            .session
            .run(&format!(
                "SELECT maniac_cluster_add(4, '{}', 'learner')",
                new.address
            ))
            .unwrap();
        assert_eq!(
            first.text(roles),
            "1 leader, 2 follower, 3 follower, 4 learner"
        );
        first
            .session
            .run("SELECT maniac_cluster_promote(4); SELECT maniac_cluster_remove(3)")
            .unwrap();
        first.refuses("SELECT maniac_cluster_remove(3)", "has no node 3");
    });

    // Another process on the new machine, since the first one serves.
    let mut server = std::mem::replace(
        &mut nodes[2],
        Node::new(&Tools::find(), directory.path(), 4),
    );
    nodes[2].comes_to(&format!(
        "SELECT ({roles}) = '1 leader, 2 follower, 4 follower'"
    ));

    // The new node is a voter, so the cluster survives the loss of its leader.
    nodes[0].session.kill().unwrap();
    nodes[1].insert(keys.len());
    keys.insert(keys.len());
    agree(&mut nodes[1..], &keys);
    server.session.kill().unwrap();
}

/// Returns how many bytes a node's process has written to files and sockets.
fn bytes_written(node: &Node) -> u64 {
    let counts =
        std::fs::read_to_string(format!("/proc/{}/io", node.session.process_id().unwrap()))
            .unwrap();
    counts
        .lines()
        .find_map(|line| line.strip_prefix("wchar: "))
        .unwrap()
        .parse()
        .unwrap()
}

#[test]
fn a_cluster_starts_from_a_store_without_copying_it() {
    let directory = tempfile::tempdir().unwrap();
    let mut node = Node::new(&Tools::find(), directory.path(), 1);
    node.text("CREATE TABLE t(k INTEGER PRIMARY KEY, x)");
    node.text("INSERT INTO t SELECT value, randomblob(1000) FROM generate_series(1, 5000); SELECT maniac_checkpoint()");
    let before = bytes_written(&node);
    assert!(before > 5_000_000, "{before}");

    node.start(None);
    node.insert(0);

    let written = bytes_written(&node) - before;
    assert!(written < 2_000_000, "{written}");
}

#[test]
fn a_node_that_lags_gets_the_log_up_to_a_limit_and_then_what_it_lacks() {
    let directory = tempfile::tempdir().unwrap();
    let directory = directory.path();
    let setup = "CREATE TABLE large AS SELECT randomblob(30000000); CREATE TABLE more(x); SELECT maniac_retain(0)";
    let mut nodes = cluster_of(
        3,
        directory,
        setup,
        &format!(r#"{STEADY}, "catch_up_size": "2 MB""#),
    );
    assert!(
        bytes_written(&nodes[0]) > 110_000_000,
        "its log, its pack, and that for two nodes"
    );
    nodes[0].insert(0);
    nodes[0].comes_to("SELECT max(lag_versions) = 0 FROM maniac_cluster");
    let follower_version: u64 = nodes[0].text("SELECT maniac_head()").parse().unwrap();
    nodes[2].session.kill().unwrap();

    // While the dead node lags by less than the limit, the leader keeps the log for it.
    for _ in 0..20 {
        nodes[0]
            .session
            .run("INSERT INTO more VALUES (1); SELECT maniac_gc()")
            .unwrap();
        std::thread::sleep(PAUSE * 5);
    }
    assert!(log_start(directory, &nodes[0]) <= follower_version + 1);

    // Beyond the limit, the leader removes that log.
    nodes[0]
        .session
        .run("INSERT INTO more VALUES (randomblob(3000000))")
        .unwrap();
    while log_start(directory, &nodes[0]) <= follower_version + 21 {
        nodes[0].session.run("SELECT maniac_gc()").unwrap();
        std::thread::sleep(PAUSE);
    }
    nodes[0].insert(1);

    // The node then receives the data that it lacks, and not the whole store.
    let before = bytes_written(&nodes[0]);
    nodes[2].start(None);
    agree(&mut nodes, &BTreeSet::from([0, 1]));
    let sent = bytes_written(&nodes[0]) - before;
    assert!((3_000_000..15_000_000).contains(&sent), "{sent}");
    assert_eq!(nodes[2].text("PRAGMA integrity_check"), "ok");
}

#[test]
fn no_branch_is_made_of_what_a_node_lacks() {
    let directory = tempfile::tempdir().unwrap();
    let setup = "INSERT INTO t VALUES (1, 'a'); SELECT maniac_tag('kept'); UPDATE t SET x = 'b'; UPDATE t SET x = 'c'";
    let mut nodes = cluster_of(2, directory.path(), setup, STEADY);

    // Node 2 joined after version 4, so it lacks it. Ask again if its answer comes too late.
    let mut refusals = (0..30)
        .map(|_| nodes[0].refuses("SELECT maniac_branch_create('old', 'main', 4)", "node 2"));
    let refusal = refusals
        .find(|refusal| !refusal.contains("did not confirm"))
        .unwrap();
    assert!(
        refusal.contains("node 2 does not have version 4"),
        "{refusal}"
    );

    // A tagged version and a recent one can be branched, and node 2 can read both.
    nodes[0].insert(2);
    let version = nodes[0].text("SELECT maniac_head()");
    nodes[0].insert(3);
    for (at, rows) in [("'kept'", 1), (&version, 2)] {
        nodes[0]
            .session
            .run(&format!(
                "SELECT maniac_branch_create('b{rows}', 'main', {at})"
            ))
            .unwrap();
        nodes[1].comes_to(&format!(
            "SELECT count(*) FROM maniac_branches WHERE name = 'b{rows}'"
        ));
        nodes[1]
            .session
            .run(&format!(
                "SELECT maniac_checkpoint(); ATTACH 'file:2.maniac?branch=b{rows}' AS b{rows}"
            ))
            .unwrap();
        assert_eq!(
            nodes[1].text(&format!("SELECT count(*) FROM b{rows}.t")),
            rows.to_string()
        );
    }

    // A node that joins later has them too, though they are older than what it begins with.
    let mut late = Node::new(&Tools::find(), directory.path(), 3);
    late.start(Some(&nodes[0].address));
    nodes[0].text(&format!("SELECT maniac_cluster_add(3, '{}')", late.address));
    late.comes_to("SELECT count(*) = 3 FROM maniac_branches");
    assert_eq!(
        late.text("ATTACH 'file:3.maniac?branch=b2' AS b2; SELECT count(*) FROM b2.t"),
        "2"
    );
}

#[test]
fn a_backup_of_a_node_is_a_store_of_its_own() {
    let directory = tempfile::tempdir().unwrap();
    let mut nodes = cluster_of(2, directory.path(), "SELECT 1", "");
    nodes[1].insert(1);
    nodes[1]
        .session
        .run("SELECT maniac_backup('3.maniac')")
        .unwrap();
    let [mut backup, mut new] = [3, 4].map(|id| Node::new(&Tools::find(), directory.path(), id));

    // The backup remains a plain store if its start as a node fails.
    let free_address = std::mem::replace(&mut backup.address, nodes[0].address.clone());
    assert!(backup.try_start(None, "").unwrap_err().contains("in use"));
    backup.address = free_address;
    backup
        .session
        .run("INSERT INTO t VALUES (2, 'alone')")
        .unwrap();

    // It cannot join the original cluster, but it can found another one.
    assert!(
        backup
            .try_start(Some(&nodes[0].address), "")
            .unwrap_err()
            .contains("join with a new store")
    );
    backup.start(None);
    new.start(Some(&backup.address));
    backup
        .session
        .run(&format!("SELECT maniac_cluster_add(4, '{}')", new.address))
        .unwrap();
    new.insert(3);
    agree(&mut [backup, new], &BTreeSet::from([1, 2, 3]));
}

#[test]
fn a_backup_in_the_place_of_a_node_is_another_cluster() {
    let directory = tempfile::tempdir().unwrap();
    let mut nodes = cluster_of(3, directory.path(), "SELECT 1", "");
    nodes[0].text("SELECT maniac_backup('backup.maniac')");
    nodes[0].session.kill().unwrap();
    std::fs::remove_dir_all(directory.path().join("1.maniac")).unwrap();
    std::fs::rename(
        directory.path().join("backup.maniac"),
        directory.path().join("1.maniac"),
    )
    .unwrap();

    nodes[0].start(None);
    let first = leader(&mut nodes[1..]) + 1;
    let add = format!("SELECT maniac_cluster_add(1, '{}')", nodes[0].address);

    nodes[first].refuses(&add, "belongs to another cluster");
    nodes[0].insert(1);
    nodes[1].insert(2);
    agree(&mut nodes[1..], &BTreeSet::from([2]));
    assert_eq!(
        nodes[0].text("SELECT group_concat(k) FROM t; SELECT count(*) FROM maniac_cluster"),
        "1|1"
    );
}

#[test]
fn a_node_that_was_removed_writes_no_more() {
    let directory = tempfile::tempdir().unwrap();
    let mut nodes = cluster_of(3, directory.path(), "SELECT 1", STEADY);
    nodes[2].text("BEGIN; INSERT INTO t VALUES (3, 'late')");

    nodes[0].text("SELECT maniac_cluster_remove(3)");

    nodes[2].refuses("COMMIT", "disk I/O error");
    nodes[2].refuses("BEGIN IMMEDIATE", "disk I/O error");
    let error = nodes[2].last_error();
    assert!(error.contains("nothing was committed"), "{error}");

    nodes[0].insert(1);
    agree(&mut nodes[..2], &BTreeSet::from([1]));
}

#[test]
fn a_node_moves_to_another_address() {
    let directory = tempfile::tempdir().unwrap();
    let mut nodes = cluster_of(3, directory.path(), "SELECT 1", STEADY);
    nodes[2].session.kill().unwrap();
    nodes[0].insert(1);

    let mut moved = Node::new(&Tools::find(), directory.path(), 3);
    moved.try_start(None, STEADY).unwrap();

    let address = &moved.address;
    nodes[0].comes_to(&format!(
        "SELECT address = '{address}' FROM maniac_cluster WHERE node = 3"
    ));
    nodes[0].refuses(
        "SELECT maniac_cluster_add(3, '127.0.0.1:1')",
        "start it at its new address",
    );
    moved.insert(2);
    nodes[2] = moved;
    agree(&mut nodes, &BTreeSet::from([1, 2]));
}

#[test]
fn a_node_that_has_missed_the_moves_of_the_others_finds_them_by_join() {
    let directory = tempfile::tempdir().unwrap();
    let mut nodes = cluster_of(3, directory.path(), "SELECT 1", STEADY);
    nodes[2].session.kill().unwrap();

    for (index, id) in [(0, 1), (1, 2), (2, 3)] {
        // Any running member will do, so name the one that does not lead.
        let mut join = None;
        if id == 3 {
            let follower = 1 - leader(&mut nodes[..2]);
            join = Some(nodes[follower].address.clone());
        }
        if id < 3 {
            nodes[index].session.kill().unwrap();
        }
        nodes[index] = Node::new(&Tools::find(), directory.path(), id);
        nodes[index].try_start(join.as_deref(), STEADY).unwrap();
        nodes[index].comes_to("SELECT problem IS NULL FROM maniac_cluster WHERE is_local");
    }

    nodes[2].insert(1);
    agree(&mut nodes, &BTreeSet::from([1]));
}

#[test]
fn nodes_of_an_encrypted_store_join_with_its_key() {
    let directory = tempfile::tempdir().unwrap();
    let directory = directory.path();
    let with_key = |id: usize, byte: u8| {
        std::fs::write(directory.join(format!("{id}.key")), [byte; 32]).unwrap();
        let mut node = Node::new(&Tools::find(), directory, id);
        node.session
            .open(&format!("file:safe{id}.maniac?vfs=maniac&keyfile={id}.key"))
            .unwrap();
        node
    };
    let mut nodes = [with_key(1, 7), with_key(2, 7)];
    nodes[0]
        .session
        .run("CREATE TABLE t(k INTEGER PRIMARY KEY, x); INSERT INTO t VALUES (1, 'from before')")
        .unwrap();

    unite(&mut nodes, "");
    nodes[1].insert(2);
    agree(&mut nodes, &BTreeSet::from([1, 2]));

    // The joined node's files contain no plain text.
    let grep = std::process::Command::new("grep")
        .args(["-rl", "from ", "safe2.maniac"])
        .current_dir(directory)
        .output()
        .unwrap();
    assert_eq!(grep.status.code(), Some(1));
    assert_eq!(String::from_utf8_lossy(&grep.stdout), "");

    // A node with another key, no key or a withdrawn key cannot join.
    let mut withdrawn = Node::new(&Tools::find(), directory, 5);
    withdrawn.text("SELECT maniac_key(readfile('1.key'))");
    withdrawn
        .session
        .open("file:safe5.maniac?vfs=maniac")
        .unwrap();
    withdrawn.text("SELECT maniac_key(NULL)");
    for (mut node, words) in [
        (with_key(3, 8), "the cluster's store has key"),
        (
            Node::new(&Tools::find(), directory, 4),
            "is not encrypted, but",
        ),
        (withdrawn, "its key has been withdrawn"),
    ] {
        let error = node.try_start(Some(&nodes[0].address), "").unwrap_err();
        assert!(error.contains(words), "{error}");
        node.refuses("CREATE TABLE outside(x)", "disk I/O error");
    }
    nodes[0].refuses("SELECT maniac_rekey(randomblob(32))", "share their keys");
}

#[test]
fn a_wrong_clock_does_no_harm() {
    let directory = tempfile::tempdir().unwrap();
    let mut nodes = cluster_of(3, directory.path(), "SELECT 1", STEADY);
    for (node, skew) in nodes[1..].iter_mut().zip(["+400d", "-400d"]) {
        node.session.kill().unwrap();
        node.session.set_clock(skew);
        node.try_start(None, STEADY).unwrap();
        node.insert(node.id);
    }

    let now = nodes[0].text("SELECT datetime()");
    assert_eq!(
        nodes[1].text(&format!("SELECT julianday() - julianday('{now}') > 399")),
        "1"
    );
    agree(&mut nodes, &BTreeSet::from([2, 3]));

    // Times are the leader's. They step back once, after the leader whose clock is ahead.
    let newest = "SELECT CAST((julianday(max(time)) - julianday()) / 99 AS INT) FROM maniac_log";
    for (key, (id, hundreds_of_days)) in (6..).zip([(3, "0"), (2, "4"), (1, "4")]) {
        let leader = leader(&mut nodes);
        nodes[leader].text(&format!("SELECT maniac_cluster_transfer_leader({id})"));
        nodes[0].insert(key);
        assert_eq!(
            nodes[0].text(newest),
            hundreds_of_days,
            "while node {id} leads"
        );
    }
    let steps = "SELECT time < lag(time) OVER (ORDER BY version) AS goes_back FROM maniac_log";
    assert_eq!(
        nodes[0].text(&format!("SELECT sum(goes_back) FROM ({steps})")),
        "1"
    );

    // They elect each other, too.
    for node in nodes.iter_mut() {
        node.session.kill().unwrap();
    }
    for node in nodes[1..].iter_mut() {
        node.start(None);
    }
    nodes[1].insert(4);
    nodes[2].insert(5);
    nodes[0].start(None);
    agree(&mut nodes, &(2..=8).collect());
}

//! Tests concurrent writers on several nodes.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::sleep;
use std::time::Duration;

use maniac_sql_tests::cluster::{Node, STEADY, agree, cluster_of, leader};
use maniac_sql_tests::{Expect, SetOnDrop, Tools};

const LINEARIZABLE: &str = "PRAGMA maniac_read = 'linearizable'";

/// Runs a function on all nodes concurrently.
fn all<T: Send>(nodes: &mut [Node], run: impl Fn(&mut Node) -> T + Sync) -> Vec<T> {
    std::thread::scope(|scope| {
        let threads: Vec<_> = nodes
            .iter_mut()
            .map(|node| scope.spawn(|| run(node)))
            .collect();
        threads
            .into_iter()
            .map(|thread| thread.join().unwrap())
            .collect()
    })
}

#[test]
fn writers_of_all_nodes_take_turns() {
    let directory = tempfile::tempdir().unwrap();
    let mut nodes = cluster_of(3, directory.path(), "INSERT INTO t VALUES (1, 0)", "");
    // Other processes on the machines of the leader and of a follower.
    nodes.extend([1, 2].map(|id| Node::new(&Tools::find(), directory.path(), id)));
    let term = "SELECT max(term) FROM maniac_cluster";
    let before = nodes[0].text(term);

    let refused = all(&mut nodes, |node| {
        node.session.run("PRAGMA busy_timeout = 60000").unwrap();
        let forms = [
            "UPDATE t SET x = x + 1",
            "BEGIN IMMEDIATE; UPDATE t SET x = x + 1; COMMIT",
        ];
        let mut errors = Vec::new();
        for n in 0..60 {
            if node.session.run(forms[n % 2]).is_err() {
                errors.push(node.last_error());
            }
        }
        errors
    });
    let refused = refused.concat();

    nodes[2].session.run(LINEARIZABLE).unwrap();
    assert_eq!(
        nodes[2].text("SELECT x FROM t"),
        (300 - refused.len()).to_string()
    );
    // Only a change of leader may revoke a lease.
    assert!(
        refused.is_empty() || nodes[2].text(term) != before,
        "{refused:?}"
    );
}

#[test]
fn a_write_lease_ends_with_its_transaction_or_process() {
    let directory = tempfile::tempdir().unwrap();
    let mut nodes = cluster_of(
        3,
        directory.path(),
        "SELECT maniac_branch_create('dev')",
        STEADY,
    );

    // A lease blocks the writers of its branch on other nodes, but not those of another branch.
    nodes[1].session.run("BEGIN IMMEDIATE").unwrap();
    nodes[0].refuses("INSERT INTO t VALUES (1, 'early')", "locked");
    nodes[2].refuses("INSERT INTO t VALUES (1, 'early')", "locked");
    nodes[2]
        .session
        .run("ATTACH 'file:3.maniac?branch=dev' AS dev; INSERT INTO dev.t VALUES (1, 'free'); DETACH dev")
        .unwrap();

    // A rollback ends it.
    nodes[1].session.run("ROLLBACK").unwrap();
    nodes[2]
        .session
        .run("PRAGMA busy_timeout = 60000; BEGIN IMMEDIATE")
        .unwrap();

    // So does the death of its process.
    nodes[2].session.kill().unwrap();
    nodes[0]
        .session
        .run("PRAGMA busy_timeout = 60000; INSERT INTO t VALUES (1, 'late')")
        .unwrap();
    agree(&mut nodes[..2], &BTreeSet::from([1]));
}

#[test]
fn branches_are_made_on_all_nodes_at_once() {
    let directory = tempfile::tempdir().unwrap();
    let mut nodes = cluster_of(3, directory.path(), "SELECT 1", "");

    for round in 0..10 {
        let won = all(&mut nodes, |node| {
            let branch = format!("b{round}-{}", node.id);
            node.session
                .run(&format!("SELECT maniac_branch_create('{branch}')"))
                .unwrap();
            let renamed = node.session.run(&format!(
                "SELECT maniac_branch_rename('{branch}', 'won{round}')"
            ));
            if let Err(error) = &renamed {
                assert!(error.to_string().contains("already"), "{error}");
            }
            renamed.is_ok()
        });
        assert_eq!(won.iter().filter(|won| **won).count(), 1, "round {round}");
    }

    for node in &mut nodes {
        node.comes_to(
            "SELECT count(*) = 31 AND count(DISTINCT name) = 31 AND sum(name LIKE 'won%') = 10 FROM maniac_branches",
        );
    }
}

/// Starts a commit on a leader without a quorum, and returns the call that reports its outcome.
fn commit_alone(node: &mut Node, key: usize) -> Option<String> {
    let refusal = node
        .session
        .run(&format!("INSERT INTO t VALUES ({key}, 'open')"))
        .unwrap_err()
        .to_string();
    let error = node.last_error();
    // It may have noticed first that it is alone.
    if error.contains("nothing was committed") {
        return None;
    }
    assert!(refusal.contains("disk I/O error"), "{refusal}");
    let call = &error[error.find("maniac_committed(").unwrap()..];
    Some(call[..=call.find(')').unwrap()].to_owned())
}

#[test]
fn the_outcome_of_a_commit_can_be_queried() {
    let directory = tempfile::tempdir().unwrap();
    let short = r#", "timeout": "1 second""#;
    let mut nodes = cluster_of(3, directory.path(), "SELECT 1", short);
    let mut keys = (1..).step_by(3);
    for survives in [true, false] {
        // Leave a commit in doubt on a leader whose followers are dead.
        let (call, key) = loop {
            let key = keys.next().unwrap();
            let first = leader(&mut nodes);
            nodes.swap(0, first);
            nodes[0].insert(key);
            for node in nodes[1..].iter_mut() {
                node.session.kill().unwrap();
            }
            if let Some(call) = commit_alone(&mut nodes[0], key + 1) {
                break (call, key + 1);
            }
            for node in &mut nodes[1..] {
                node.start(None);
            }
        };
        nodes[0].comes_to(
            "SELECT written_version > committed_version AND durable_version = written_version FROM maniac_durability",
        );

        // With one other node it has the longer log. Without it, the other two continue.
        if !survives {
            nodes[0].session.kill().unwrap();
            nodes[2].start(None);
        }
        nodes[1].start(None);
        nodes[1].insert(key + 1);
        let last_to_start = if survives { 2 } else { 0 };
        nodes[last_to_start].start(None);

        // Every node reports the outcome that its rows show.
        for node in &mut nodes {
            node.comes_to(&format!("SELECT ({call} IS NOT NULL) = {survives}"));
            assert_eq!(
                node.text(&format!(
                    "SELECT count(*) = {survives} FROM t WHERE k = {key}"
                )),
                "1"
            );
            node.comes_to("SELECT written_version = committed_version FROM maniac_durability");
        }
    }

    nodes[0].refuses("SELECT maniac_committed('7')", "is not a commit id");
}

/// The log that has a commit may be gone before its writer has been notified.
#[test]
fn commits_are_acknowledged_during_garbage_collection() {
    let directory = tempfile::tempdir().unwrap();
    let mut nodes = cluster_of(
        1,
        directory.path(),
        "SELECT maniac_retain(0)",
        r#", "timeout": "60 seconds""#,
    );
    let mut guest = Node::new(&Tools::find(), directory.path(), 1);
    let is_done = AtomicBool::new(false);

    std::thread::scope(|scope| {
        scope.spawn(|| {
            while !is_done.load(Ordering::Acquire) {
                nodes[0].text("SELECT maniac_gc()");
            }
        });
        let _stop_collector = SetOnDrop(&is_done);
        guest.text("PRAGMA busy_timeout = 60000");
        for key in 0..500 {
            let inserted = guest
                .session
                .run(&format!("INSERT INTO t VALUES ({key}, 0)"));
            assert!(inserted.is_ok(), "{key}: {}", guest.last_error());
        }
    });
}

#[test]
fn a_node_reports_its_address_and_checkpoint() {
    let directory = tempfile::tempdir().unwrap();
    let mut nodes = [1, 2].map(|id| Node::new(&Tools::find(), directory.path(), id));
    let [first, second] = &mut nodes;
    let by_name = first.address.replace("127.0.0.1", "localhost");
    first.text("CREATE TABLE t(k INTEGER PRIMARY KEY, x); SELECT maniac_branch_create('dev')");

    first
        .try_start(None, &format!(r#"{STEADY}, "advertise": "{by_name}""#))
        .unwrap();
    first.text("SELECT maniac_cluster_transfer_leader(1); CREATE TABLE still_written(x)");
    second.try_start(Some(&by_name), STEADY).unwrap();
    first.text(&format!(
        "SELECT maniac_cluster_add(2, '{}')",
        second.address
    ));
    second.insert(1);

    assert_eq!(
        second.text("SELECT address FROM maniac_cluster WHERE node = 1"),
        by_name
    );

    let at_rest = "SELECT checkpoint_version IS committed_version FROM maniac_durability WHERE branch = 'main'";
    assert_eq!(second.text(at_rest), "0");
    second.text("SELECT maniac_checkpoint()");
    assert_eq!(second.text(at_rest), "1");

    // A transaction over two branches is refused, and changes neither.
    first.text("ATTACH 'file:1.maniac?branch=dev' AS dev");
    first.refuses(
        "BEGIN; INSERT INTO t VALUES (2, 0); INSERT INTO dev.t VALUES (2, 0); COMMIT",
        "disk I/O error",
    );
    assert!(
        first.last_error().contains("over several branches"),
        "{}",
        first.last_error()
    );
    assert_eq!(
        first.text("SELECT (SELECT count(*) FROM t), (SELECT count(*) FROM dev.t)"),
        "1|0"
    );
}

#[test]
fn writers_take_turns_across_an_election() {
    let directory = tempfile::tempdir().unwrap();
    let settings = r#", "election_timeout": "1500 ms", "timeout": "60 seconds""#;
    let mut nodes = cluster_of(3, directory.path(), "INSERT INTO t VALUES (1, 0)", settings);
    let first = leader(&mut nodes);

    nodes.remove(first).session.kill().unwrap();
    all(&mut nodes, |node| {
        node.text("PRAGMA busy_timeout = 60000; UPDATE t SET x = x + 1")
    });

    nodes[0].comes_to("SELECT x = 2 FROM t");
}

#[test]
fn a_writer_waits_for_a_majority_as_long_as_its_busy_timeout_says() {
    for is_leader in [true, false] {
        let directory = tempfile::tempdir().unwrap();
        let mut nodes = cluster_of(3, directory.path(), "SELECT 1", "");
        let first = leader(&mut nodes);
        nodes.swap(0, if is_leader { first } else { (first + 1) % 3 });
        let mut guest = Node::new(&Tools::find(), directory.path(), nodes[0].id);
        let (alone, others) = nodes.split_first_mut().unwrap();

        for node in others.iter() {
            node.signal("STOP");
        }
        let mut pause = maniac_sql_tests::cluster::pauses("the node to notice that it is alone");
        while alone
            .session
            .run("PRAGMA busy_timeout = 500; BEGIN IMMEDIATE")
            .is_ok()
        {
            alone.text("ROLLBACK");
            pause();
        }

        // A short busy timeout expires, in the node's process and in another one.
        for node in [&mut *alone, &mut guest] {
            node.refuses(
                "PRAGMA busy_timeout = 500; INSERT INTO t VALUES (1, 1)",
                "locked",
            );
            assert!(
                node.last_error()
                    .contains("the cluster granted no write lock"),
                "{}",
                node.last_error()
            );
        }

        // A long one lasts until the majority is back.
        std::thread::scope(|scope| {
            scope.spawn(|| alone.text("PRAGMA busy_timeout = 120000; BEGIN IMMEDIATE; ROLLBACK"));
            // Longer than `timeout`.
            sleep(Duration::from_secs(7));
            for node in others.iter() {
                node.signal("CONT");
            }
        });
        alone.insert(2);

        // After so long an outage, a node refuses reads at once until it has found the new leader.
        let mut pause = maniac_sql_tests::cluster::pauses("the stopped nodes to find the leader");
        for node in others {
            while node.session.run("SELECT maniac_head()").is_err() {
                pause();
            }
        }
        agree(&mut nodes, &BTreeSet::from([2]));
    }
}

#[test]
fn a_change_of_branches_that_takes_long_is_proposed_once() {
    let directory = tempfile::tempdir().unwrap();
    let mut nodes = cluster_of(
        4,
        directory.path(),
        "SELECT 1",
        &format!(r#"{STEADY}, "timeout": "60 seconds""#),
    );
    nodes[3].session.kill().unwrap();
    nodes[2].session.kill().unwrap();

    nodes[1]
        .session
        .send("SELECT maniac_branch_create('slow')")
        .unwrap();
    std::thread::sleep(std::time::Duration::from_secs(3));
    nodes[2].try_start(None, STEADY).unwrap();

    nodes[1].session.receive().unwrap();
}

/// The compaction takes a version of its own, which must not undo another node's change of the
/// retention.
#[test]
fn a_follower_compacts_its_newest_checkpoint() {
    let directory = tempfile::tempdir().unwrap();
    let mut nodes = cluster_of(2, directory.path(), "SELECT 1", STEADY);
    // Too little of the first pack is wasted for a checkpoint to mind, and enough for the
    // collection.
    nodes[1].text("INSERT INTO t VALUES (1, randomblob(80000)), (2, randomblob(40000)); SELECT maniac_checkpoint()");
    nodes[1].text("UPDATE t SET x = randomblob(80000) WHERE k = 1; SELECT maniac_checkpoint()");
    let committed = "SELECT version FROM maniac_cluster WHERE is_local";
    let before: u64 = nodes[1].text(committed).parse().unwrap();

    nodes[1].text("SELECT maniac_gc()");

    nodes[0].comes_to(&format!("SELECT ({committed}) = {before} + 1"));
    nodes[0].insert(3);
}

/// Both commits count the same change in page 1, which must not make the later one look as if it
/// had changed nothing.
#[test]
fn a_writer_that_has_lost_its_lease_gets_an_error() {
    let directory = tempfile::tempdir().unwrap();
    let mut nodes = cluster_of(
        3,
        directory.path(),
        "INSERT INTO t VALUES (1, 'old'), (2, 'old')",
        STEADY,
    );
    let mut beside = Node::new(&Tools::find(), directory.path(), 3);
    nodes[2].comes_to("SELECT count(*) = 2 FROM t");
    nodes[2]
        .session
        .run("BEGIN; UPDATE t SET x = 'one' WHERE rowid = 1")
        .unwrap();

    // A new leader grants the lease to another writer.
    nodes[0].text("SELECT maniac_cluster_transfer_leader(2)");
    nodes[1]
        .session
        .run("PRAGMA busy_timeout = 60000; UPDATE t SET x = 'two' WHERE rowid = 2")
        .unwrap();
    beside.comes_to("SELECT count(*) FROM t WHERE x = 'two'");
    // A reader in the writer's own process brings its index up to date.
    nodes[2].text("SELECT count(*) FROM maniac_branches");

    nodes[2].refuses("COMMIT", "locked");
    assert!(
        nodes[2].last_error().contains("has moved on"),
        "{}",
        nodes[2].last_error()
    );
    assert_eq!(nodes[1].text("SELECT group_concat(x) FROM t"), "old,two");
}

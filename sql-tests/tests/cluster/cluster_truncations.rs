//! What is written on a leader and never committed leaves no trace: not in the connections that
//! have built on it either.

use std::path::Path;
use std::time::Duration;

use maniac_sql_tests::cluster::{Node, STEADY, cluster_of, unite};
use maniac_sql_tests::{Expect, Tools};

/// Gives another process time to reach the point where it waits. No assertion depends on that.
fn let_it_wait() {
    std::thread::sleep(Duration::from_millis(300));
}

/// Returns three nodes and another process on the first one's machine. The first node is frozen
/// with a `change` that only it has. The other process was next in line to write, and has tried to
/// `read` that change. The other two nodes have restarted, and elect their own leader.
fn after_losing(directory: &Path, change: &str, read: &str) -> (Vec<Node>, Node) {
    let mut nodes = cluster_of(
        3,
        directory,
        "INSERT INTO t VALUES (1, 'old'), (2, 'old'), (3, 'old')",
        STEADY,
    );
    let [mut writer, mut next] = [1, 1].map(|id| Node::new(&Tools::find(), directory, id));
    next.text("PRAGMA busy_timeout = 3000; UPDATE t SET x = 'older' WHERE k = 3");
    for node in nodes.iter_mut() {
        node.comes_to("SELECT count(*) FROM t WHERE x = 'older'");
    }

    writer.text(&format!("BEGIN IMMEDIATE; {change}"));
    next.session
        .send(&format!("BEGIN IMMEDIATE; {read}"))
        .unwrap();
    let_it_wait();
    for node in nodes[1..].iter_mut() {
        node.session.kill().unwrap();
    }
    writer.session.send("COMMIT").unwrap();
    // Ignore both results, since the process may have been refused the write lock.
    let _ = next.session.receive();
    let _ = next.session.run("ROLLBACK");

    nodes[0].signal("STOP");
    writer.session.kill().unwrap();
    for node in nodes[1..].iter_mut() {
        node.start(None);
    }
    nodes[1].text("PRAGMA busy_timeout = 60000");
    (nodes, next)
}

#[test]
fn a_lost_schema_is_not_taken_for_the_next_one() {
    let directory = tempfile::tempdir().unwrap();
    let (mut nodes, mut next) = after_losing(
        directory.path(),
        "CREATE TABLE ghost(x)",
        "SELECT count(*) FROM ghost",
    );

    nodes[1].text("BEGIN IMMEDIATE; CREATE TABLE orders(x); INSERT INTO orders VALUES (1); COMMIT");
    nodes[0].signal("CONT");
    nodes[0].comes_to("SELECT count(*) FROM sqlite_schema WHERE name = 'orders'");

    let error = next
        .session
        .run("DELETE FROM ghost")
        .unwrap_err()
        .to_string();
    assert!(error.contains("no such table"), "{error}");
}

#[test]
fn truncated_pages_are_not_served_from_the_cache() {
    let directory = tempfile::tempdir().unwrap();
    let (mut nodes, mut next) = after_losing(
        directory.path(),
        "UPDATE t SET x = 'ghost' WHERE k = 1",
        "SELECT * FROM t",
    );

    nodes[1].text("UPDATE t SET x = 'new' WHERE k = 2");
    next.session
        .send("PRAGMA maniac_read = linearizable; SELECT group_concat(x) FROM t")
        .unwrap();
    let_it_wait();
    nodes[0].signal("CONT");

    assert_eq!(
        next.session.receive().unwrap().pop().unwrap()[0].to_string(),
        "old,new,older"
    );
}

#[test]
fn of_two_first_commits_with_different_page_sizes_one_counts() {
    let tools = Tools::find();
    let directory = tempfile::tempdir().unwrap();
    let mut nodes: Vec<Node> = (1..=3)
        .map(|id| Node::new(&tools, directory.path(), id))
        .collect();
    unite(&mut nodes, STEADY);
    nodes[0].text("SELECT maniac_branch_create('side')");
    nodes[2].comes_to("SELECT count(*) = 2 FROM maniac_branches");
    let mut writers = [2, 3].map(|id| Node::new(&tools, directory.path(), id));
    writers[1]
        .session
        .open("file:3.maniac?vfs=maniac&branch=side")
        .unwrap();
    for (writer, size) in writers.iter_mut().zip([4096, 8192]) {
        writer.text(&format!(
            "PRAGMA page_size = {size}; BEGIN IMMEDIATE; CREATE TABLE t(x)"
        ));
    }

    nodes[0].signal("STOP");
    for writer in writers.iter_mut() {
        writer.session.send("COMMIT").unwrap();
    }
    let_it_wait();
    nodes[0].signal("CONT");

    let mut refusals = Vec::new();
    for writer in &mut writers {
        if writer.session.receive().is_err() {
            refusals.push(writer.last_error());
        }
    }
    assert_eq!(refusals.len(), 1, "{refusals:?}");
    assert!(
        refusals[0].contains("pages of this store have"),
        "{refusals:?}"
    );
    for node in nodes.iter_mut() {
        assert_eq!(node.text("SELECT count(*) FROM maniac_fsck"), "0");
    }
}

#[test]
fn branches_that_no_checkpoint_could_bring_to_others_start_no_cluster() {
    let directory = tempfile::tempdir().unwrap();
    let mut node = Node::new(&Tools::find(), directory.path(), 1);
    node.text("SELECT maniac_branch_create('side')");

    assert!(
        node.try_start(None, "")
            .unwrap_err()
            .contains("but no table: create a table before you create the cluster")
    );

    node.text("CREATE TABLE t(x)");
    node.start(None);
}

#[test]
fn a_transaction_that_has_lost_its_lease_is_in_no_other_store() {
    let directory = tempfile::tempdir().unwrap();
    let mut nodes = cluster_of(3, directory.path(), "SELECT 1", STEADY);
    let mut both = Node::new(&Tools::find(), directory.path(), 9);
    both.text("CREATE TABLE own(x); ATTACH 'file:3.maniac?vfs=maniac' AS cluster; PRAGMA busy_timeout = 60000");
    both.text("BEGIN IMMEDIATE; INSERT INTO own VALUES (1); INSERT INTO t VALUES (1, 'late')");

    nodes[0].text("SELECT maniac_cluster_transfer_leader(2)");
    nodes[1].insert(2);

    both.refuses("COMMIT", "locked");
    assert_eq!(
        Node::new(&Tools::find(), directory.path(), 9).text("SELECT count(*) FROM own"),
        "0"
    );
}

//! Founding a cluster, copies of a node's directory, and recovery from one survivor.

use std::path::Path;
use std::process::Command;

use maniac_sql_tests::cluster::{Node, STEADY, agree, cluster_of, unite};
use maniac_sql_tests::{Expect, Tools};

const COUNT: &str = "SELECT count(*) FROM t";

/// Runs a shell command in `directory`, and asserts that it succeeds.
fn shell(directory: &Path, command: &str) {
    assert!(
        Command::new("sh")
            .args(["-ec", command])
            .current_dir(directory)
            .status()
            .unwrap()
            .success()
    );
}

#[test]
fn only_an_explicit_call_founds_a_cluster() {
    let directory = tempfile::tempdir().unwrap();
    let mut node = Node::new(&Tools::find(), directory.path(), 1);
    node.text("CREATE TABLE IF NOT EXISTS t(x)");

    assert!(
        node.call("maniac_cluster_start", None, "")
            .unwrap_err()
            .contains("is not a node of a cluster")
    );
    assert!(!directory.path().join("1.maniac/RAFT").exists());

    node.call("maniac_cluster_create", None, "").unwrap();
    node.session.kill().unwrap();
    assert!(
        node.call("maniac_cluster_create", None, "")
            .unwrap_err()
            .contains("is a node already")
    );
    node.call("maniac_cluster_start", None, "").unwrap();
}

#[test]
fn a_copy_of_a_node_shows_every_commit_or_refuses() {
    let directory = tempfile::tempdir().unwrap();
    let directory = directory.path();
    let tools = Tools::find();
    let mut nodes = cluster_of(2, directory, "SELECT 1", STEADY);
    for key in 0..10 {
        nodes[0].insert(key);
    }
    shell(directory, "cp 1.maniac/HEAD older");
    for key in 10..20 {
        nodes[0].insert(key);
    }

    // Copy 5 is intact, copy 6 has no `HEAD`, and copy 7 has an older one.
    shell(
        directory,
        "for n in 5 6 7; do cp -r 1.maniac $n.maniac; done; rm 6.maniac/HEAD; cp older 7.maniac/HEAD",
    );

    let mut intact = Node::new(&tools, directory, 5);
    intact.refuses(COUNT, "disk I/O error");
    assert_eq!(intact.local_text(COUNT), "20");

    // The damaged copies refuse to be read, but can be recovered with every commit.
    for id in [6, 7] {
        let mut copy = Node::new(&tools, directory, id);
        copy.refuses(COUNT, "disk I/O error");
        assert!(
            copy.last_error().contains("maniac_cluster_recover"),
            "{}",
            copy.last_error()
        );
        copy.session.exit().unwrap();
        copy.refuses(COUNT, "disk I/O error");
        copy.refuses("SELECT maniac_backup('backup')", "maniac_cluster_recover");
        copy.text(&format!("SELECT maniac_cluster_recover('1{id}.maniac')"));
        assert_eq!(Node::new(&tools, directory, 10 + id).text(COUNT), "20");
    }
}

#[test]
fn a_cluster_is_recovered_from_one_survivor_with_all_of_its_log() {
    let directory = tempfile::tempdir().unwrap();
    let directory = directory.path();
    let mut nodes = cluster_of(
        2,
        directory,
        "SELECT 1",
        &format!(r#"{STEADY}, "timeout": "1 second""#),
    );
    for key in 0..10 {
        nodes[0].insert(key);
    }
    nodes[0].text("BEGIN IMMEDIATE; INSERT INTO t VALUES (10, 'in doubt')");
    nodes[1].session.kill().unwrap();

    // The survivor cannot commit or be backed up. It can be recovered once it has stopped.
    let survivor = &mut nodes[0];
    survivor.refuses("COMMIT", "disk I/O error");
    survivor.refuses("SELECT maniac_backup('backup')", "maniac_cluster_recover");
    survivor.refuses(
        "SELECT maniac_cluster_recover('3.maniac')",
        "maniac_cluster_stop",
    );
    survivor.text("SELECT maniac_cluster_stop()");
    survivor.refuses("SELECT maniac_backup('backup')", "maniac_cluster_recover");
    survivor.text("SELECT maniac_cluster_recover('3.maniac')");

    // The new cluster has every row, including the one that was in doubt.
    let mut recovered = [3, 4].map(|id| Node::new(&Tools::find(), directory, id));
    unite(&mut recovered, "");
    recovered[1].insert(11);
    agree(&mut recovered, &(0..12).collect());
}

#[test]
fn an_older_copy_of_a_node_is_refused() {
    let directory = tempfile::tempdir().unwrap();
    let mut nodes = cluster_of(2, directory.path(), "SELECT 1", STEADY);
    nodes[0].insert(0);
    agree(&mut nodes, &[0].into());
    shell(directory.path(), "cp -a 2.maniac older");
    nodes[0].insert(1);
    nodes[1].session.kill().unwrap();

    shell(directory.path(), "mv 2.maniac newer; mv older 2.maniac");
    let error = nodes[1]
        .call("maniac_cluster_start", None, STEADY)
        .unwrap_err();
    assert!(error.contains("is an older copy of node 2"), "{error}");

    // The leader's evidence is gone after its restart.
    nodes[0].session.kill().unwrap();
    assert!(
        nodes[1]
            .call("maniac_cluster_start", None, STEADY)
            .unwrap_err()
            .contains("is an older copy of node 2")
    );

    // The node starts again with its newer directory.
    nodes[0].call("maniac_cluster_start", None, STEADY).unwrap();
    nodes[1].session.kill().unwrap();
    shell(directory.path(), "rm -r 2.maniac; mv newer 2.maniac");
    nodes[1].call("maniac_cluster_start", None, STEADY).unwrap();
    agree(&mut nodes, &[0, 1].into());
}

//! What an operator may get wrong is refused before it costs a commit, or the cluster.

use maniac_sql_tests::cluster::{Node, STEADY, cluster_of, unite};
use maniac_sql_tests::{Expect, Tools};

const IMPATIENT: &str = r#", "election_timeout": "20 seconds", "timeout": "2 seconds""#;

#[test]
fn a_store_keeps_its_id() {
    let directory = tempfile::tempdir().unwrap();
    let mut nodes = cluster_of(2, directory.path(), "SELECT 1", STEADY);
    nodes[1].text("SELECT maniac_cluster_stop()");

    nodes[1].id = 1;
    let error = nodes[1].try_start(None, "").unwrap_err();
    assert!(error.contains("this store is node 2, not 1"), "{error}");

    nodes[1].id = 2;
    nodes[1].try_start(None, STEADY).unwrap();
    nodes[1].insert(1);
}

#[test]
fn only_a_member_is_joined() {
    let directory = tempfile::tempdir().unwrap();
    let nodes = cluster_of(1, directory.path(), "SELECT 1", "");
    let [mut waiting, mut new] = [2, 3].map(|id| Node::new(&Tools::find(), directory.path(), id));
    waiting.start(Some(&nodes[0].address));

    let error = new
        .try_start(Some(&waiting.address), IMPATIENT)
        .unwrap_err();
    assert!(error.contains("is not a member of a cluster"), "{error}");
}

#[test]
fn membership_changes_preserve_a_quorum() {
    let directory = tempfile::tempdir().unwrap();
    let mut nodes = cluster_of(3, directory.path(), "SELECT 1", STEADY);
    nodes[2].session.kill().unwrap();

    nodes[0].comes_to("SELECT last_contact_ms > 300 FROM maniac_cluster WHERE node = 3");
    nodes[0].refuses(
        "SELECT maniac_cluster_remove(2)",
        "no majority would be left, since node 3 does not answer",
    );
    nodes[0].text("SELECT maniac_cluster_remove(3), maniac_cluster_remove(2)");

    let mut learner = Node::new(&Tools::find(), directory.path(), 4);
    learner.try_start(Some(&nodes[0].address), STEADY).unwrap();
    nodes[0].text(&format!(
        "SELECT maniac_cluster_add(4, '{}', 'learner')",
        learner.address
    ));
    learner.session.kill().unwrap();
    nodes[0].comes_to("SELECT last_contact_ms > 300 FROM maniac_cluster WHERE node = 4");
    nodes[0].refuses("SELECT maniac_cluster_promote(4)", "node 4 does not answer");
    nodes[0].insert(1);
}

#[test]
fn the_lead_is_not_handed_to_a_dead_node() {
    let directory = tempfile::tempdir().unwrap();
    let mut nodes = cluster_of(3, directory.path(), "SELECT 1", IMPATIENT);
    nodes[2].session.kill().unwrap();

    nodes[0].refuses(
        "SELECT maniac_cluster_transfer_leader(3)",
        "node 3 does not answer",
    );

    nodes[0].insert(1);
    assert!(nodes[0].leads());
}

#[test]
fn a_node_that_has_moved_while_it_was_alone_is_found() {
    let directory = tempfile::tempdir().unwrap();
    drop(cluster_of(1, directory.path(), "SELECT 1", ""));
    let mut nodes = [1, 2].map(|id| Node::new(&Tools::find(), directory.path(), id));

    unite(&mut nodes, "");

    nodes[1].comes_to("SELECT count(*) = 2 FROM maniac_cluster");
    let address = nodes[1].text("SELECT address FROM maniac_cluster WHERE node = 1");
    assert_eq!(address, nodes[0].address);
    nodes[1].insert(1);
}

#[test]
fn a_leader_keeps_the_address_that_it_was_added_with() {
    let directory = tempfile::tempdir().unwrap();
    let mut first = cluster_of(1, directory.path(), "SELECT 1", STEADY).remove(0);
    let [mut second, mut third] = [2, 3].map(|id| Node::new(&Tools::find(), directory.path(), id));
    second.try_start(Some(&first.address), STEADY).unwrap();
    let name = second.address.replace("127.0.0.1", "localhost");
    assert_ne!(name, second.address);

    first.text(&format!(
        "SELECT maniac_cluster_add(2, '{name}'), maniac_cluster_transfer_leader(2)"
    ));
    second.comes_to("SELECT role = 'leader' FROM maniac_cluster WHERE is_local");
    third.try_start(Some(&first.address), STEADY).unwrap();
    second.text(&format!(
        "SELECT maniac_cluster_add(3, '{}')",
        third.address
    ));

    assert_eq!(
        second.text("SELECT address FROM maniac_cluster WHERE node = 2"),
        name
    );
}

#[test]
fn a_leader_that_has_removed_itself_says_so() {
    let directory = tempfile::tempdir().unwrap();
    let mut nodes = cluster_of(2, directory.path(), "SELECT 1", IMPATIENT);

    nodes[0].text("SELECT maniac_cluster_remove(1)");
    nodes[0].comes_to("SELECT count(*) = 0 FROM maniac_cluster WHERE is_local");

    for sql in [
        "INSERT INTO t VALUES (1, 1)",
        "PRAGMA maniac_read = 'linearizable'; SELECT * FROM t",
    ] {
        nodes[0].refuses(sql, "disk I/O error");
        assert!(
            nodes[0]
                .last_error()
                .contains("node 1 is not in the cluster"),
            "{}",
            nodes[0].last_error()
        );
    }
}

#[test]
fn two_processes_join_with_one_store() {
    let directory = tempfile::tempdir().unwrap();
    let mut first =
        cluster_of(1, directory.path(), "INSERT INTO t VALUES (1, 1)", STEADY).remove(0);
    for id in 2..12 {
        let mut twins = [id, id].map(|id| Node::new(&Tools::find(), directory.path(), id));
        twins[1].address = twins[0].address.clone();
        for twin in twins.iter_mut() {
            drop(twin.text("SELECT count(*) FROM sqlite_schema"));
        }

        // Two processes start the same node with the same store.
        std::thread::scope(|scope| {
            for twin in &mut twins {
                let start = scope.spawn(|| twin.try_start(Some(&first.address), STEADY).unwrap());
                // In the first round they start one after the other, and later at once.
                if id == 2 {
                    start.join().unwrap();
                }
            }
        });

        first.text(&format!(
            "SELECT maniac_cluster_add({id}, '{}', 'learner')",
            twins[0].address
        ));
        for twin in twins.iter_mut() {
            twin.comes_to("SELECT count(*) FROM t");
        }
    }
}

#[test]
fn no_branch_is_made_of_what_a_silent_node_may_have_removed() {
    let directory = tempfile::tempdir().unwrap();
    let mut nodes = cluster_of(3, directory.path(), "SELECT maniac_retain(2)", STEADY);
    nodes[0].insert(0);
    let old_version = nodes[0].text("SELECT maniac_head()");
    for key in 1..5 {
        nodes[0].insert(key);
    }
    nodes[0].comes_to("SELECT lag_versions = 0 FROM maniac_cluster WHERE node = 3");
    nodes[2].session.kill().unwrap();

    nodes[0].refuses(
        &format!("SELECT maniac_branch_create('old', 'main', {old_version})"),
        "did not confirm that it has",
    );
    nodes[0].text("SELECT maniac_branch_create('recent', 'main', maniac_head() - 1)");
}

#[test]
fn functions_are_as_fresh_as_reads() {
    let directory = tempfile::tempdir().unwrap();
    let mut nodes = cluster_of(1, directory.path(), "SELECT 1", "");
    let mut learner = Node::new(&Tools::find(), directory.path(), 2);
    learner.text("PRAGMA maniac_read = 'linearizable'");
    learner
        .try_start(Some(&nodes[0].address), IMPATIENT)
        .unwrap();
    assert_eq!(learner.text("PRAGMA maniac_read"), "linearizable");
    nodes[0].text(&format!(
        "SELECT maniac_cluster_add(2, '{}', 'learner')",
        learner.address
    ));

    nodes[0].session.kill().unwrap();
    assert!(learner.session.run("SELECT maniac_head()").is_err());
}

#[test]
fn a_change_of_the_key_is_finished_first() {
    let directory = tempfile::tempdir().unwrap();
    let mut node = Node::new(&Tools::find(), directory.path(), 1);
    let old = "ab".repeat(32);
    let new = "cd".repeat(32);
    std::fs::write(directory.path().join("old.key"), old).unwrap();
    node.session
        .open("file:sealed.maniac?vfs=maniac&keyfile=old.key")
        .unwrap();
    let fill = "INSERT INTO t VALUES (randomblob(2000000)); SELECT maniac_checkpoint();".repeat(5);
    node.text(&format!("CREATE TABLE t(x); {fill}"));
    let start = format!(
        r#"maniac_cluster_create('{{"id": 1, "listen": "{}"}}')"#,
        node.address
    );

    node.text(&format!("SELECT maniac_rekey('{new}'), {start}"));

    assert_eq!(node.text("SELECT older_key_bytes FROM maniac_store"), "0");
}

#[test]
fn a_merge_or_import_reports_an_unknown_outcome() {
    let tables = "SELECT maniac_branch_create('dev'); \
                  SELECT maniac_export('empty.db'); ATTACH 'file:1.maniac?vfs=maniac&branch=dev' AS dev; \
                  INSERT INTO dev.t VALUES (1, 1); DETACH dev; INSERT INTO t VALUES (2, 2)";
    for call in [
        "SELECT maniac_merge('dev')",
        "SELECT maniac_import('empty.db')",
    ] {
        let directory = tempfile::tempdir().unwrap();
        let mut nodes = cluster_of(2, directory.path(), tables, IMPATIENT);
        nodes[1].session.kill().unwrap();

        let error = nodes[0].session.run(call).unwrap_err().to_string();
        assert!(error.contains("maniac_committed("), "{call}: {error}");
    }
}

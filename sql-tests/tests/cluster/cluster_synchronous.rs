//! Commits that return before the cluster has committed them: `PRAGMA synchronous` NORMAL and OFF.

use std::collections::BTreeSet;

use maniac_sql_tests::cluster::{Node, STEADY, agree, cluster_of, pauses, under_load};
use maniac_sql_tests::{Expect, Kind, Session, Tools};

/// The leader stays, and gives up on a commit soon.
const IMPATIENT: &str = r#", "election_timeout": "20 seconds", "timeout": "3 seconds""#;

#[test]
fn a_read_after_a_commit_sees_it() {
    let tools = Tools::find();
    let directory = tempfile::tempdir().unwrap();
    let mut nodes = cluster_of(3, directory.path(), "SELECT 1", STEADY);
    let mut duckdb = Session::new(Kind::Duckdb, &tools, directory.path());
    nodes[2].text("PRAGMA maniac_read = linearizable");
    let mut keys = BTreeSet::new();

    for (level, n) in [("NORMAL", 0), ("NORMAL", 1), ("OFF", 0), ("OFF", 1)] {
        let [host, far] = nodes.get_disjoint_mut([n, 2]).unwrap();
        let mut guest = Node::new(&tools, directory.path(), host.id);
        let scan = format!(
            "SELECT count(*) FROM maniac_scan('{}.maniac', 't')",
            host.id
        );
        for round in 0..40 {
            let (writer, reader) = if round % 2 == 0 {
                (&mut *host, &mut guest)
            } else {
                (&mut guest, &mut *host)
            };
            let key = keys.len();
            let count = (keys.len() + 2).to_string();
            keys.extend([key, key + 1]);

            writer.text(&format!(
                "PRAGMA busy_timeout = 60000; PRAGMA synchronous = {level}; \
                 INSERT INTO t VALUES ({key}, 0); INSERT INTO t VALUES ({key} + 1, 0)"
            ));

            // Read by the writer, its neighbour, another node, DuckDB, or a new branch.
            let seen = match round / 2 % 5 {
                0 => writer.text("SELECT count(*) FROM t"),
                1 => reader.text("SELECT count(*) FROM t"),
                2 => far.text("SELECT count(*) FROM t"),
                3 => duckdb.text(&scan),
                _ => {
                    let name = format!("at{key}");
                    reader.text(&format!("SELECT maniac_branch_create('{name}')"));
                    duckdb.text(&scan.replace("'t'", &format!("'t', branch := '{name}'")))
                }
            };
            assert_eq!(seen, count, "{level} on node {}, round {round}", n + 1);
        }
    }
    agree(&mut nodes, &keys);
}

#[test]
fn only_off_commits_without_a_quorum_and_only_briefly() {
    let directory = tempfile::tempdir().unwrap();
    let mut nodes = cluster_of(
        3,
        directory.path(),
        "SELECT maniac_branch_create('side')",
        IMPATIENT,
    );
    let mut side = Node::new(&Tools::find(), directory.path(), 1);
    side.session
        .open("file:1.maniac?vfs=maniac&branch=side")
        .unwrap();
    nodes[0].insert(0);
    for node in nodes[1..].iter() {
        node.signal("STOP");
    }

    // Without a quorum, a NORMAL commit fails.
    side.refuses(
        "PRAGMA synchronous = NORMAL; INSERT INTO t VALUES (1, 0)",
        "I/O error",
    );

    // OFF commits return until too many of them are unconfirmed.
    nodes[0].text("PRAGMA synchronous = OFF");
    let first_refused_key = (1..100).find(|key| {
        nodes[0]
            .session
            .run(&format!("INSERT INTO t VALUES ({key}, 0)"))
            .is_err()
    });
    assert_eq!(first_refused_key, Some(64));
    assert!(
        nodes[0].last_error().contains("may be committed"),
        "{}",
        nodes[0].last_error()
    );

    // They are committed once the quorum is back.
    for node in nodes[1..].iter() {
        node.signal("CONT");
    }
    nodes[2].comes_to("SELECT count(*) = 65 FROM t");
}

#[test]
fn what_is_lost_with_the_leader_leaves_no_trace() {
    let directory = tempfile::tempdir().unwrap();
    let mut nodes = cluster_of(
        3,
        directory.path(),
        "INSERT INTO t VALUES (1, 'old'), (2, 'old')",
        STEADY,
    );
    let mut writer = Node::new(&Tools::find(), directory.path(), 1);
    writer.text("PRAGMA busy_timeout = 60000; UPDATE t SET x = 'older' WHERE k = 1; PRAGMA synchronous = OFF");
    for node in nodes.iter_mut() {
        node.comes_to("SELECT count(*) FROM t WHERE x = 'older'");
    }

    // The writer sees a commit that only the leader has.
    for node in nodes[1..].iter_mut() {
        node.session.kill().unwrap();
    }
    assert_eq!(
        writer.text("UPDATE t SET x = 'ghost' WHERE k = 1; SELECT group_concat(x) FROM t"),
        "ghost,old"
    );

    // The others elect a leader, which replaces that commit.
    nodes[0].signal("STOP");
    for node in nodes[1..].iter_mut() {
        node.start(None);
    }
    nodes[1].text("PRAGMA busy_timeout = 60000; UPDATE t SET x = 'new' WHERE k = 2");
    nodes[0].signal("CONT");
    nodes[0].comes_to("SELECT count(*) FROM t WHERE x = 'new'");

    assert_eq!(
        writer.text("INSERT INTO t VALUES (3, 'last'); SELECT group_concat(x) FROM t"),
        "older,new,last"
    );
    agree(&mut nodes, &BTreeSet::from([1, 2, 3]));
}

#[test]
fn a_change_of_the_schema_waits_for_its_majority() {
    let directory = tempfile::tempdir().unwrap();
    let mut nodes = cluster_of(3, directory.path(), "SELECT 1", IMPATIENT);
    nodes[0].insert(0);
    for node in nodes[1..].iter_mut() {
        node.session.kill().unwrap();
    }

    nodes[0].refuses("PRAGMA synchronous = OFF; CREATE TABLE u(x)", "I/O error");
}

#[test]
fn nothing_is_lost_when_the_lead_is_handed_over_or_the_leader_leaves() {
    let directory = tempfile::tempdir().unwrap();
    let mut nodes = cluster_of(3, directory.path(), "SELECT 1", "");
    let mut writer = Node::new(&Tools::find(), directory.path(), 2);
    let mut keys = BTreeSet::new();
    writer.text("PRAGMA busy_timeout = 60000; PRAGMA synchronous = NORMAL");

    under_load(&mut writer, &mut keys, || {
        for change in ["transfer_leader(2)", "transfer_leader(3)", "remove(3)"] {
            let mut pause = pauses("a change");
            while !nodes.iter_mut().any(|node| {
                node.session
                    .run(&format!("SELECT maniac_cluster_{change}"))
                    .is_ok()
            }) {
                pause();
            }
            let count = nodes[1].text("SELECT count(*) FROM t");
            nodes[1].comes_to(&format!("SELECT count(*) > {count} + 50 FROM t"));
        }
    });

    agree(&mut nodes[..2], &keys);
}

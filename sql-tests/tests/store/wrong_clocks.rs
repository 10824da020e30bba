//! Time travel, restores and retention after a process has run with a wrong clock.

use std::path::Path;

use maniac_sql_tests::cluster::Node;
use maniac_sql_tests::{Expect, Kind, Session, Tools};

const COUNT: &str = "SELECT count(*) FROM t";
const INSERT: &str = "INSERT INTO t VALUES (1)";

/// Opens the store in a process whose clock is off by `skew`.
fn open(directory: &Path, skew: &str, parameters: &str) -> Session {
    let mut session = Session::new(Kind::Sqlite, &Tools::find(), directory);
    session.set_clock(skew);
    session
        .open(&format!("file:1.maniac?vfs=maniac{parameters}"))
        .unwrap();
    session
}

/// Checks reads, restores and expiry by time after one commit with its clock off by `wrong`.
fn survives(wrong: &str, is_node: bool) {
    let directory = tempfile::tempdir().unwrap();
    let directory = directory.path();
    let url = format!("file://{}/bucket", directory.display());
    open(directory, "-60h", "").text(&format!("CREATE TABLE t(x); SELECT maniac_remote('{url}')"));
    let mut node = Node::new(&Tools::find(), directory, 1);
    node.session.exit().unwrap();

    for skew in ["-50h", "-40h", wrong, "-30h", "-20h", "+0h"] {
        node.session = open(directory, skew, "");
        if is_node {
            node.start(None);
        }
        node.text(&format!(
            "{INSERT}; SELECT maniac_gc(); SELECT maniac_wait_remote()"
        ));
        node.session.exit().unwrap();
    }

    // Times before and after the wrong commit still find their versions.
    let mut now = open(directory, "+0h", "");
    for (hours, rows) in [(45, "1"), (25, "4"), (10, "5")] {
        let time = now.text(&format!(
            "SELECT strftime('%Y-%m-%dT%H:%M:%SZ', 'now', '-{hours} hours')"
        ));
        assert_eq!(
            open(directory, "+0h", &format!("&at={time}")).text(COUNT),
            rows
        );
        now.text(&format!(
            "SELECT maniac_restore('{url}', '{hours}.maniac', '{time}')"
        ));
        assert_eq!(
            Node::new(&Tools::find(), directory, hours).text(COUNT),
            rows
        );
    }
    now.exit().unwrap();

    // Versions still expire, also in an idle store. A node counts only by its log.
    if !is_node {
        for skew in ["+8d", "+9d"] {
            open(directory, skew, "").text("SELECT * FROM maniac_diff(1, 2); SELECT maniac_gc()");
        }
        open(directory, "+9d", "").refuses("SELECT * FROM maniac_diff(1, 2)", "retain");
    }
}

#[test]
fn a_clock_that_is_ahead() {
    survives("+365d", false);
}

#[test]
fn a_clock_that_is_behind() {
    survives("-365d", false);
}

#[test]
fn a_leader_whose_clock_is_ahead() {
    survives("+365d", true);
}

/// Runs each statement in a process of its own, and returns the rows that were there a day ago.
fn rows_yesterday(steps: &[(&str, &str)]) -> String {
    let directory = tempfile::tempdir().unwrap();
    for (skew, sql) in steps {
        open(directory.path(), skew, "").text(&format!(
            "CREATE TABLE IF NOT EXISTS t(x); {sql}; SELECT maniac_gc()"
        ));
    }

    let time = open(directory.path(), "+0d", "")
        .text("SELECT strftime('%Y-%m-%dT%H:%M:%SZ', 'now', '-1 day')");
    open(directory.path(), "+0d", &format!("&at={time}")).text(COUNT)
}

#[test]
fn a_reading_that_falls_into_an_idle_period_is_not_believed() {
    assert_eq!(
        rows_yesterday(&["-30d", "-30h", "-20h", "-20d", "+0d"].map(|skew| (skew, INSERT))),
        "2"
    );
}

#[test]
fn a_backdated_commit_of_an_idle_store_does_not_expire_the_state_before_it() {
    let steps = [
        ("-30d", INSERT),
        ("-20d", COUNT),
        ("-10h", COUNT),
        ("-365d", "DELETE FROM t"),
        ("+0d", COUNT),
    ];

    assert_eq!(rows_yesterday(&steps), "1");
}

#[test]
fn a_store_that_was_created_in_the_future_recovers() {
    assert_eq!(
        rows_yesterday(&["+365d", "-5d", "-4d", "-3d", "-2d", "+0d"].map(|skew| (skew, INSERT))),
        "5"
    );
}

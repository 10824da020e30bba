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
    session.open(&format!("file:1.maniac?vfs=maniac{parameters}")).unwrap();
    session
}

fn survives(wrong: &str, is_node: bool) {
    let directory = tempfile::tempdir().unwrap();
    let (directory, url) = (directory.path(), format!("file://{}/bucket", directory.path().display()));
    open(directory, "-60h", "").text(&format!("CREATE TABLE t(x); SELECT maniac_remote('{url}')"));
    let mut node = Node::new(&Tools::find(), directory, 1);
    node.session.exit().unwrap();
    let mut commit = |skew| {
        node.session = open(directory, skew, "");
        if is_node {
            node.start(None);
        }
        node.text(&format!("{INSERT}; SELECT maniac_gc(); SELECT maniac_wait_remote()"));
        node.session.exit().unwrap();
    };
    ["-50h", "-40h", wrong, "-30h", "-20h", "+0h"].into_iter().for_each(&mut commit);
    let mut now = open(directory, "+0h", "");
    for (hours, rows) in [(45, "1"), (25, "4"), (10, "5")] {
        let time = now.text(&format!("SELECT strftime('%Y-%m-%dT%H:%M:%SZ', 'now', '-{hours} hours')"));
        assert_eq!(open(directory, "+0h", &format!("&at={time}")).text(COUNT), rows);
        now.text(&format!("SELECT maniac_restore('{url}', '{hours}.maniac', '{time}')"));
        assert_eq!(Node::new(&Tools::find(), directory, hours).text(COUNT), rows);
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

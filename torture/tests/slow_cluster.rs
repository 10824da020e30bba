//! A cluster whose disks all stand still: `synchronous=NORMAL` waits for none of them, and `FULL` does.

use maniac_sql_tests::cluster::{Node, unite};
use maniac_sql_tests::{Expect, Kind, Session, Tools};
use maniac_torture::engine::scratch;
use maniac_torture::faults::Faults;

#[test]
fn normal_waits_for_no_disk() {
    let (tools, directory) = (Tools::find(), scratch());
    let disks: Vec<Faults> = (1..=5).map(|id| Faults::new(directory.path(), &format!("{id}.maniac"))).collect();
    let node = |id: usize| {
        let mut node = Node::new(&tools, directory.path(), id);
        node.session = Session::new(Kind::Sqlite, &tools, directory.path());
        for (name, value) in disks[id - 1].wrapper().iter().filter_map(|variable| variable.split_once('=')) {
            node.session.set_variable(name, value);
        }
        node.session.open(&format!("file:{id}.maniac?vfs=maniac")).unwrap();
        node
    };
    let mut nodes: Vec<Node> = (1..=5).map(node).collect();
    nodes[0].text("CREATE TABLE t(k INTEGER PRIMARY KEY, x)");
    unite(&mut nodes, r#", "election_ms": 20000"#);
    nodes[0].insert(0);
    disks.iter().for_each(|disk| disk.slow_down(15_000));
    nodes[0].text("PRAGMA synchronous = NORMAL; INSERT INTO t VALUES (1, 0); INSERT INTO t VALUES (2, 0)");
    assert_eq!(nodes[4].text("SELECT count(*) FROM t WHERE k > 0"), "0");
    nodes[0].refuses("PRAGMA synchronous = FULL; INSERT INTO t VALUES (3, 0)", "I/O error");
    disks.iter().for_each(Faults::disarm);
    nodes[4].comes_to("SELECT count(*) = 4 FROM t");
}

//! DuckDB on a machine that is no node follows a cluster: every commit once, whichever node is lost, and whether or not its
//! own process is.

use std::collections::BTreeSet;
use std::thread::sleep;

use maniac_sql_tests::cluster::{Node, PAUSE, agree, certificates, number, unite};
use maniac_sql_tests::{Kind, Session, Tools, Value, compare};

/// Three nodes, and a table whose rows a trigger counts in a table without a key.
fn nodes(tools: &Tools, directory: &std::path::Path) -> (Vec<Node>, String) {
    let mut nodes: Vec<Node> = (1..=3).map(|id| Node::new(tools, directory, id)).collect();
    let tables = "CREATE TABLE t(k INTEGER PRIMARY KEY, x); CREATE TABLE notes(n INTEGER); \
                  CREATE TRIGGER note AFTER INSERT ON t BEGIN INSERT INTO notes VALUES (new.k); END";
    nodes[0].session.run(tables).unwrap();
    unite(&mut nodes, "");
    let addresses: Vec<&str> = nodes.iter().map(|node| &*node.address).collect();
    let location = format!("maniac://{}/main?cache=copies", addresses.join(","));
    (nodes, location)
}

/// A `duckdb` with a mirror of the cluster in a file.
fn mirror(tools: &Tools, directory: &std::path::Path, file: &str, location: &str) -> Session {
    let mut duckdb = Session::new(Kind::Duckdb, tools, directory);
    duckdb.open(file).unwrap();
    duckdb.run(&format!("CALL maniac_attach('{location}', schema := 'shop', mode := 'streaming')")).unwrap();
    duckdb
}

/// Compares a mirror with a node, and looks whether it came to this by the stream alone.
fn equal(node: &mut Node, duckdb: &mut Session) {
    node.session.run("PRAGMA maniac_read = 'linearizable'").unwrap();
    duckdb.run("CALL maniac_wait('shop')").unwrap();
    assert_eq!(compare::all(&mut node.session, duckdb, "shop").unwrap(), 2);
    let status = duckdb.run("SELECT repaired_tables, errors, last_error FROM maniac_status()").unwrap();
    assert_eq!(status[0][..2], [Value::Integer("0".into()), Value::Integer("0".into())], "{status:?}");
}

#[test]
fn a_mirror_has_every_commit_once_whoever_is_killed() {
    let directory = tempfile::tempdir().unwrap();
    let (directory, tools) = (directory.path(), Tools::find());
    let (mut nodes, location) = nodes(&tools, directory);
    nodes[0].insert(0);
    let mut duckdb = mirror(&tools, directory, "one.db", &location);
    // What was committed anywhere before the call, the next query sees.
    for key in 1..=60 {
        nodes[key % 3].insert(key);
        duckdb.run("CALL maniac_wait('shop')").unwrap();
        assert_eq!(number(&mut duckdb, "SELECT count(*) FROM shop.t").unwrap(), key as i64 + 1);
    }
    equal(&mut nodes[1], &mut duckdb);
    let mut other = mirror(&tools, directory, "two.db", &location);

    // The nodes are killed one after the other while two write; each comes back.
    let mut keys: BTreeSet<usize> = (0..=60).collect();
    for killed in 0..3 {
        nodes[killed].session.kill().unwrap();
        for key in 100 * (killed + 1)..100 * (killed + 1) + 50 {
            nodes[(killed + 1 + key % 2) % 3].insert(key);
            keys.insert(key);
        }
        equal(&mut nodes[(killed + 1) % 3], &mut duckdb);
        nodes[killed].start(None);
        agree(&mut nodes, &keys);
    }

    // The process that has written the copy is gone: the other one goes on with it, and the mirror where it stopped.
    duckdb.kill().unwrap();
    for key in 1000..1050 {
        nodes[key % 3].insert(key);
    }
    equal(&mut nodes[0], &mut other);
    other.exit().unwrap();
    nodes[0].insert(2000);
    let mut duckdb = mirror(&tools, directory, "one.db", &location);
    equal(&mut nodes[0], &mut duckdb);
}

#[test]
fn what_a_copy_cannot_be_is_said() {
    let directory = tempfile::tempdir().unwrap();
    let (directory, tools) = (directory.path(), Tools::find());
    let mut duckdb = Session::new(Kind::Duckdb, &tools, directory);
    let mut refused = |location: &str, schema: &str, reason: &str| {
        let error = duckdb.run(&format!("CALL maniac_attach('{location}'{schema})")).unwrap_err().to_string();
        assert!(error.contains(reason), "{error}");
    };
    let schema = ", schema := 'shop'";
    refused("maniac://127.0.0.1:1/main?cache=copies", schema, "no node of the cluster answers at 127.0.0.1:1");
    refused("maniac://127.0.0.1/main", schema, "has no port");

    let mut node = Node::new(&tools, directory, 1);
    node.session.run("CREATE TABLE t(k INTEGER PRIMARY KEY, x)").unwrap();
    node.start(None);
    node.insert(1);
    let location = format!("maniac://{}/main?cache=copies", node.address);
    refused(&location, "", "gives no name for the mirror");
    refused(&location.replace("main", "dev"), schema, "no branch");
    let mut reader = mirror(&tools, directory, "one.db", &location);
    assert_eq!(number(&mut reader, "SELECT count(*) FROM shop.t").unwrap(), 1);
    // Nobody writes to a copy.
    let copy = std::fs::read_dir(directory.join("copies")).unwrap().next().unwrap().unwrap().path();
    let mut sqlite = Session::new(Kind::Sqlite, &tools, directory);
    sqlite.open(&format!("file:{}?vfs=maniac", copy.display())).unwrap();
    while number(&mut sqlite, "SELECT count(*) FROM t").unwrap() < 1 {
        sleep(PAUSE);
    }
    sqlite.run("INSERT INTO t VALUES (2, 'lost')").unwrap_err();

    let key = "00".repeat(32);
    let mut sealed = Node::new(&tools, directory, 2);
    sealed.session.run(&format!("SELECT maniac_key('{key}')")).unwrap();
    sealed.session.open("file:sealed.maniac?vfs=maniac").unwrap();
    sealed.session.run("CREATE TABLE t(k INTEGER PRIMARY KEY, x)").unwrap();
    sealed.start(None);
    refused(&format!("maniac://{}/main?cache=copies", sealed.address), schema, "the cluster's store is encrypted");
}

#[test]
fn only_mirrors_with_a_certificate_of_the_authority_get_anything() {
    let directory = tempfile::tempdir().unwrap();
    let (directory, tools) = (directory.path(), Tools::find());
    certificates(directory);
    fn files<'a>(name: &'a str, authority: &'a str) -> [(&'static str, &'a str, &'static str); 3] {
        [("certificate", name, "pem"), ("key", name, "key"), ("authority", authority, "pem")]
    }
    let start = |id: usize, name: &str| {
        let mut node = Node::new(&tools, directory, id);
        node.session.run("CREATE TABLE t(k INTEGER PRIMARY KEY, x); CREATE TABLE notes(n INTEGER)").unwrap();
        let settings = files(name, "ca").map(|(setting, name, kind)| format!(r#", "{setting}": "{name}.{kind}""#));
        node.try_start(None, &settings.concat()).unwrap();
        node.insert(1);
        node
    };
    let location = |node: &Node, name: &str, authority: &str| {
        let settings = files(name, authority).map(|(setting, name, kind)| format!("&{setting}={name}.{kind}"));
        format!("maniac://{}/main?cache=copies{}", node.address, settings.concat())
    };
    let mut node = start(1, "by-ca");
    let mut duckdb = mirror(&tools, directory, "one.db", &location(&node, "by-ca", "ca"));
    equal(&mut node, &mut duckdb);

    let refused = |location: &str, reason: &str| {
        let mut duckdb = Session::new(Kind::Duckdb, &tools, directory);
        let error = duckdb.run(&format!("CALL maniac_attach('{location}', schema := 'shop')")).unwrap_err().to_string();
        assert!(error.contains(reason), "{location}: {error}");
    };
    refused(&format!("maniac://{}/main?cache=copies", node.address), "or only to those who have a certificate");
    refused(&location(&node, "none", "ca"), "cannot read none.pem");
    for (name, authority) in [("by-other", "ca"), ("old", "ca"), ("by-ca", "other")] {
        refused(&location(&node, name, authority), "don't trust each other's certificates");
    }
    refused(&location(&node, "by-ca", "other"), "UnknownIssuer");
    for (id, name, reason) in [(2, "far", "certificate not valid for name"), (3, "old", "xpired")] {
        refused(&location(&start(id, name), "by-ca", "ca"), reason);
    }
}

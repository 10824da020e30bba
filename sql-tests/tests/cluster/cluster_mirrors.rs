//! DuckDB on a machine that is no node follows a cluster: every commit once, whichever node is
//! lost, and whether or not its own process is.

use std::collections::BTreeSet;
use std::thread::sleep;

use maniac_sql_tests::cluster::{
    Node, PAUSE, agree, certificates, leader, log_start, number, pauses, unite,
};
use maniac_sql_tests::{Expect, Kind, Session, Tools, Value, compare};
use rustix::process::{Pid, Signal, kill_process};

/// Starts three nodes, and returns them with the cluster's location. A trigger records each row
/// of the table `t` in a table without a key.
fn nodes(tools: &Tools, directory: &std::path::Path) -> (Vec<Node>, String) {
    let mut nodes: Vec<Node> = (1..=3).map(|id| Node::new(tools, directory, id)).collect();
    let tables = "CREATE TABLE t(k INTEGER PRIMARY KEY, x); CREATE TABLE notes(n INTEGER); \
                  CREATE TRIGGER note AFTER INSERT ON t BEGIN INSERT INTO notes VALUES (new.k); END";
    nodes[0].session.run(tables).unwrap();
    unite(&mut nodes, "");
    let addresses: Vec<&str> = nodes.iter().map(|node| &*node.address).collect();
    let location = format!("maniac://{}/main?cache_dir=copies", addresses.join(","));
    (nodes, location)
}

/// Starts a `duckdb` process that keeps a streaming mirror of `location` in `file`.
fn mirror(tools: &Tools, directory: &std::path::Path, file: &str, location: &str) -> Session {
    let mut duckdb = Session::new(Kind::Duckdb, tools, directory);
    duckdb.open(file).unwrap();
    duckdb
        .run(&format!(
            "CALL maniac_attach('{location}', schema := 'shop', mode := 'streaming')"
        ))
        .unwrap();
    duckdb
}

/// Asserts that a mirror equals a node, and that it needed no repair and met no error.
fn equal(node: &mut Node, duckdb: &mut Session) {
    node.session
        .run("PRAGMA maniac_read = 'linearizable'")
        .unwrap();
    duckdb.run("CALL maniac_wait('shop')").unwrap();
    assert_eq!(compare::all(&mut node.session, duckdb, "shop").unwrap(), 2);
    let status = duckdb
        .run("SELECT repaired_tables, errors, last_error FROM maniac_status()")
        .unwrap();
    assert_eq!(
        status[0][..2],
        [Value::Integer("0".into()), Value::Integer("0".into())],
        "{status:?}"
    );
}

#[test]
fn a_mirror_has_every_commit_once_whichever_process_is_killed() {
    let directory = tempfile::tempdir().unwrap();
    let directory = directory.path();
    let tools = Tools::find();
    let (mut nodes, location) = nodes(&tools, directory);
    nodes[0].insert(0);
    let mut duckdb = mirror(&tools, directory, "one.db", &location);

    // What was committed anywhere before the call, the next query sees.
    for key in 1..=60 {
        nodes[key % 3].insert(key);
        duckdb.run("CALL maniac_wait('shop')").unwrap();
        assert_eq!(
            number(&mut duckdb, "SELECT count(*) FROM shop.t").unwrap(),
            key as i64 + 1
        );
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

    // The process that has written the copy is gone: the other one continues with it, and the
    // mirror where it stopped.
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
fn a_mirror_leaves_a_node_that_was_taken_out() {
    let directory = tempfile::tempdir().unwrap();
    let directory = directory.path();
    let tools = Tools::find();
    let (mut nodes, _) = nodes(&tools, directory);
    let removed = (leader(&mut nodes) + 1) % 3;
    let remaining = (removed + 1) % 3;
    let location = format!(
        "maniac://{},{}/main?cache_dir=copies",
        nodes[removed].address, nodes[remaining].address
    );
    let mut duckdb = mirror(&tools, directory, "one.db", &location);

    nodes[(removed + 2) % 3].text(&format!("SELECT maniac_cluster_remove({})", removed + 1));
    for key in 0..2 {
        std::thread::sleep(PAUSE * 25);
        nodes[remaining].insert(key);
    }

    duckdb.comes_to("SELECT (count(*) = 2)::INTEGER FROM shop.t");
    equal(&mut nodes[remaining], &mut duckdb);
}

/// Returns the resident memory of a node's process that no file backs, in bytes.
fn memory(node: &Node) -> u64 {
    let status = std::fs::read_to_string(format!(
        "/proc/{}/status",
        node.session.process_id().unwrap()
    ))
    .unwrap();
    let kilobytes = status
        .lines()
        .find_map(|line| line.strip_prefix("RssAnon:")?.trim().strip_suffix(" kB"));
    kilobytes.unwrap().parse::<u64>().unwrap() << 10
}

#[test]
fn a_mirror_that_is_frozen_costs_no_memory_and_continues_when_its_log_is_gone() {
    let directory = tempfile::tempdir().unwrap();
    let directory = directory.path();
    let tools = Tools::find();
    let mut node = Node::new(&tools, directory, 1);
    node.text(
        "CREATE TABLE t(k INTEGER PRIMARY KEY, x BLOB); CREATE TABLE notes(n INTEGER); INSERT INTO t VALUES (0, NULL)",
    );
    node.try_start(None, r#", "timeout": "60 seconds""#)
        .unwrap();
    let mut duckdb = mirror(
        &tools,
        directory,
        "one.db",
        &format!("maniac://{}/main?cache_dir=copies", node.address),
    );
    let process = Pid::from_raw(duckdb.process_id().unwrap() as i32).unwrap();
    let write =
        |node: &mut Node, times| node.text(&"UPDATE t SET x = randomblob(300000);".repeat(times));

    // The node does not buffer the log for a frozen mirror.
    write(&mut node, 10);
    kill_process(process, Signal::STOP).unwrap();
    let before = memory(&node);
    write(&mut node, 150);
    let grown = memory(&node).saturating_sub(before);
    kill_process(process, Signal::CONT).unwrap();
    assert!(grown < 60 << 20, "{grown} bytes for 130 MB of log");
    equal(&mut node, &mut duckdb);

    // The mirror also continues after the node has removed the log that it lacks.
    duckdb.exit().unwrap();
    let mirrored_version: u64 = node.text("SELECT maniac_head()").parse().unwrap();
    node.text("SELECT maniac_retain(0); INSERT INTO notes VALUES (1)");
    let mut pause = pauses("the end of the log");
    while log_start(directory, &node) <= mirrored_version + 1 {
        node.text("SELECT maniac_gc()");
        pause();
    }
    node.text("INSERT INTO notes VALUES (2)");
    let mut duckdb = mirror(
        &tools,
        directory,
        "one.db",
        &format!("maniac://{}/main?cache_dir=copies", node.address),
    );
    equal(&mut node, &mut duckdb);
}

#[test]
fn invalid_replica_requests_are_reported() {
    let directory = tempfile::tempdir().unwrap();
    let directory = directory.path();
    let tools = Tools::find();
    let mut duckdb = Session::new(Kind::Duckdb, &tools, directory);
    let mut refused = |location: &str, schema: &str, reason: &str| {
        let error = duckdb
            .run(&format!("CALL maniac_attach('{location}'{schema})"))
            .unwrap_err()
            .to_string();
        assert!(error.contains(reason), "{error}");
    };
    let schema = ", schema := 'shop'";

    refused(
        "maniac://127.0.0.1:1/main?cache_dir=copies",
        schema,
        "no node of the cluster answers at 127.0.0.1:1",
    );
    refused("maniac://127.0.0.1/main", schema, "has no port");

    let mut node = Node::new(&tools, directory, 1);
    node.session
        .run("CREATE TABLE t(k INTEGER PRIMARY KEY, x)")
        .unwrap();
    node.start(None);
    node.insert(1);
    let location = format!("maniac://{}/main?cache_dir=copies", node.address);

    refused(&location, "", "gives no name for the mirror");
    refused(&location.replace("main", "dev"), schema, "no branch");
    let mut reader = mirror(&tools, directory, "one.db", &location);
    assert_eq!(
        number(&mut reader, "SELECT count(*) FROM shop.t").unwrap(),
        1
    );
    let error = reader
        .run(&format!("FROM maniac_fsck('{location}')"))
        .unwrap_err()
        .to_string();
    assert!(error.contains("run it on a node's machine"), "{error}");

    // A read replica rejects writes.
    let copy = std::fs::read_dir(directory.join("copies"))
        .unwrap()
        .next()
        .unwrap()
        .unwrap()
        .path();
    let mut sqlite = Session::new(Kind::Sqlite, &tools, directory);
    sqlite
        .open(&format!(
            "file:{}?vfs=maniac&maniac_read=local",
            copy.display()
        ))
        .unwrap();
    while number(&mut sqlite, "SELECT count(*) FROM t").unwrap() < 1 {
        sleep(PAUSE);
    }
    sqlite.run("INSERT INTO t VALUES (2, 'lost')").unwrap_err();
}

#[test]
fn smoke_an_encrypted_cluster_is_followed_with_its_key() {
    let directory = tempfile::tempdir().unwrap();
    let directory = directory.path();
    let tools = Tools::find();
    for (name, byte) in [("right.key", 7), ("wrong.key", 8)] {
        std::fs::write(directory.join(name), [byte; 32]).unwrap();
    }
    let mut nodes: Vec<Node> = (1..=3).map(|id| Node::new(&tools, directory, id)).collect();
    for node in &mut nodes {
        node.session
            .open(&format!(
                "file:safe{}.maniac?vfs=maniac&keyfile=right.key",
                node.id
            ))
            .unwrap();
    }
    let tables = "CREATE TABLE t(k INTEGER PRIMARY KEY, x); CREATE TABLE notes(x); INSERT INTO notes VALUES ('secret 1')";
    nodes[0].session.run(tables).unwrap();
    unite(&mut nodes, "");
    let location = format!(
        "maniac://{},{}/main?cache_dir=copies",
        nodes[0].address, nodes[1].address
    );
    let attach = |duckdb: &mut Session, key: &str| {
        duckdb
            .run(&format!(
                "CALL maniac_attach('{location}', schema := 'shop'{key})"
            ))
            .map_err(|error| error.to_string())
    };

    // Before there is a copy, and when there is one.
    for round in 2..4 {
        let mut duckdb = Session::new(Kind::Duckdb, &tools, directory);
        for (key, reason) in [
            ("", "is encrypted with key"),
            (
                ", keyfile := 'wrong.key'",
                "give the key that encrypts the store",
            ),
        ] {
            let error = attach(&mut duckdb, key).unwrap_err();
            assert!(error.contains(reason), "{error}");
        }
        attach(&mut duckdb, ", keyfile := 'right.key'").unwrap();
        nodes[2]
            .session
            .run(&format!("INSERT INTO notes VALUES ('secret {round}')"))
            .unwrap();
        if round == 2 {
            nodes[0].session.kill().unwrap();
        }
        nodes[2].insert(round);
        equal(&mut nodes[2], &mut duckdb);
        duckdb.exit().unwrap();
    }

    // The local copy contains no plain text.
    let grep = std::process::Command::new("grep")
        .args(["-rl", "secret", "copies"])
        .current_dir(directory)
        .output();
    assert_eq!(grep.unwrap().status.code(), Some(1));
}

#[test]
fn only_mirrors_with_a_certificate_of_the_authority_get_anything() {
    let directory = tempfile::tempdir().unwrap();
    let directory = directory.path();
    let tools = Tools::find();
    certificates(directory);
    fn files<'a>(name: &'a str, authority: &'a str) -> [(&'static str, &'a str, &'static str); 3] {
        [
            ("tls_cert", name, "pem"),
            ("tls_key", name, "key"),
            ("tls_ca", authority, "pem"),
        ]
    }
    let start = |id: usize, name: &str| {
        let mut node = Node::new(&tools, directory, id);
        node.session
            .run("CREATE TABLE t(k INTEGER PRIMARY KEY, x); CREATE TABLE notes(n INTEGER)")
            .unwrap();
        let settings = files(name, "ca")
            .map(|(setting, name, kind)| format!(r#", "{setting}": "{name}.{kind}""#));
        node.try_start(None, &settings.concat()).unwrap();
        node.insert(1);
        node
    };
    let location = |node: &Node, name: &str, authority: &str| {
        let settings =
            files(name, authority).map(|(setting, name, kind)| format!("&{setting}={name}.{kind}"));
        format!(
            "maniac://{}/main?cache_dir=copies{}",
            node.address,
            settings.concat()
        )
    };

    // A mirror with a certificate of the authority follows the node.
    let mut node = start(1, "by-ca");
    let mut duckdb = mirror(&tools, directory, "one.db", &location(&node, "by-ca", "ca"));
    equal(&mut node, &mut duckdb);

    // If either side has a missing, foreign or expired certificate, the attach fails.
    let refused = |location: &str, reason: &str| {
        let mut duckdb = Session::new(Kind::Duckdb, &tools, directory);
        let error = duckdb
            .run(&format!(
                "CALL maniac_attach('{location}', schema := 'shop')"
            ))
            .unwrap_err()
            .to_string();
        assert!(error.contains(reason), "{location}: {error}");
    };
    refused(
        &format!("maniac://{}/main?cache_dir=copies", node.address),
        "or requires a client certificate",
    );
    refused(&location(&node, "none", "ca"), "cannot read none.pem");
    for (name, authority) in [("by-other", "ca"), ("old", "ca"), ("by-ca", "other")] {
        refused(
            &location(&node, name, authority),
            &format!("{name}.pem, which fails verification against"),
        );
    }
    refused(&location(&node, "by-ca", "other"), "UnknownIssuer");
    for (id, name, reason) in [
        (2, "far", "certificate not valid for name"),
        (3, "old", "xpired"),
    ] {
        refused(&location(&start(id, name), "by-ca", "ca"), reason);
    }
}

const TABLES: &str = "CREATE TABLE t(k INTEGER PRIMARY KEY, x); CREATE TABLE notes(n INTEGER)";

fn location_of(node: &Node) -> String {
    format!("maniac://{}/main?cache_dir=copies", node.address)
}

/// Starts a cluster of one node, whose table `t` has five rows.
fn alone(tools: &Tools, directory: &std::path::Path) -> Node {
    let mut node = Node::new(tools, directory, 1);
    node.text(TABLES);
    node.start(None);
    for key in 0..5 {
        node.insert(key);
    }
    node
}

#[test]
fn a_cluster_from_a_backup_is_not_taken_for_its_original() {
    let directory = tempfile::tempdir().unwrap();
    let directory = directory.path();
    let tools = Tools::find();
    let mut original = alone(&tools, directory);
    original.text("SELECT maniac_backup('backup.maniac')");
    let mut twin = Node::new(&tools, directory, 2);
    twin.session.open("file:backup.maniac?vfs=maniac").unwrap();
    twin.start(None);
    for key in 10..20 {
        original.insert(key);
    }
    twin.insert(100);

    let mut duckdb = mirror(&tools, directory, "one.db", &location_of(&original));
    duckdb
        .run(&format!(
            "CALL maniac_attach('{}', schema := 'twin')",
            location_of(&twin)
        ))
        .unwrap();

    assert_eq!(
        compare::all(&mut twin.session, &mut duckdb, "twin").unwrap(),
        2
    );
    equal(&mut original, &mut duckdb);
}

#[test]
fn a_copy_gets_a_branch_of_a_version_from_before_its_beginning() {
    let directory = tempfile::tempdir().unwrap();
    let directory = directory.path();
    let tools = Tools::find();
    let mut node = alone(&tools, directory);
    let mut duckdb = mirror(&tools, directory, "one.db", &location_of(&node));

    node.text("SELECT maniac_branch_create('old', 'main', maniac_head() - 2)");
    let old = location_of(&node).replace("/main", "/old");

    assert_eq!(
        number(
            &mut duckdb,
            &format!("SELECT count(*) FROM maniac_scan('{old}', 't')")
        )
        .unwrap(),
        3
    );
    node.insert(5);
    equal(&mut node, &mut duckdb);
}

#[test]
fn a_mirror_begins_before_the_first_table() {
    let directory = tempfile::tempdir().unwrap();
    let directory = directory.path();
    let tools = Tools::find();
    let mut node = Node::new(&tools, directory, 1);
    node.start(None);
    node.text("SELECT maniac_branch_create('dev')");
    let mut duckdb = mirror(&tools, directory, "one.db", &location_of(&node));

    node.text(TABLES);
    node.insert(1);

    equal(&mut node, &mut duckdb);
    let branches = format!(
        "SELECT count(*) FROM maniac_branches('{}')",
        location_of(&node)
    );
    assert_eq!(number(&mut duckdb, &branches).unwrap(), 2);
}

#[test]
fn a_wait_ends_while_the_writer_of_the_copy_is_frozen() {
    let directory = tempfile::tempdir().unwrap();
    let directory = directory.path();
    let tools = Tools::find();
    let mut node = alone(&tools, directory);
    let first = mirror(&tools, directory, "one.db", &location_of(&node));
    let mut second = mirror(&tools, directory, "two.db", &location_of(&node));
    let process = Pid::from_raw(first.process_id().unwrap() as i32).unwrap();

    kill_process(process, Signal::STOP).unwrap();
    sleep(PAUSE * 10);
    node.insert(5);
    let waited = second.run("CALL maniac_wait('shop')");
    kill_process(process, Signal::CONT).unwrap();

    let error = waited.unwrap_err().to_string();
    assert!(
        error.contains("the process that updates it makes no progress"),
        "{error}"
    );
    equal(&mut node, &mut second);
}

#[test]
fn a_copy_continues_with_the_addresses_of_later_calls() {
    let directory = tempfile::tempdir().unwrap();
    let directory = directory.path();
    let tools = Tools::find();
    let (mut nodes, _) = nodes(&tools, directory);
    let mut first = mirror(&tools, directory, "one.db", &location_of(&nodes[2]));
    let mut second = mirror(&tools, directory, "two.db", &location_of(&nodes[1]));

    nodes[2].session.kill().unwrap();
    nodes[0].insert(1);

    equal(&mut nodes[0], &mut second);
    let count = format!(
        "SELECT count(*) FROM maniac_scan('{}', 't')",
        location_of(&nodes[0])
    );
    assert_eq!(number(&mut first, &count).unwrap(), 1);
    equal(&mut nodes[0], &mut first);
}

#[test]
fn a_mirror_that_is_cut_off_says_so_and_one_of_a_quiet_cluster_does_not() {
    let directory = tempfile::tempdir().unwrap();
    let directory = directory.path();
    let tools = Tools::find();
    let mut node = alone(&tools, directory);
    let mut quiet = Node::new(&tools, directory, 2);
    quiet.text(TABLES);
    quiet.start(None);
    let mut quiet_mirror = mirror(&tools, directory, "quiet.db", &location_of(&quiet));
    // One writes to the copy, and the other one only reads it.
    let mut mirrors =
        ["one.db", "two.db"].map(|file| mirror(&tools, directory, file, &location_of(&node)));
    let process = Pid::from_raw(node.session.process_id().unwrap() as i32).unwrap();

    // While their node is frozen, both mirrors report an error and keep their rows.
    kill_process(process, Signal::STOP).unwrap();
    for duckdb in &mut mirrors {
        duckdb.comes_to(
            "SELECT (state = 'Error' AND last_error LIKE '%no node can confirm the latest commit%')::INTEGER FROM maniac_status()",
        );
        assert_eq!(number(duckdb, "SELECT count(*) FROM shop.t").unwrap(), 5);
    }
    let streams =
        "SELECT (state = 'Streaming' AND last_error IS NULL)::INTEGER FROM maniac_status()";
    assert_eq!(number(&mut quiet_mirror, streams).unwrap(), 1);

    // They recover when it continues.
    kill_process(process, Signal::CONT).unwrap();
    for duckdb in mirrors.iter_mut() {
        duckdb.comes_to(streams);
    }
    node.insert(5);
    for duckdb in mirrors.iter_mut() {
        equal(&mut node, duckdb);
    }
}

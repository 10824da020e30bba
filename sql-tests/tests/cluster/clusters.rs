//! Three `sqlite3` processes as a cluster: each writes, the leader is killed, and in the end all
//! show the same.

use std::collections::BTreeSet;
use std::process::Command;
use std::thread::sleep;
use std::time::Duration;

use maniac_sql_tests::cluster::{
    self, Node, PAUSE, STEADY, agree, certificates, number, pauses, unite,
};
use maniac_sql_tests::{Expect, Kind, Session, Tools, Value};

#[test]
fn smoke_three_processes_agree_whichever_process_is_killed() {
    let directory = tempfile::tempdir().unwrap();
    let tools = Tools::find();
    let mut nodes: Vec<Node> = (1..=3)
        .map(|id| Node::new(&tools, directory.path(), id))
        .collect();
    // What a store has before there is a cluster, the others get too.
    nodes[0]
        .session
        .run("CREATE TABLE t(k INTEGER PRIMARY KEY, x); INSERT INTO t VALUES (0, 'before')")
        .unwrap();
    unite(&mut nodes, "");
    let mut keys = BTreeSet::from([0]);
    agree(&mut nodes, &keys);

    // Every node writes.
    for key in 1..=30 {
        nodes[key % 3].insert(key);
        keys.insert(key);
    }
    agree(&mut nodes, &keys);

    // The other two continue without the leader.
    let leader = cluster::leader(&mut nodes);
    nodes[leader].session.kill().unwrap();
    for key in 31..=60 {
        nodes[(leader + 1 + key % 2) % 3].insert(key);
        keys.insert(key);
    }
    // It comes back with the options of its first start.
    nodes[leader].start(None);
    nodes[leader].insert(61);
    keys.insert(61);
    agree(&mut nodes, &keys);

    // The leadership is transferred, unless an election comes first.
    let heir = (leader + 1) % 3;
    let current_leader = cluster::leader(&mut nodes);
    let id = nodes[heir].id;
    if current_leader != heir
        && let Err(error) = nodes[current_leader]
            .session
            .run(&format!("SELECT maniac_cluster_transfer_leader({id})"))
    {
        assert!(
            !nodes[current_leader].leads(),
            "no election has come in between: {error}"
        );
    }
    nodes[heir].insert(62);
    keys.insert(62);
    agree(&mut nodes, &keys);
}

#[test]
fn a_writer_begins_with_what_others_have_committed() {
    let directory = tempfile::tempdir().unwrap();
    let tools = Tools::find();
    let mut nodes: Vec<Node> = (1..=3)
        .map(|id| Node::new(&tools, directory.path(), id))
        .collect();
    nodes[0]
        .session
        .run("CREATE TABLE t(k INTEGER PRIMARY KEY, x)")
        .unwrap();
    unite(&mut nodes, STEADY);
    nodes.extend([1, 2].map(|id| Node::new(&tools, directory.path(), id)));
    for node in &mut nodes {
        node.session.run("PRAGMA busy_timeout = 20000").unwrap();
        node.insert(1000 + node.address.len() * 10 + node.id);
    }
    let before = number(&mut nodes[0].session, "SELECT count(*) FROM t").unwrap();

    // One after the other, no write fails.
    for n in 0..60 {
        let session = &mut nodes[n * 3 % 5].session;
        if n % 2 == 0 {
            session
                .run(&format!("INSERT INTO t VALUES ({n}, 'alone')"))
                .unwrap();
        } else {
            session.run("BEGIN IMMEDIATE").unwrap();
            assert_eq!(
                number(session, "SELECT count(*) FROM t").unwrap(),
                before + n as i64
            );
            session
                .run(&format!("INSERT INTO t VALUES ({n}, 'at once'); COMMIT"))
                .unwrap();
        }
    }
}

#[test]
fn reads_are_as_fresh_as_a_connection_asks() {
    let directory = tempfile::tempdir().unwrap();
    let tools = Tools::find();
    let mut nodes: Vec<Node> = (1..=3)
        .map(|id| Node::new(&tools, directory.path(), id))
        .collect();
    nodes[0]
        .session
        .run("CREATE TABLE t(k INTEGER PRIMARY KEY, x)")
        .unwrap();
    unite(&mut nodes, r#", "timeout": "1 second""#);
    let mut guest = Node::new(&tools, directory.path(), 2);
    let count = |node: &mut Node| number(&mut node.session, "SELECT count(*) FROM t");
    nodes[1]
        .session
        .run("PRAGMA maniac_read = linearizable")
        .unwrap();
    guest
        .session
        .run("PRAGMA maniac_read = 'linearizable'")
        .unwrap();
    nodes[2].session.run("PRAGMA maniac_read = 1").unwrap();

    // On a machine that stalls, a read may report a timeout. It may never give an old answer.
    let mut pause = pauses("an answer");
    let mut answer = |node: &mut Node| loop {
        match count(node) {
            Ok(count) => break count,
            Err(error) => assert!(
                node.last_error()
                    .contains("cannot confirm the latest commit within"),
                "{error}"
            ),
        }
        pause();
    };
    for key in 1..=100 {
        nodes[0].insert(key);
        assert_eq!(answer(&mut nodes[1]), key as i64);
        assert_eq!(answer(&mut guest), key as i64);
        sleep(Duration::from_millis(1));
        assert_eq!(answer(&mut nodes[2]), key as i64);
    }

    // The pragma reports each connection's level, and rejects an unknown one.
    let read_level =
        |node: &mut Node| node.session.run("PRAGMA maniac_read").unwrap()[0][0].clone();
    assert_eq!(read_level(&mut nodes[0]), Value::Text("bounded".into()));
    assert_eq!(
        read_level(&mut nodes[1]),
        Value::Text("linearizable".into())
    );
    assert_eq!(read_level(&mut nodes[2]), Value::Text("1".into()));
    let error = guest
        .session
        .run("PRAGMA maniac_read = 'fresh'")
        .unwrap_err()
        .to_string();
    assert!(
        error.contains("a duration such as '500 ms', not 'fresh'"),
        "{error}"
    );

    // One alone doesn't know what is committed, and says so.
    for other in nodes[1..].iter_mut().chain([&mut guest]) {
        other.session.kill().unwrap();
    }
    assert_eq!(count(&mut nodes[0]).unwrap(), 100);
    nodes[0]
        .session
        .run("PRAGMA maniac_read = 'linearizable'")
        .unwrap();
    let error = count(&mut nodes[0]).unwrap_err();
    assert!(error.contains("disk I/O error"), "{error}");
    match &nodes[0].session.run("SELECT maniac_last_error()").unwrap()[0][0] {
        Value::Text(reason) => assert!(
            reason.contains("cannot confirm the latest commit within 1000 ms"),
            "{reason}"
        ),
        other => panic!("{other:?}"),
    }
    nodes[0]
        .session
        .run("PRAGMA maniac_read = 'local'")
        .unwrap();
    assert_eq!(count(&mut nodes[0]).unwrap(), 100);
}

#[test]
fn a_read_within_its_staleness_bound_is_local() {
    let directory = tempfile::tempdir().unwrap();
    let mut nodes = cluster::cluster_of(3, directory.path(), "INSERT INTO t VALUES (1, 1)", STEADY);
    assert_eq!(
        nodes[2].text("PRAGMA maniac_read = '1 hour'; SELECT count(*) FROM t"),
        "3600000|1"
    );

    for node in nodes[..2].iter_mut() {
        node.session.kill().unwrap();
    }

    assert_eq!(nodes[2].text("SELECT count(*) FROM t"), "1");
    std::thread::sleep(cluster::PAUSE);
    nodes[2].refuses(
        "PRAGMA maniac_read = 1; SELECT count(*) FROM t",
        "disk I/O error",
    );
}

#[test]
fn the_process_that_takes_a_leader_over_waits_for_no_election() {
    let directory = tempfile::tempdir().unwrap();
    // A write gives up long before an election would begin.
    let settings = r#", "election_timeout": "60 seconds", "timeout": "30 seconds""#;
    let mut nodes = cluster::cluster_of(3, directory.path(), "SELECT 1", settings);
    let mut guest = Node::new(&Tools::find(), directory.path(), 1);

    for round in 0..3 {
        guest.address.clone_from(&nodes[0].address);
        guest.try_start(None, settings).unwrap();
        guest.insert(2 * round);
        nodes[0].session.kill().unwrap();
        guest.text(&format!("INSERT INTO t VALUES ({}, 0)", 2 * round + 1));
        std::mem::swap(&mut nodes[0].session, &mut guest.session);
    }

    assert!(nodes[0].leads());
    nodes[2].comes_to("SELECT count(*) = 6 FROM t");
}

#[test]
fn an_idle_branch_accepts_writes() {
    let directory = tempfile::tempdir().unwrap();
    let mut node = Node::new(&Tools::find(), directory.path(), 1);
    node.session
        .run("CREATE TABLE t(k INTEGER PRIMARY KEY, x)")
        .unwrap();
    for branch in ["a", "b"] {
        node.session
            .run(&format!("SELECT maniac_branch_create('{branch}')"))
            .unwrap();
        node.session
            .run(&format!(
                "ATTACH 'file:1.maniac?vfs=maniac&branch={branch}' AS {branch}"
            ))
            .unwrap();
    }
    node.start(None);

    for n in 0..4 {
        for branch in ["main", "a", "b"] {
            // The others' newest versions are older than the checkpoint.
            node.session
                .run(&format!(
                    "INSERT INTO {branch}.t VALUES ({n}, 'x'); SELECT maniac_checkpoint()"
                ))
                .unwrap();
            assert_eq!(
                number(
                    &mut node.session,
                    &format!("SELECT count(*) FROM {branch}.t")
                )
                .unwrap(),
                n + 1
            );
        }
    }
}

#[test]
fn a_branch_is_written_to_whose_past_is_gone() {
    let directory = tempfile::tempdir().unwrap();
    let mut node = Node::new(&Tools::find(), directory.path(), 1);
    let sql = "CREATE TABLE t(k INTEGER PRIMARY KEY, x); SELECT maniac_retain(0); SELECT maniac_gc() IS NOT NULL";
    node.session.run(sql).unwrap();
    node.start(None);

    for n in 0..3 {
        node.session
            .run(&format!(
                "INSERT INTO t VALUES ({n}, 'once'); SELECT maniac_gc() IS NOT NULL"
            ))
            .unwrap();
    }

    assert_eq!(number(&mut node.session, "SELECT count(*) FROM t"), Ok(3));
}

/// Returns true if the node runs in this session's process, which then listens on a Unix socket.
fn runs_here(node: &mut Node) -> bool {
    // The columns are those of proc_pid_net(5), and this flag means that a socket listens.
    const LISTENING: &str = "00010000";
    let process = node.session.process_id().expect("the session has started");
    let sockets = std::fs::read_to_string("/proc/net/unix").unwrap();
    let rows = sockets
        .lines()
        .map(|line| line.split_whitespace().collect::<Vec<_>>());
    let listeners: Vec<_> = rows
        .filter(|row| row.get(3) == Some(&LISTENING))
        .map(|row| format!("socket:[{}]", row[6]))
        .collect();
    let descriptors = std::fs::read_dir(format!("/proc/{process}/fd"))
        .unwrap()
        .flatten();
    let mut targets =
        descriptors.filter_map(|descriptor| std::fs::read_link(descriptor.path()).ok());
    targets.any(|target| {
        listeners
            .iter()
            .any(|listener| target.as_os_str() == listener.as_str())
    })
}

#[test]
fn every_process_on_a_nodes_machine_writes_and_one_standby_takes_over() {
    let directory = tempfile::tempdir().unwrap();
    let tools = Tools::find();
    let mut owners: Vec<Node> = (1..=3)
        .map(|id| Node::new(&tools, directory.path(), id))
        .collect();
    // One has the store open before there is a cluster.
    let early = Node::new(&tools, directory.path(), 1);
    owners[0]
        .session
        .run("CREATE TABLE t(k INTEGER PRIMARY KEY, x)")
        .unwrap();
    unite(&mut owners, "");
    let first_address = owners[0].address.clone();
    let mut guests = vec![early];
    guests.extend([1, 2, 2].map(|id| Node::new(&tools, directory.path(), id)));

    // Each writes, and sees at once what it has written.
    for (key, guest) in guests.iter_mut().enumerate() {
        guest.insert(key);
        let count = number(
            &mut guest.session,
            &format!("SELECT count(*) FROM t WHERE k = {key}"),
        );
        assert_eq!(count.unwrap(), 1);
        guest.address.clone_from(&owners[guest.id - 1].address);
        guest.start(None);
        assert!(!runs_here(guest));
    }
    let mut keys: BTreeSet<usize> = (0..4).collect();

    // The leader's process and a follower's are killed while the others on their machines write.
    let writers: Vec<_> = guests
        .into_iter()
        .enumerate()
        .map(|(n, mut guest)| {
            std::thread::spawn(move || {
                for key in (100 * (n + 1)..).take(60) {
                    guest.insert(key);
                }
                guest
            })
        })
        .collect();
    for owner in &mut owners[..2] {
        sleep(PAUSE * 10);
        owner.session.kill().unwrap();
    }
    let mut guests: Vec<Node> = writers
        .into_iter()
        .map(|writer| writer.join().unwrap())
        .collect();
    keys.extend((1..=4).flat_map(|n| (100 * n..).take(60)));

    // On each of the two machines, exactly one standby has taken over.
    for standbys in guests.chunks_mut(2) {
        // The writers may have been done before.
        let mut pause = pauses("a takeover");
        while !standbys.iter_mut().any(runs_here) {
            pause();
        }
        let running = standbys
            .iter_mut()
            .map(runs_here)
            .filter(|&runs| runs)
            .count();
        assert_eq!(running, 1);
    }
    guests.push(owners.pop().unwrap());
    agree(&mut guests, &keys);

    // A process that starts a running node stands by, and takes over later.
    let mut back = Node::new(&tools, directory.path(), 1);
    back.address = first_address;
    back.start(None);
    assert!(!runs_here(&mut back));
    for guest in &mut guests[..2] {
        guest.session.kill().unwrap();
    }
    while !runs_here(&mut back) {
        sleep(PAUSE);
    }
    back.insert(1000);
    keys.insert(1000);
    guests.splice(..2, [back]);
    agree(&mut guests, &keys);
}

#[test]
fn no_process_takes_over_a_stopped_node_or_a_copy() {
    let directory = tempfile::tempdir().unwrap();
    let tools = Tools::find();
    let [mut owner, mut guest] = [1, 1].map(|id| Node::new(&tools, directory.path(), id));
    owner
        .session
        .run("CREATE TABLE t(k INTEGER PRIMARY KEY, x)")
        .unwrap();
    owner.try_start(None, r#", "timeout": "700 ms""#).unwrap();
    guest.insert(1);
    let copied = Command::new("cp")
        .args(["-r", "1.maniac", "2.maniac"])
        .current_dir(directory.path())
        .status();
    assert!(copied.unwrap().success());

    // A copy of the node's directory accepts no write.
    let refused = |node: &mut Node| {
        let error = node
            .session
            .run("INSERT INTO t VALUES (2, 'nobody runs this')")
            .unwrap_err()
            .to_string();
        assert!(error.contains("disk I/O error"), "{error}");
        match &node.session.run("SELECT maniac_last_error()").unwrap()[0][0] {
            Value::Text(reason) => reason.clone(),
            other => panic!("{other:?}"),
        }
    };
    let reason = refused(&mut Node::new(&tools, directory.path(), 2));
    assert!(reason.contains("no process runs this node"), "{reason}");

    owner.session.run("SELECT maniac_cluster_stop()").unwrap();
    let reason = refused(&mut guest);
    // Following the message's advice makes the store writable.
    let (_, command) = reason.split_once(": run ").expect(&reason);
    guest.session.run(command).unwrap();
    assert!(runs_here(&mut guest));
    owner.insert(2);
    agree(&mut [owner, guest], &BTreeSet::from([1, 2]));
}

#[test]
fn only_nodes_with_a_certificate_of_the_authority_get_in() {
    let directory = tempfile::tempdir().unwrap();
    certificates(directory.path());
    let tools = Tools::find();
    let mut nodes: Vec<Node> = (1..=5)
        .map(|id| Node::new(&tools, directory.path(), id))
        .collect();
    let tls_options = |name: &str, authority: &str| {
        format!(
            r#", "tls_cert": "{name}.pem", "tls_key": "{name}.key", "tls_ca": "{authority}.pem""#
        )
    };
    nodes[0]
        .session
        .run("CREATE TABLE t(k INTEGER PRIMARY KEY, x)")
        .unwrap();
    nodes[0]
        .try_start(None, &tls_options("by-ca", "ca"))
        .unwrap();
    let first = nodes[0].address.clone();

    // A node with a missing, foreign or expired certificate cannot join.
    for (n, options, reason) in [
        (2, String::new(), "requires a client certificate"),
        (
            3,
            tls_options("by-other", "ca"),
            "/ca.pem (invalid peer certificate: UnknownIssuer)",
        ),
        (
            3,
            tls_options("old", "ca"),
            "old.pem, which fails verification against",
        ),
        (
            4,
            tls_options("by-other", "other"),
            "invalid peer certificate: UnknownIssuer",
        ),
    ] {
        let error = nodes[n].try_start(Some(&first), &options).unwrap_err();
        assert!(error.contains(reason), "{error}");
        assert_eq!(
            options.contains("old"),
            error.to_lowercase().contains("expired"),
            "{error}"
        );
    }

    // Nor can it join a node whose certificate names another host.
    let mut far = Node::new(&tools, directory.path(), 6);
    far.try_start(None, &tls_options("far", "ca")).unwrap();
    let error = nodes[3]
        .try_start(Some(&far.address), &tls_options("by-ca", "ca"))
        .unwrap_err();
    assert!(error.contains("certificate not valid for name"), "{error}");

    // A client that presents no certificate is disconnected.
    let mut silent = std::net::TcpStream::connect(&first).unwrap();
    silent
        .set_read_timeout(Some(std::time::Duration::from_secs(80)))
        .unwrap();
    std::io::Read::read_to_end(&mut silent, &mut Vec::new()).unwrap();

    // What another process wrote to the empty store afterwards would be lost.
    let mut other = Session::new(Kind::Sqlite, &tools, directory.path());
    other.open("file:2.maniac?vfs=maniac").unwrap();
    nodes[1]
        .try_start(Some(&first), &tls_options("by-ca", "ca"))
        .unwrap();
    other.run("CREATE TABLE lost(x)").unwrap_err();

    // Before it is taken in, it doesn't become a cluster of its own by mistake.
    nodes[1]
        .session
        .run("SELECT maniac_cluster_stop()")
        .unwrap();
    let error = nodes[1]
        .try_start(None, &tls_options("by-ca", "ca"))
        .unwrap_err();
    assert!(
        error.contains("has not been added to its cluster yet"),
        "{error}"
    );
    nodes[1]
        .try_start(Some(&first), &tls_options("by-ca", "ca"))
        .unwrap();
    let add = format!("SELECT maniac_cluster_add(2, '{}')", nodes[1].address);
    nodes[0].session.run(&add).unwrap();
    nodes[0].insert(1);
    agree(&mut nodes[..2], &BTreeSet::from([1]));

    // A node that has stopped writes nothing, and continues when it starts again.
    nodes[1]
        .session
        .run("SELECT maniac_cluster_stop()")
        .unwrap();
    let error = nodes[1]
        .session
        .run("INSERT INTO t VALUES (2, 'alone')")
        .unwrap_err()
        .to_string();
    assert!(error.contains("disk I/O error"), "{error}");
    nodes[1]
        .try_start(None, &tls_options("by-ca", "ca"))
        .unwrap();
    nodes[1].insert(2);
    agree(&mut nodes[..2], &BTreeSet::from([1, 2]));

    // Without a certificate, a node cannot advertise an address beyond its machine.
    nodes[2].address = "0.0.0.0:0".into();
    let error = nodes[2]
        .try_start(None, r#", "advertise": "node-3.example:5001""#)
        .unwrap_err();
    assert!(error.contains("nodes need a certificate"), "{error}");

    // Nor can it listen on one.
    let error = nodes[2]
        .try_start(None, r#", "advertise": "localhost:5001""#)
        .unwrap_err();
    assert!(
        error.contains("0.0.0.0:0 is not on this machine"),
        "{error}"
    );
}

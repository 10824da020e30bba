//! Tests nodes with invalid requests, a full disk and large transactions.

use std::collections::BTreeSet;
use std::io::Write;
use std::net::TcpStream;
use std::os::unix::fs::PermissionsExt;
use std::process::{Command, Stdio};

use maniac_sql_tests::cluster::{Node, STEADY, agree, cluster_of, under_load, unite};
use maniac_sql_tests::dice::Dice;
use maniac_sql_tests::{Expect, Tools};

/// The methods of a node's gRPC service, and one that does not exist.
const PATHS: [&str; 19] = [
    "Append",
    "Vote",
    "PreVote",
    "Transfer",
    "Checkpoint",
    "Propose",
    "Head",
    "Commit",
    "LeaderHead",
    "Attend",
    "Follow",
    "Identify",
    "Packs",
    "Has",
    "Nodes",
    "Lease",
    "Hold",
    "Bucket",
    "Other",
];

/// Returns a curl command for a gRPC request, to which the caller may add a message.
fn request(address: &str, path: &str, protocol: u32, headers: &[String]) -> Command {
    let mut curl = Command::new("curl");
    curl.args(["-s", "--http2-prior-knowledge", "-X", "POST"]);
    let always = [
        "content-type: application/grpc",
        "te: trailers",
        &format!("maniac-protocol: {protocol}"),
    ];
    for header in always.into_iter().chain(headers.iter().map(String::as_str)) {
        curl.args(["-H", header]);
    }
    curl.arg(format!("http://{address}/maniac.Node/{path}"))
        .stdin(Stdio::piped())
        .stdout(Stdio::piped());
    curl
}

/// Sends any bytes as a request, and returns the response that arrives within `seconds`.
fn ask(address: &str, path: &str, headers: &[String], message: &[u8], seconds: &str) -> Vec<u8> {
    let mut curl = request(address, path, 7, headers);
    let mut curl = curl
        .args(["--max-time", seconds, "--data-binary", "@-"])
        .spawn()
        .expect("curl");
    // A node may have closed the connection before it has everything.
    let _ = curl.stdin.take().expect("a pipe").write_all(message);
    curl.wait_with_output().expect("curl").stdout
}

/// Prefixes a message with gRPC's compression flag and length.
fn framed(message: &[u8]) -> Vec<u8> {
    [&[0], &(message.len() as u32).to_be_bytes()[..], message].concat()
}

#[test]
fn invalid_requests_do_no_harm() {
    let directory = tempfile::tempdir().unwrap();
    let tools = Tools::find();
    let mut dice = Dice::new("invalid_requests_do_no_harm", 20_261_222);
    let [mut node, mut other] = [1, 2].map(|id| Node::new(&tools, directory.path(), id));
    for node in [&mut node, &mut other] {
        node.session
            .run("CREATE TABLE t(k INTEGER PRIMARY KEY, x)")
            .unwrap();
        node.start(None);
    }
    let mut random = |most: u64| {
        (0..dice.below(most))
            .map(|_| dice.below(256) as u8)
            .collect::<Vec<u8>>()
    };

    // Send bytes that are not HTTP.
    for _ in 0..20 {
        let mut stream = TcpStream::connect(&node.address).unwrap();
        // It may hang up at any time.
        let _ = stream.write_all(&random(5_000));
    }

    // Learn the store's id, so that the following requests pass the first check.
    let identity = ask(&node.address, "Identify", &[], &framed(&[]), "60");
    let store: String = identity[7..23]
        .iter()
        .map(|byte| format!("{byte:02x}"))
        .collect();
    let headers = [
        format!("maniac-store: {store}"),
        "maniac-node: 1".to_owned(),
    ];

    // A request of an unknown protocol version is refused.
    // The reason is in the answer's headers. curl drops an answer that comes while it still sends,
    // so it sends no message.
    let refusal = request(&node.address, "Nodes", 999, &headers)
        .arg("--include")
        .output()
        .expect("curl")
        .stdout;
    let refusal = String::from_utf8_lossy(&refusal);
    assert!(refusal.contains("grpc-message"), "{refusal}");
    assert!(refusal.contains("protocol"), "{refusal}");

    // Send malformed messages to each method.
    for path in PATHS {
        for _ in 0..5 {
            ask(&node.address, path, &headers, &framed(&random(200)), "1");
        }
        ask(&node.address, path, &headers, &random(200), "1");
        // This frame claims a length of 4 GB.
        ask(
            &node.address,
            path,
            &headers,
            &[&[0, 255, 255, 255, 255], &random(200)[..]].concat(),
            "1",
        );
        ask(
            &node.address,
            path,
            &headers[1..],
            &framed(&random(200)),
            "1",
        );
    }

    // A leader with the maximum term would prevent all later elections.
    let last_term = [&[10, 15, 8][..], &[255; 9], &[1, 16, 2, 24, 1]].concat();
    let fragment = [&[10, last_term.len() as u8][..], &last_term].concat();
    for (path, message) in [("Append", &fragment), ("Vote", &last_term)] {
        ask(&node.address, path, &headers, &framed(message), "1");
    }

    // A node with another store, or with another id, cannot be added.
    let add = format!("SELECT maniac_cluster_add(2, '{}')", other.address);
    let error = node.session.run(&add).unwrap_err().to_string();
    assert!(error.contains("this node has another store"), "{error}");
    let add = format!("SELECT maniac_cluster_add(3, '{}')", node.address);
    let error = node.session.run(&add).unwrap_err().to_string();
    assert!(error.contains("this is node 1, not 3"), "{error}");

    // Both nodes still lead and commit.
    for node in [node, other] {
        let mut node = [node];
        assert!(node[0].leads());
        node[0].insert(1);
        agree(&mut node, &BTreeSet::from([1]));
    }
}

#[test]
fn a_spare_follower_replaces_a_frozen_one() {
    let directory = tempfile::tempdir().unwrap();
    let mut nodes = cluster_of(3, directory.path(), "SELECT 1", STEADY);
    let mut keys = BTreeSet::new();
    let [leader, followers @ ..] = &mut nodes[..] else {
        unreachable!()
    };

    under_load(leader, &mut keys, || {
        for (stopped, other) in [(0, 1), (1, 0), (0, 1)] {
            followers[stopped].signal("STOP");
            let count = followers[other].text("SELECT count(*) FROM t");
            followers[other].comes_to(&format!("SELECT count(*) > {count} + 200 FROM t"));
            followers[stopped].signal("CONT");
            followers[stopped].comes_to(&format!("SELECT count(*) > {count} + 400 FROM t"));
        }
    });

    agree(&mut nodes, &keys);
}

#[test]
fn a_large_transaction_commits_from_any_node() {
    let directory = tempfile::tempdir().unwrap();
    let megabytes = maniac_sql_tests::dice::number("MANIAC_MEGABYTES", 80);
    let mut nodes = cluster_of(3, directory.path(), "CREATE TABLE large(x)", "");

    for node in &mut nodes[..2] {
        node.text(&format!("PRAGMA busy_timeout = 200000; INSERT INTO large SELECT randomblob(1000000) FROM generate_series(1, {megabytes})"));
    }

    for node in &mut nodes {
        node.comes_to(&format!(
            "SELECT sum(length(x)) / 2000000 = {megabytes} FROM large"
        ));
    }
}

#[test]
fn a_node_continues_when_its_disk_has_room_again_in_a_namespace() {
    let directory = tempfile::tempdir().unwrap();
    let directory = directory.path();
    let tools = Tools::find();
    std::fs::create_dir(directory.join("small")).unwrap();
    let program = directory.join("sqlite3-on-a-small-disk");
    let script = format!(
        "#!/bin/sh\nexec unshare -rm sh -c \
         'mount -t tmpfs -o size=24m tmpfs small && cd small && exec \"$@\"' sh '{}' \"$@\"\n",
        tools.sqlite3.display()
    );
    std::fs::write(&program, script).unwrap();
    std::fs::set_permissions(&program, std::fs::Permissions::from_mode(0o755)).unwrap();
    let small = Tools {
        sqlite3: program,
        ..tools.clone()
    };

    let mut nodes =
        [(1, &tools), (2, &tools), (3, &small)].map(|(id, tools)| Node::new(tools, directory, id));
    nodes[0]
        .session
        .run("CREATE TABLE t(k INTEGER PRIMARY KEY, x)")
        .unwrap();
    unite(&mut nodes, "");
    nodes[2].insert(0);

    // The third node falls behind while its disk is full.
    nodes[2]
        .session
        .run(".shell head -c 30000000 /dev/zero 2>/dev/null >filler || true")
        .unwrap();
    for key in 1..=30 {
        nodes[0]
            .session
            .run(&format!(
                "INSERT INTO t VALUES ({key}, hex(randomblob(100000)))"
            ))
            .unwrap();
    }
    let heads = nodes.each_mut().map(|node| {
        node.local_text("SELECT maniac_head()")
            .parse::<i64>()
            .unwrap()
    });
    assert!(heads[2] < heads[0], "the disk was not full: {heads:?}");

    // With room again, it catches up and commits.
    nodes[2].session.run(".shell rm filler").unwrap();
    // After a long outage, a read fails instead of waiting for the node's next restart.
    nodes[2].comes_to("SELECT count(*) = 31 FROM t");
    let mut keys: BTreeSet<usize> = (0..=30).collect();
    agree(&mut nodes, &keys);
    nodes[2].insert(31);
    keys.insert(31);
    agree(&mut nodes, &keys);
}

#[test]
fn a_store_without_a_cluster_has_no_runtime_and_no_socket() {
    let directory = tempfile::tempdir().unwrap();
    let mut node = Node::new(&Tools::find(), directory.path(), 1);
    node.session
        .run("CREATE TABLE t(k INTEGER PRIMARY KEY, x); INSERT INTO t VALUES (1, 1)")
        .unwrap();
    let process = node.session.process_id().unwrap();
    // Returns the numbers of the process's threads and sockets.
    let counts = || {
        let list = |folder: &str| {
            std::fs::read_dir(format!("/proc/{process}/{folder}"))
                .unwrap()
                .flatten()
        };
        let files = list("fd").filter_map(|file| std::fs::read_link(file.path()).ok());
        (
            list("task").count(),
            files
                .filter(|file| file.to_string_lossy().starts_with("socket:"))
                .count(),
        )
    };

    // The second thread sleeps, and closes the files that other processes delete.
    assert_eq!(counts(), (2, 0));

    node.start(None);
    assert!(counts().0 > 2, "a node has both");
    assert!(counts().1 > 0, "a node has both");
}

//! Who writes to a bucket: one directory at a time, and of a cluster its leader. Readers continue
//! when that changes.

use maniac_sql_tests::bucket::Bucket;
use maniac_sql_tests::cluster::{Node, STEADY, cluster_of, leader, unite};
use maniac_sql_tests::dice::Dice;
use maniac_sql_tests::{Expect, Kind, Session, Tools};

const WAIT: &str = "SELECT maniac_wait_remote()";
const ROWS: &str = "SELECT group_concat(x) FROM t";

#[test]
fn the_second_of_two_writers_fences_the_first() {
    let bucket = Bucket::new("two");
    let mut first = bucket.open("first.maniac", "");
    let connect = bucket.connect();
    first.text(&format!("CREATE TABLE t(x); {connect}; {WAIT}"));
    let mut second = bucket.restore("second.maniac", "");
    let mut third = bucket.restore("third.maniac", "");

    second.text(&format!(
        "{connect}; INSERT INTO t VALUES ('second'); {WAIT}"
    ));
    first.text("INSERT INTO t VALUES ('first')");

    first.refuses(WAIT, "has taken over");
    first.refuses(&connect, "has diverged");

    // Nor does it help to have forgotten where.
    third.text("INSERT INTO t VALUES ('third'); SELECT maniac_retain(0), maniac_gc()");
    third.refuses(&connect, "has diverged");
    assert_eq!(bucket.restore("again.maniac", "").text(ROWS), "second");
}

#[test]
fn a_profile_may_name_a_program_that_gives_the_keys() {
    let bucket = Bucket::new("process");
    let config = bucket.home().join(".aws/config");
    let keys = bucket.home().join("keys");
    let profile = std::fs::read_to_string(&config).unwrap();
    let without_keys = &profile[..profile.find("aws_access_key_id").unwrap()];
    std::fs::write(
        config,
        format!("{without_keys}credential_process = cat keys"),
    )
    .unwrap();
    let mut writer = bucket.open("shop.maniac", "");
    let connect = bucket.connect();
    writer.text("CREATE TABLE t(x); INSERT INTO t VALUES ('signed')");

    writer.refuses(
        &connect,
        "the credential_process of profile \"default\" has failed",
    );

    std::fs::write(
        keys,
        r#"{"Version": 1, "AccessKeyId": "test", "SecretAccessKey": "test"}"#,
    )
    .unwrap();
    writer.text(&format!("{connect}; {WAIT}"));
    assert_eq!(bucket.restore("again.maniac", "").text(ROWS), "signed");
}

#[test]
fn a_process_that_was_there_before_uploads_too() {
    let bucket = Bucket::new("before");
    let [mut application, mut operator] = [(); 2].map(|()| bucket.open("shop.maniac", ""));
    application.text("CREATE TABLE t(x)");

    operator.text(&bucket.connect());
    operator.exit().unwrap();

    application.comes_to("INSERT INTO t VALUES (1); SELECT version > 1 FROM maniac_remote");
}

#[test]
fn a_restored_store_continues_with_another_key() {
    let bucket = Bucket::new("rekeyed");
    let set_key = |byte: &str| std::fs::write(bucket.home().join("key"), byte.repeat(32)).unwrap();
    set_key("ab");
    let mut first = bucket.open("first.maniac", "&keyfile=key");
    let connect = bucket.connect();
    first.text(&format!(
        "CREATE TABLE t(x); INSERT INTO t VALUES ('old'); {connect}; {WAIT}"
    ));
    let mut reader = bucket.open(&bucket.url, "&mode=ro&keyfile=key");
    assert_eq!(reader.text(ROWS), "old");

    let [mut second, mut other] =
        ["second.maniac", "other.maniac"].map(|name| bucket.restore(name, "&keyfile=key"));
    let rekey = |byte: &str| {
        format!(
            "SELECT maniac_rekey('{}'), maniac_checkpoint()",
            byte.repeat(32)
        )
    };
    second.text(&format!(
        "{}; INSERT INTO t VALUES ('new'); {connect}; {WAIT}",
        rekey("cd")
    ));
    other.text(&format!(
        "{}; INSERT INTO t VALUES ('other'); INSERT INTO t VALUES ('more')",
        rekey("ef")
    ));
    other.refuses(&connect, "has diverged");

    // A reader gets an error, and continues when it has the key.
    while reader.run(ROWS).is_ok() {}
    assert!(
        reader.last_error().contains("gave key"),
        "{}",
        reader.last_error()
    );
    set_key("cd");
    reader.comes_to(&format!("SELECT ({ROWS}) = 'old,new'"));
}

#[test]
fn a_bucket_that_was_read_opens_while_it_is_unreachable() {
    let bucket = Bucket::new("offline");
    let sql = format!(
        "CREATE TABLE t(x); INSERT INTO t VALUES ('cached'); {}; {WAIT}",
        bucket.connect()
    );
    bucket.open("shop.maniac", "").text(&sql);

    for is_away in [false, true] {
        bucket.proxy.close(is_away);
        assert_eq!(bucket.open(&bucket.url, "&mode=ro").text(ROWS), "cached");
    }
}

#[test]
fn the_current_leader_uploads() {
    let bucket = Bucket::new("cluster");
    let mut nodes = cluster_of(3, bucket.home(), "INSERT INTO t VALUES (0, 'before')", "");
    for node in &mut nodes {
        node.text(&bucket.connect());
    }
    nodes[1].text(WAIT);
    assert_eq!(
        nodes[1].text("SELECT sent_bytes, lag_versions FROM maniac_remote"),
        "0|0"
    );
    let mut reader = bucket.open(&bucket.url, "&mode=ro");
    let mut duckdb = Session::new(Kind::Duckdb, &Tools::find(), bucket.home());
    duckdb.text(&format!(
        "CALL maniac_attach('{}', schema := 'shop')",
        bucket.url
    ));

    // After each leader's death, its successor uploads, and the readers continue.
    for round in 1..=4 {
        let old = leader(&mut nodes);
        let other = (old + 1) % 3;
        if round == 3 {
            nodes[other].text("SELECT maniac_retain(0)");
            for node in nodes.iter_mut() {
                node.text("SELECT maniac_gc()");
            }
        }
        nodes[old].session.kill().unwrap();
        nodes[other].insert(round);
        nodes[other].text(WAIT);
        assert_eq!(
            bucket
                .restore(&format!("again{round}.maniac"), "")
                .text(ROWS),
            nodes[other].text(ROWS)
        );
        reader.comes_to(&format!("SELECT count(*) - {round} FROM t"));
        duckdb.comes_to(&format!("SELECT count(*) - {round} FROM shop.t"));
        nodes[old].start(None);
    }

    // A copy that is no node takes the bucket from all of them.
    let first = leader(&mut nodes);
    nodes[first].text(WAIT);
    bucket.restore("alone.maniac", "").text(&bucket.connect());
    nodes[first].insert(5);
    nodes[first].refuses(WAIT, "has taken over");
}

#[test]
fn a_new_leader_continues_with_what_is_there() {
    for key in ["", "&keyfile=key"] {
        let bucket = Bucket::new(&format!("succession{}", key.len()));
        std::fs::write(bucket.home().join("key"), "ab".repeat(32)).unwrap();
        let node = |id: usize| {
            let mut node = Node::new(&Tools::find(), bucket.home(), id);
            node.session
                .open(&format!("file:node{id}.maniac?vfs=maniac{key}"))
                .unwrap();
            node
        };
        let mut nodes: Vec<Node> = (1..=3).map(node).collect();
        nodes[0].text("CREATE TABLE t(k INTEGER PRIMARY KEY, x)");
        unite(&mut nodes, STEADY);
        for node in nodes.iter_mut() {
            node.text(&bucket.connect());
        }
        let mut reader = bucket.open(&bucket.url, &format!("&mode=ro{key}"));
        let mut dice = Dice::new("succession", 1);
        let mut past = Vec::new();
        let sum = "SELECT count(*), sum(k), sum(length(x)) FROM t";
        let sent = "SELECT sent_bytes FROM maniac_remote";

        for round in 0..9 {
            let old = round % 3;
            let new = (round + 1) % 3;
            // Each node ends its segments elsewhere, sometimes at the very end of the log. Some
            // leaders commit nothing.
            let commits = if round % 4 == 2 { 0 } else { 4 };
            for _ in 0..commits {
                nodes[old].text("INSERT INTO t(x) VALUES (randomblob(300000))");
                nodes[dice.below(3) as usize].text("SELECT maniac_gc()");
            }
            if round % 2 == 1 {
                nodes[old].text("INSERT INTO t(x) VALUES ('short')");
            }
            past.push((nodes[old].text(WAIT), nodes[old].text(sum)));

            let before: u64 = nodes[new].text(sent).parse().unwrap();
            nodes[old].text(&format!(
                "SELECT maniac_cluster_transfer_leader({})",
                new + 1
            ));
            nodes[new]
                .comes_to("SELECT count(*) FROM maniac_cluster WHERE is_local AND role = 'leader'");
            nodes[new].text(&format!("PRAGMA maniac_read = linearizable; {sum}; {WAIT}"));
            // The root may have had 128 KiB of the log.
            let bytes = nodes[new].text(sent).parse::<u64>().unwrap() - before;
            assert!(
                bytes < 200_000,
                "round {round}{key}: {bytes} bytes were sent"
            );
            reader.comes_to(&format!(
                "SELECT count(*) = {} FROM t",
                nodes[new].text("SELECT count(*) FROM t")
            ));
        }

        // The bucket is intact, and has the last version of each leader.
        assert_eq!(
            bucket
                .restore("newest.maniac", key)
                .text("SELECT count(*) FROM maniac_fsck"),
            "0"
        );
        for (version, expected) in past {
            let restore = format!(
                "SELECT maniac_restore('{}', 'at{version}.maniac', {version})",
                bucket.url
            );
            bucket.open(":memory:", "").text(&restore);
            assert_eq!(
                bucket.open(&format!("at{version}.maniac"), key).text(sum),
                expected,
                "version {version}{key}"
            );
        }
    }
}

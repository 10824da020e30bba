//! Who writes to a bucket: one directory at a time, and of a cluster its leader. Readers go on when that changes.

use maniac_sql_tests::bucket::Bucket;
use maniac_sql_tests::cluster::{cluster_of, leader};
use maniac_sql_tests::{Expect, Kind, Session, Tools};

const WAIT: &str = "SELECT maniac_wait_remote()";
const ROWS: &str = "SELECT group_concat(x) FROM t";

#[test]
fn the_second_of_two_writers_fences_the_first() {
    let bucket = Bucket::new("two");
    let (mut first, connect) = (bucket.open("first.maniac", ""), bucket.connect());
    first.text(&format!("CREATE TABLE t(x); {connect}; {WAIT}"));
    let (mut second, mut third) = (bucket.restore("second.maniac", ""), bucket.restore("third.maniac", ""));
    second.text(&format!("{connect}; INSERT INTO t VALUES ('second'); {WAIT}"));
    first.text("INSERT INTO t VALUES ('first')");
    first.refuses(WAIT, "has taken over");
    first.refuses(&connect, "went another way");
    // Nor does it help to have forgotten where.
    third.text("INSERT INTO t VALUES ('third'); SELECT maniac_retain(0), maniac_gc()");
    third.refuses(&connect, "went another way");
    assert_eq!(bucket.restore("again.maniac", "").text(ROWS), "second");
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
fn a_restored_store_goes_on_with_another_key() {
    let bucket = Bucket::new("rekeyed");
    let set_key = |byte: &str| std::fs::write(bucket.home().join("key"), byte.repeat(32)).unwrap();
    set_key("ab");
    let (mut first, connect) = (bucket.open("first.maniac", "&keyfile=key"), bucket.connect());
    first.text(&format!("CREATE TABLE t(x); INSERT INTO t VALUES ('old'); {connect}; {WAIT}"));
    let mut reader = bucket.open(&bucket.url, "&mode=ro&keyfile=key");
    assert_eq!(reader.text(ROWS), "old");
    let [mut second, mut other] = ["second.maniac", "other.maniac"].map(|name| bucket.restore(name, "&keyfile=key"));
    let rekey = |byte: &str| format!("SELECT maniac_rekey('{}'), maniac_checkpoint()", byte.repeat(32));
    second.text(&format!("{}; INSERT INTO t VALUES ('new'); {connect}; {WAIT}", rekey("cd")));
    other.text(&format!("{}; INSERT INTO t VALUES ('other'); INSERT INTO t VALUES ('more')", rekey("ef")));
    other.refuses(&connect, "went another way");
    // A reader is told, and goes on when it has the key.
    while reader.run(ROWS).is_ok() {}
    assert!(reader.last_error().contains("gave key"), "{}", reader.last_error());
    set_key("cd");
    reader.comes_to(&format!("SELECT ({ROWS}) = 'old,new'"));
}

#[test]
fn a_bucket_that_was_read_opens_while_it_is_away() {
    let bucket = Bucket::new("offline");
    let sql = format!("CREATE TABLE t(x); INSERT INTO t VALUES ('cached'); {}; {WAIT}", bucket.connect());
    bucket.open("shop.maniac", "").text(&sql);
    for is_away in [false, true] {
        bucket.proxy.close(is_away);
        assert_eq!(bucket.open(&bucket.url, "&mode=ro").text(ROWS), "cached");
    }
}

#[test]
fn of_a_cluster_the_leader_writes_whichever_that_is() {
    let bucket = Bucket::new("cluster");
    let mut nodes = cluster_of(3, bucket.home(), "INSERT INTO t VALUES (0, 'before')", "");
    for node in &mut nodes {
        node.text(&bucket.connect());
    }
    nodes[1].text(WAIT);
    assert_eq!(nodes[1].text("SELECT bytes_sent, versions_behind FROM maniac_remote"), "0|0");
    let mut reader = bucket.open(&bucket.url, "&mode=ro");
    let mut duckdb = Session::new(Kind::Duckdb, &Tools::find(), bucket.home());
    duckdb.text(&format!("CALL maniac_attach('{}', schema := 'shop')", bucket.url));
    for round in 1..=4 {
        let old = leader(&mut nodes);
        let other = (old + 1) % 3;
        if round == 3 {
            nodes[other].text("SELECT maniac_retain(0)");
            nodes.iter_mut().for_each(|node| drop(node.text("SELECT maniac_gc()")));
        }
        nodes[old].session.kill().unwrap();
        nodes[other].insert(round);
        nodes[other].text(WAIT);
        assert_eq!(bucket.restore(&format!("again{round}.maniac"), "").text(ROWS), nodes[other].text(ROWS));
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

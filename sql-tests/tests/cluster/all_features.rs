//! An encrypted cluster with a bucket and a short retention, under DDL, gc, backups and kills. At
//! the end, every node, every backup and the bucket are compared with plain SQLite files.

use std::collections::BTreeMap;
use std::path::Path;

use maniac_sql_tests::bucket::Bucket;
use maniac_sql_tests::cluster::{Node, pauses, unite};
use maniac_sql_tests::dice::{Dice, number};
use maniac_sql_tests::{Expect, Kind, Session, Tools};

const KEY: &str = "&keyfile=key";
const SETTINGS: &str = "PRAGMA busy_timeout = 20000; PRAGMA maniac_read = 'linearizable'";
const SCHEMA: &str =
    "CREATE TABLE t(k INTEGER PRIMARY KEY, x); CREATE TABLE steps(n INTEGER PRIMARY KEY)";
const DIGEST: &str = "SELECT hex(sha3_query('SELECT name, sql FROM sqlite_schema ORDER BY name; \
                      SELECT * FROM t ORDER BY k; SELECT * FROM steps ORDER BY n')); PRAGMA integrity_check";

/// The digest of each branch and tag, by the URI parameters that open it.
type Expected = BTreeMap<String, String>;

/// Returns a transaction that records its step, and makes a random change to the schema or rows.
fn change(dice: &mut Dice, step: u64) -> String {
    let first = dice.below(2000);
    let count = dice.below(300);
    let length = dice.below(3000);
    let change = match dice.below(8) {
 0 => format!("ALTER TABLE t ADD c{step} DEFAULT {step}"),
 1 => format!("CREATE INDEX i{step} ON t(substr(x, 1, 9))"),
 2 => "CREATE TABLE new(k INTEGER PRIMARY KEY, x); INSERT INTO new SELECT k, x FROM t; DROP TABLE t; ALTER TABLE new RENAME TO t".into(),
 3 => format!("DELETE FROM t WHERE k % 7 = {step} % 7"),
 _ => format!("REPLACE INTO t(k, x) SELECT value, hex(sha3(value || {step})) || printf('%{length}s', '') \
             FROM generate_series({first}, {first} + {count})"), };
    format!("BEGIN IMMEDIATE; INSERT INTO steps VALUES ({step}); {change}; COMMIT")
}

/// Runs statements in a new process until they succeed, or fail because an earlier attempt has.
fn retry(bucket: &Bucket, node: &Node, branch: &str, sql: &str) {
    let mut pause = pauses(sql);
    while let Err(error) = bucket
        .open(
            &format!("{}.maniac", node.id),
            &format!("{KEY}&branch={branch}"),
        )
        .run(&format!("{SETTINGS}; {sql}"))
    {
        println!("  {error}");
        if ["UNIQUE constraint failed: steps", "already"]
            .iter()
            .any(|done| error.to_string().contains(done))
        {
            return;
        }
        pause();
    }
}

/// Runs statements in the plain file of a branch, and returns its digest.
fn model(directory: &Path, branch: &str, sql: &str) -> String {
    let mut plain = Session::new(Kind::PlainSqlite, &Tools::find(), directory);
    plain.open(&format!("{branch}.db")).unwrap();
    plain.text(sql);
    plain.text(DIGEST)
}

#[test]
fn every_copy_has_every_branch_and_tag() {
    let mut dice = Dice::new("all_features", 1);
    let bucket = Bucket::new("all-features");
    let home = bucket.home();
    std::fs::write(home.join("key"), "5a".repeat(32)).unwrap();
    let mut nodes: Vec<Node> = (1..=3)
        .map(|id| Node::with(&Tools::find(), home, id, KEY))
        .collect();
    nodes[0].text(&format!("{SCHEMA}; SELECT maniac_retain(3)"));
    unite(&mut nodes, "");
    nodes[0].text(&bucket.connect());
    let mut expected = Expected::from([("&branch=main".into(), model(home, "main", SCHEMA))]);
    let mut branches = vec!["main".to_string()];
    let mut copies = Vec::new();

    // Take random steps on random nodes and branches, and keep the plain files in step.
    for step in 0..number("MANIAC_STEPS", 20) {
        let index = dice.below(3) as usize;
        let branch = dice.pick(&branches).clone();
        let action = dice.below(12);
        println!(
            "step {step}: action {action} on node {} and branch {branch}",
            index + 1
        );
        let run = |sql: &str| retry(&bucket, &nodes[index], &branch, sql);
        let selector = format!("&branch={branch}");
        match action {
            0 => {
                run(&format!(
                    "SELECT count(*) FROM t; SELECT maniac_branch_create('b{step}')"
                ));
                std::fs::copy(
                    home.join(format!("{branch}.db")),
                    home.join(format!("b{step}.db")),
                )
                .unwrap();
                expected.insert(format!("&branch=b{step}"), expected[&selector].clone());
                branches.push(format!("b{step}"));
            }
            1 => {
                run(&format!(
                    "SELECT count(*) FROM t; SELECT maniac_tag('t{step}')"
                ));
                expected.insert(
                    format!("{selector}&at=t{step}"),
                    expected[&selector].clone(),
                );
            }
            2 | 3 => run("SELECT maniac_gc()"),
            4 => {
                run(&format!("SELECT maniac_backup('backup{step}')"));
                copies.push((format!("backup{step}"), expected.clone()));
            }
            _ => {
                let sql = change(&mut dice, step);
                let [writer, victim] = nodes.get_disjoint_mut([index, (index + 1) % 3]).unwrap();
                std::thread::scope(|scope| {
                    let bucket = &bucket;
                    let branch = &branch;
                    let sql = &sql;
                    scope.spawn(move || retry(bucket, writer, branch, sql));
                    if action < 7 {
                        victim.session.send("SELECT maniac_gc()").unwrap();
                        std::thread::sleep(std::time::Duration::from_millis(dice.below(100)));
                        victim.session.kill().unwrap();
                    }
                });
                if action < 7 {
                    victim.start(None);
                }
                expected.insert(selector, model(home, &branch, &sql));
            }
        }
    }

    // Add each node's store, and a store restored from the bucket, to the backups.
    for node in &nodes {
        retry(
            &bucket,
            node,
            "main",
            "SELECT count(*) FROM t; SELECT maniac_wait_remote(NULL, '1 minute')",
        );
        copies.push((format!("{}.maniac", node.id), expected.clone()));
    }
    bucket.restore("restored", KEY);
    copies.push(("restored".into(), expected));

    // Each copy is intact, and has the branches and tags that existed when it was made.
    for (store, expected) in copies {
        assert_eq!(
            bucket.open(&store, KEY).text("SELECT * FROM maniac_fsck"),
            "",
            "{store}"
        );
        for (selector, digest) in expected {
            assert_eq!(
                bucket
                    .open(&store, &format!("{KEY}{selector}"))
                    .text(DIGEST),
                digest,
                "{store}{selector}"
            );
        }
    }
}

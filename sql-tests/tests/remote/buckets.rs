//! Stores that are copied to an S3 server over a network that fails, by processes that are killed:
//! whatever was reported as uploaded is restored, and every version is what it was.
//!
//! `MANIAC_SEED` sets the first case, `MANIAC_CASES` how many there are, `MANIAC_STEPS` how long
//! each is.

use std::path::Path;

use maniac_sql_tests::dice::Dice;
use maniac_sql_tests::faulty::Proxy;
use maniac_sql_tests::{Expect, Kind, Session, Tools, Value, lakes, number};

/// Runs a query, and returns its first value as an integer.
fn one(session: &mut Session, sql: &str) -> Result<i64, String> {
    match &session.run(sql).map_err(|error| error.to_string())?[0][0] {
        Value::Integer(number) => Ok(number.parse().unwrap()),
        other => panic!("{sql}: {other:?}"),
    }
}

/// A hash of all that a branch has.
const SHOWN: &str = "SELECT hex(sha3_query('SELECT * FROM t ORDER BY n'))";

struct Case<'a> {
    tools: &'a Tools,
    directory: &'a Path,
    dice: Dice,
    url: String,
    /// The options that reach the bucket through the proxy.
    options: String,
    /// Whether the store retains no history, so that its log is removed once the bucket has it.
    forgets: bool,
}

impl Case<'_> {
    fn open(&self, store: &str) -> Session {
        self.open_with(store, "")
    }

    fn open_with(&self, store: &str, more: &str) -> Session {
        let mut session = Session::new(Kind::Sqlite, self.tools, self.directory);
        session
            .open(&format!("file:{store}?vfs=maniac{more}"))
            .unwrap();
        session
    }

    /// Restores a version, or the newest one, and compares it with what it was.
    fn restore(&mut self, original: &mut Session, at: Option<i64>, name: &str) -> i64 {
        let url = &self.url;
        let options = &self.options;
        let asked = at.map_or("NULL".to_owned(), |at| at.to_string());
        let mut host = self.open(":memory:");

        // Try again if the network makes the restore fail.
        let restore = format!("SELECT maniac_restore('{url}', '{name}', {asked}, '{options}')");
        let mut version = None;
        for _ in 0..50 {
            match one(&mut host, &restore) {
                Ok(restored_version) => {
                    version = Some(restored_version);
                    break;
                }
                Err(error) => assert!(error.contains(" failed: "), "{error}"),
            }
        }
        let version = version.expect("a restore");
        assert!(
            at.is_none_or(|at| version == at),
            "{version} was asked for as {at:?}"
        );

        // The restored store has the branches that existed at that version, with their rows.
        let branches = format!(
            "SELECT name FROM maniac_branches WHERE name = 'main' OR substr(name, 2) + 0 <= {version}"
        );
        let branches = original.text(&branches);
        let mut restored = self.open(name);
        assert_eq!(
            restored.text("SELECT name FROM maniac_branches"),
            branches,
            "version {version} of {name}"
        );
        for branch in branches.split('|') {
            let then = if self.forgets {
                String::new()
            } else {
                format!("&at={version}")
            };
            let [shown, expected] = [(name, ""), ("shop.maniac", &then)].map(|(store, at)| {
                self.open_with(store, &format!("&branch={branch}{at}"))
                    .text(SHOWN)
            });
            assert_eq!(shown, expected, "{branch} at version {version} of {name}");
        }

        restored.run("INSERT INTO t(x) VALUES ('goes on')").unwrap();
        // It may be making a checkpoint.
        restored.exit().unwrap();
        std::fs::remove_dir_all(self.directory.join(name)).unwrap();
        version
    }

    /// Takes random steps over a failing network, and restores uploaded versions on the way.
    fn run(&mut self, proxy: &Proxy, steps: u64) {
        let connect = format!("SELECT maniac_remote('{}', '{}')", self.url, self.options);
        let mut writer = self.open("shop.maniac");
        writer
            .run("CREATE TABLE t(n INTEGER PRIMARY KEY, x)")
            .unwrap();
        if self.forgets {
            writer.run("SELECT maniac_retain(0)").unwrap();
        }
        writer.run(&connect).unwrap();

        let mut safe = 0;
        for step in 0..steps {
            proxy.fail(self.dice.below(40));
            match self.dice.below(12) {
                0 => {
                    writer.kill().unwrap();
                    // Secrets that were given as options went with the process.
                    proxy.fail(0);
                    writer.run(&connect).unwrap();
                }
                1 => drop(writer.run("SELECT maniac_gc() IS NOT NULL").unwrap()),
                2 => {
                    // It is called by the version that makes it.
                    let name = writer.text("SELECT 'b' || (latest_version + 1) FROM maniac_store");
                    let from = if self.forgets || step % 2 == 0 { "" } else { ", 'main', maniac_head() / 2 + 1" };
                    writer.text(&format!(
                        "SELECT maniac_branch_create('{name}'{from}); ATTACH 'file:shop.maniac?branch={name}' AS b; \
                         INSERT INTO b.t(x) VALUES (randomblob(5000)); DETACH b"
                    ));
                }
                3 => {
                    drop(writer.run("INSERT INTO t(x) SELECT randomblob(3000000) FROM (VALUES (1), (2), (3))").unwrap())
                }
                4 => drop(writer.run("DELETE FROM t WHERE n % 3 = 0").unwrap()),
                5 | 6 => {
                    proxy.fail(self.dice.below(25));
                    safe = one(&mut writer, "SELECT maniac_wait_remote()").unwrap();
                }
                7 if safe > 1 && !self.forgets => {
                    let at = 1 + self.dice.below(safe as u64) as i64;
                    self.restore(&mut writer, Some(at.max(1)), &format!("at{step}.maniac"));
                }
                8 if safe > 0 => {
                    if self.forgets {
                        proxy.fail(0);
                        safe = one(&mut writer, "SELECT maniac_wait_remote()").unwrap();
                    }
                    let restored = self.restore(&mut writer, None, &format!("newest{step}.maniac"));
                    assert!(restored >= safe, "version {safe} was safe, and {restored} is there");
                }
                _ => {
                    let size = self.dice.below(9000);
                    let insert = format!("INSERT INTO t(x) VALUES (randomblob({size}));");
                    writer.run(&insert.repeat(1 + self.dice.below(20) as usize)).unwrap();
                }
            }
        }

        proxy.end_faults();
        let head = one(&mut writer, "SELECT maniac_wait_remote()").unwrap();
        assert_eq!(self.restore(&mut writer, None, "last.maniac"), head);
    }
}

#[test]
fn uploaded_versions_are_restored() {
    let first = number("MANIAC_SEED", 1);
    let cases = number("MANIAC_CASES", 1);
    let steps = number("MANIAC_STEPS", 40);
    println!("buckets: MANIAC_SEED={first} MANIAC_CASES={cases} MANIAC_STEPS={steps}");
    let tools = Tools::find();
    let (server, bucket) = lakes::s3().unwrap();
    for seed in first..first + cases {
        println!(
            "buckets: MANIAC_SEED={seed} MANIAC_CASES=1 MANIAC_STEPS={steps} runs this case alone"
        );
        let directory = tempfile::tempdir().unwrap();
        let proxy = Proxy::before(server, seed).unwrap();
        let address = &proxy.address;
        let options = format!(
            r#"{{"endpoint": "http://{address}", "region": "us-east-1", "access_key_id": "test", "secret_access_key": "test", "upload_interval": "20ms"}}"#
        );
        let url = format!("s3://{bucket}/stores/{}-{seed}", std::process::id());
        let dice = Dice::seeded(seed);
        let forgets = seed % 2 == 0;
        let mut case = Case {
            tools: &tools,
            directory: directory.path(),
            dice,
            url,
            options,
            forgets,
        };
        case.run(&proxy, steps);
    }
}

#[test]
fn processes_of_a_store_take_turns() {
    let tools = Tools::find();
    let directory = tempfile::tempdir().unwrap();
    let url = format!("file://{}/bucket", directory.path().display());
    let mut writers = [(); 2].map(|()| {
        let mut session = Session::new(Kind::Sqlite, &tools, directory.path());
        session.open("file:shop.maniac?vfs=maniac").unwrap();
        session
    });
    writers[0]
        .run(&format!(
            "CREATE TABLE t(n INTEGER PRIMARY KEY, x); SELECT maniac_remote('{url}')"
        ))
        .unwrap();

    for turn in 0..12 {
        let writer = &mut writers[turn % 2];
        let safe = one(
            writer,
            "INSERT INTO t(x) VALUES (1); SELECT maniac_wait_remote()",
        )
        .unwrap();
        assert_eq!(safe, turn as i64 + 2);
    }

    let restored = format!("SELECT maniac_restore('{url}', 'restored.maniac')");
    assert_eq!(one(&mut writers[0], &restored).unwrap(), 13);
}

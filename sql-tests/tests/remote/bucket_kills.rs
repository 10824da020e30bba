//! Kills uploads and restores at each chunk of their traffic. Versions that were reported as
//! uploaded must be restorable, and the next process must resume the work.
//!
//! `MANIAC_STRIDE` sets the number of chunks between two kills.

use std::path::Path;

use maniac_sql_tests::dice::strided;
use maniac_sql_tests::faulty::Proxy;
use maniac_sql_tests::{Kind, Session, Tools, lakes};

/// Returns the number in the last row, or `None` if the process was killed.
fn number(session: &mut Session, sql: &str) -> Option<i64> {
    let rows = match session.run(sql) {
        Ok(rows) => rows,
        Err(error) if error.to_string().contains("SIGKILL") => return None,
        Err(error) => panic!("{sql}: {error}"),
    };
    Some(
        rows.last()
            .and_then(|row| row[0].to_string().parse().ok())
            .unwrap_or(0),
    )
}

/// Returns a checksum of the table.
const SHOWN: &str = "SELECT count(*) * 1000000 + sum(length(x)) + sum(unicode(hex(x))) FROM t";

struct Fixture {
    tools: Tools,
    directory: tempfile::TempDir,
    proxy: Proxy,
    /// The options that reach the bucket through the proxy.
    options: String,
}

impl Fixture {
    fn new() -> Fixture {
        let proxy = Proxy::before(lakes::s3().unwrap().0, 1).unwrap();
        let options = format!(
            r#"{{"endpoint": "http://{}", "region": "us-east-1", "access_key_id": "test", "secret_access_key": "test", "upload_interval": "10ms"}}"#,
            proxy.address
        );
        Fixture {
            tools: Tools::find(),
            directory: tempfile::tempdir().unwrap(),
            proxy,
            options,
        }
    }

    fn session(&self, store: &str) -> Session {
        let mut session = Session::new(Kind::Sqlite, &self.tools, self.directory.path());
        session.open(&format!("file:{store}?vfs=maniac")).unwrap();
        session
    }

    /// Creates a store whose log has lost its beginning. A bucket therefore needs its checkpoint,
    /// which is large enough to be sent in several parts.
    fn store(&self, name: &str) -> Session {
        let mut writer = self.session(name);
        let sql = "CREATE TABLE t(n INTEGER PRIMARY KEY, x); INSERT INTO t(x) VALUES (randomblob(9000000)); \
                   SELECT maniac_retain(0); SELECT maniac_gc() IS NOT NULL";
        writer.run(sql).unwrap();
        writer
    }

    fn remove(&self, store: &str) {
        std::fs::remove_dir_all(self.directory.path().join(store)).unwrap();
    }

    /// Restores a store, kills the restore at `piece`, and finishes it. Returns whether the
    /// traffic reached that piece.
    fn restore(&self, url: &str, name: &str, piece: Option<u64>, shown: i64) -> bool {
        let restore = format!(
            "SELECT maniac_restore('{url}', '{name}', NULL, '{}')",
            self.options
        );
        let mut host = self.session(":memory:");
        if let Some(piece) = piece {
            self.proxy.kill_at(piece, host.process_id().unwrap());
        }

        let is_complete = number(&mut host, &restore).is_some();
        let spared = self.proxy.spare();
        assert!(is_complete || !spared, "{restore} failed by itself");
        if !is_complete {
            assert!(
                !Path::new(&self.directory.path().join(name)).exists(),
                "half a store at piece {piece:?}"
            );
            number(&mut host, &restore).unwrap();
        }

        assert_eq!(
            number(&mut self.session(name), SHOWN),
            Some(shown),
            "piece {piece:?}"
        );
        self.remove(name);
        !spared
    }
}

#[test]
fn uploads_continue_after_a_kill() {
    let fixture = Fixture::new();
    let bucket = lakes::s3().unwrap().1;
    let steps = [
        "INSERT INTO t(x) VALUES ('small')",
        "SELECT maniac_wait_remote()",
        "UPDATE t SET x = randomblob(300000) WHERE n = 2",
        "SELECT maniac_wait_remote()",
        "SELECT maniac_gc() IS NOT NULL",
        "INSERT INTO t(x) VALUES ('last')",
        "SELECT maniac_wait_remote()",
    ];
    for piece in strided(41, 0) {
        let url = format!("s3://{bucket}/kills/{}-{piece}", std::process::id());
        let connect = format!("SELECT maniac_remote('{url}', '{}')", fixture.options);
        let mut writer = fixture.store("shop.maniac");
        fixture.proxy.kill_at(piece, writer.process_id().unwrap());

        let mut uploaded_version = 0;
        let mut killed = number(&mut writer, &connect).is_none();
        for step in steps {
            if killed {
                number(&mut writer, &connect).unwrap();
            }
            match number(&mut writer, step) {
                Some(version) if step.contains("wait") => uploaded_version = version,
                Some(_) => (),
                None => {
                    assert!(!killed, "piece {piece}: {step} failed by itself");
                    killed = true;
                    // Uploaded versions can be restored even before the upload is resumed.
                    let restore = format!(
                        "SELECT maniac_restore('{url}', 'there.maniac', NULL, '{}')",
                        fixture.options
                    );
                    if uploaded_version > 0 {
                        let restored = number(&mut fixture.session(":memory:"), &restore).unwrap();
                        assert!(
                            restored >= uploaded_version,
                            "piece {piece}: {uploaded_version} was safe, and {restored} is there"
                        );
                        fixture.remove("there.maniac");
                    }
                }
            }
        }

        let spared = fixture.proxy.spare();
        assert_eq!(killed, !spared, "piece {piece}");
        number(&mut writer, &connect).unwrap();
        number(&mut writer, "SELECT maniac_wait_remote()").unwrap();
        let shown = number(&mut writer, SHOWN).unwrap();
        fixture.restore(&url, "restored.maniac", None, shown);
        drop(writer);
        fixture.remove("shop.maniac");
        if spared {
            assert_ne!(Some(piece), strided(41, 0).next(), "no upload was killed");
            println!("bucket_kills: an upload has {piece} pieces at most");
            return;
        }
    }
}

#[test]
fn restores_continue_after_a_kill() {
    let fixture = Fixture::new();
    let bucket = lakes::s3().unwrap().1;
    let url = format!("s3://{bucket}/kills/{}-restored", std::process::id());
    let mut writer = fixture.store("shop.maniac");
    writer
        .run(&format!(
            "SELECT maniac_remote('{url}', '{}'); SELECT maniac_wait_remote()",
            fixture.options
        ))
        .unwrap();
    let shown = number(&mut writer, SHOWN).unwrap();

    let last =
        strided(41, 0).find(|piece| !fixture.restore(&url, "restored.maniac", Some(*piece), shown));

    assert_ne!(last, strided(41, 0).next(), "no restore was killed");
    println!(
        "bucket_kills: a restore has {} pieces at most",
        last.unwrap()
    );
}

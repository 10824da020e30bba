//! `MANIAC_LOG` and `MANIAC_LOG_FILE` in both hosts.

use std::fs;
use std::process::Command;

use maniac_sql_tests::{Kind, Session, Tools};

const KEY: &str = "5ec2e75ec2e75ec2e75ec2e75ec2e75ec2e75ec2e75ec2e75ec2e75ec2e75ec2";

/// Checkpoints an encrypted store and mirrors it under each mismatch policy. Returns the log file
/// that both processes share, if there is one. A session fails if its host writes to standard
/// error.
fn log_of_workload(level: Option<&str>) -> Option<String> {
    let tools = Tools::find();
    let directory = tempfile::tempdir().unwrap();
    let [mut sqlite, mut duckdb] = [Kind::Sqlite, Kind::Duckdb].map(|kind| {
        let mut session = Session::new(kind, &tools, directory.path());
        session.set_variable("MANIAC_KEY", KEY);
        session.set_variable("MANIAC_LOG_FILE", "maniac.log");
        session.set_variable("MANIAC_LOG", level.unwrap_or_default());
        session
    });

    sqlite.open("file:shop.maniac?vfs=maniac").unwrap();
    sqlite
        .run("CREATE TABLE orders(id TEXT PRIMARY KEY, amount INTEGER, note TEXT)")
        .unwrap();
    sqlite
        .run("INSERT INTO orders VALUES ('confidential key', 918273645546, 'confidential note')")
        .unwrap();
    sqlite.run("SELECT maniac_checkpoint()").unwrap();

    let attach = |schema: &str, policy: &str| {
        format!(
            "CALL maniac_attach('shop.maniac', schema := '{schema}', on_mismatch := '{policy}')"
        )
    };
    for (schema, policy) in [
        ("widened", "widen"),
        ("nulled", "null"),
        ("stopped", "error"),
    ] {
        duckdb.run(&attach(schema, policy)).unwrap();
    }
    sqlite
        .run("INSERT INTO orders VALUES ('confidential key 2', 'confidential mismatch', NULL)")
        .unwrap();
    duckdb
        .run("CALL maniac_wait('widened'); CALL maniac_wait('nulled')")
        .unwrap();
    for sql in ["CALL maniac_wait('stopped')", &attach("failed", "error")] {
        let error = duckdb.run(sql).unwrap_err().to_string();
        assert!(
            error.contains("confidential"),
            "the caller is given the value: {error}"
        );
    }

    duckdb.exit().unwrap();
    sqlite.exit().unwrap();
    fs::read_to_string(directory.path().join("maniac.log")).ok()
}

#[test]
fn smoke_only_errors_are_logged_by_default() {
    let log = log_of_workload(None).unwrap();

    let is_error_of_stopped_mirror =
        |line: &str| line.contains(" ERROR ") && line.contains("mirror=\"stopped\"");
    assert!(log.lines().all(is_error_of_stopped_mirror), "{log}");
    assert!(log.contains("column amount of table orders"), "{log}");
    assert!(!log.contains("confidential"), "{log}");
    assert_eq!(log_of_workload(Some("off")), None);
}

#[test]
fn checkpoints_and_table_loads_are_logged_without_keys_or_values() {
    let log = log_of_workload(Some("trace")).unwrap();

    for words in [
        ["maniac_store", "checkpoint finished", "version="],
        ["load", "orders", "mirror=\"nulled\""],
    ] {
        let is_match =
            |line: &str| line.contains(" INFO ") && words.iter().all(|word| line.contains(word));
        assert!(log.lines().any(is_match), "no line has {words:?}:\n{log}");
    }

    // `Debug` prints bytes as a list of numbers, so the start of the key and of the texts is also
    // searched for in that form.
    for secret in [
        &KEY[..12],
        "94, 194, 231",
        "confidential",
        "99, 111, 110, 102",
        "918273645546",
    ] {
        assert!(
            !log.to_lowercase().contains(secret),
            "{secret} is in the log:\n{log}"
        );
    }
}

#[test]
fn standard_error_receives_events_and_invalid_settings() {
    for (level, file, expected) in [
        ("info", "", "rebuilding HEAD"),
        ("verbose", "", "a level in MANIAC_LOG must be"),
        ("info", "missing/maniac.log", "cannot open MANIAC_LOG_FILE"),
    ] {
        let tools = Tools::find();
        let directory = tempfile::tempdir().unwrap();
        let load = format!(".load '{}'", tools.sqlite_extension().display());

        let output = Command::new(&tools.sqlite3)
            .args([
                ":memory:",
                &load,
                ".open file:shop.maniac?vfs=maniac",
                "CREATE TABLE t(a)",
            ])
            .envs([("MANIAC_LOG", level), ("MANIAC_LOG_FILE", file)])
            .current_dir(directory.path())
            .output()
            .unwrap();

        let stderr = String::from_utf8_lossy(&output.stderr);
        assert!(output.status.success(), "{stderr}");
        assert_eq!(stderr.matches(expected).count(), 1, "{stderr}");
    }
}

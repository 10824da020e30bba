//! The command's decisions that need no extension, as tables of input and expected output.

use std::io::{Error, ErrorKind};

use clap::CommandFactory;
use serde_json::{Value, json};
use sqlite_maniac::rusqlite::{self, ffi};

use crate::args::Args;
use crate::config::Config;
use crate::failure::{Failure, FailureKind};
use crate::output::{object, text};

#[test]
fn the_arguments_are_consistent() {
    Args::command().debug_assert();
}

#[test]
fn the_help_of_each_command_has_examples() {
    for command in Args::command()
        .get_subcommands()
        .filter(|command| !command.is_hide_set())
    {
        let name = command.get_name();
        let help = Args::command()
            .try_get_matches_from(["maniac", name, "--help"])
            .unwrap_err()
            .to_string();
        assert!(
            help.contains(&format!("Examples:\n  maniac {name} ")),
            "{help}"
        );
    }
}

#[test]
fn errors_have_kinds_and_exit_codes() {
    let sqlite = |code, text: &str| {
        Failure::from(rusqlite::Error::SqliteFailure(
            ffi::Error::new(code),
            Some(text.into()),
        ))
    };
    let io = |kind| Failure::from(Error::new(kind, "x"));
    for (failure, shown, code) in [
        (sqlite(ffi::SQLITE_ERROR, "x"), "sql: x", 1),
        (sqlite(ffi::SQLITE_BUSY, "x"), "busy: x", 5),
        (sqlite(ffi::SQLITE_READONLY, "x"), "read only: x", 1),
        (sqlite(ffi::SQLITE_INTERRUPT, "x"), "interrupted: x", 130),
        (
            sqlite(ffi::SQLITE_ERROR, "maniac: stale: x: y"),
            "stale: x: y",
            5,
        ),
        (
            sqlite(ffi::SQLITE_ERROR, "maniac: broken pipe: x"),
            "sql: maniac: broken pipe: x",
            1,
        ),
        (
            sqlite_maniac::Error::Open("maniac: not found: x".into()).into(),
            "not found: x",
            4,
        ),
        (
            sqlite_maniac::Error::Open("x".into()).into(),
            "unavailable: x",
            1,
        ),
        (io(ErrorKind::BrokenPipe), "broken pipe: x", 0),
        (io(ErrorKind::QuotaExceeded), "full: x", 1),
        (io(ErrorKind::PermissionDenied), "unavailable: x", 1),
        (Failure::new(FailureKind::Usage, "x"), "usage: x", 2),
        (Failure::new(FailureKind::Conflict, "x"), "conflict: x", 3),
        (Failure::new(FailureKind::Problem, "x"), "problem: x", 3),
    ] {
        assert_eq!(failure.to_string(), shown);
        assert_eq!(failure.kind.exit_code(), code, "{shown}");
    }
}

#[test]
fn output_escapes_controls_and_keeps_repeated_columns() {
    for (value, expected) in [
        (Value::Null, ""),
        (json!(1.5), "1.5"),
        (json!("é\n\u{1b}"), r"é\n\u{1b}"),
    ] {
        assert_eq!(text(&value), expected);
    }

    assert_eq!(
        Value::from(object(&["a".into(), "a".into()], vec![1.into(), 2.into()])),
        json!({"a": 1, "a:2": 2})
    );
}

#[test]
fn a_configuration_is_checked_and_its_paths_start_beside_it() {
    let directory = tempfile::tempdir().unwrap();
    let read = |settings: &str| {
        let path = directory.path().join("maniac.toml");
        std::fs::write(&path, format!("[[database]]\n{settings}")).unwrap();
        Config::read(&path).map(|mut config| config.database.remove(0))
    };

    for (settings, reason) in [
        ("", "number 1 needs `file`"),
        ("stor = 'a'", "unknown field `stor`"),
        ("file = 'a'\nkeyfile = ''", "empty `keyfile`"),
        ("file = 'a'\ncluster = {}", "cannot both follow"),
        ("store = 'a'\nremote_options = {}", "but no `remote`"),
        (
            "store = 'a'\n[[database]]\nstore = './a'",
            "number 2 has the same store",
        ),
        (
            "store = 'a'\n[dashboard]\naddress = '0.0.0.0'",
            "[dashboard]: ",
        ),
    ] {
        let failure = read(settings).expect_err(settings);
        assert!(failure.message.contains(reason), "{failure}");
    }

    // Relative paths start in the directory of the configuration, and absolute ones are kept.
    let service =
        read("store = 'a'\nkeyfile = '/k'\ncluster = { tls_ca = 'ca', listen = 'x' }").unwrap();
    assert_eq!(service.store, Some(directory.path().join("a")));
    assert_eq!(service.keyfile, Some("/k".into()));
    assert_eq!(
        json!(service.cluster),
        json!({"tls_ca": directory.path().join("ca"), "listen": "x"})
    );
}

#[test]
fn mirrors_and_publishers_are_checked() {
    const MIRROR: &str = "[[mirror]]\nfile = 'app.db'\n";
    const PUBLISH: &str = "[[publish]]\nfile = 'app.db'\nurl = 'events'\n";
    let directory = tempfile::tempdir().unwrap();
    std::fs::write(directory.path().join("token"), "0123456789abcdef").unwrap();
    let parse = |section: &str, settings: &str| {
        let text = format!("[[database]]\nfile = 'app.db'\nstore = 'store'\n{section}{settings}");
        Config::parse(&directory.path().join("maniac.toml"), &text)
    };

    for (section, settings, reason) in [
        ("[[mirror]]\n", "", "either `file`"),
        ("[[mirror]]\n", "file = 'other.db'", "no [[database]]"),
        (MIRROR, MIRROR, "same `name`"),
        (
            MIRROR,
            "options = { mod = 1 }",
            "mod: there is no such option",
        ),
        (MIRROR, "options = { tiered = true }", "tiers need a lake"),
        (MIRROR, "quack = {}", "token_file"),
        (
            MIRROR,
            "quack = { token_file = '/dev/null' }",
            "at least 16",
        ),
        (
            MIRROR,
            "quack = { token_file = 'token' }\nlake = 'a'",
            "access to files",
        ),
        (PUBLISH, PUBLISH, "repeats an earlier one"),
        (PUBLISH, "snapshot = 'never'", "as its `snapshot`"),
        (PUBLISH, "once = true", "unknown field `once`"),
    ] {
        let failure = parse(section, settings).err().expect(reason);
        assert!(failure.message.contains(reason), "{failure}");
    }

    // A publisher takes the store of the database whose file it names.
    let args = parse(PUBLISH, "keyfile = '/k'")
        .unwrap()
        .publish
        .remove(0)
        .args;
    assert_eq!(args.store, directory.path().join("store"));
    assert_eq!(args.keyfile, Some("/k".into()));
}

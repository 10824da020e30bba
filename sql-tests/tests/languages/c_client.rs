//! The C library from the outside: its example, compiled with the header and the library from
//! `dist/`, follows a store that the real sqlite3 writes to.

use std::io::{BufRead, BufReader, Read};
use std::path::Path;
use std::process::{Command, Stdio};

use maniac_sql_tests::{Tools, workspace_root};

/// Runs a command that must succeed, and returns its standard output.
fn output(command: &mut Command) -> String {
    let output = command
        .output()
        .unwrap_or_else(|error| panic!("{command:?}: {error}"));
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{command:?}: {stderr}");
    String::from_utf8(output.stdout).expect("UTF-8")
}

/// Runs `sql` in SQLite's shell on `shop.maniac`.
fn sqlite(tools: &Tools, directory: &Path, sql: &str) {
    sqlite_in("shop.maniac?vfs=maniac", tools, directory, sql);
}

/// Runs `sql` in SQLite's shell on the store with the URI `file:{store}`.
fn sqlite_in(store: &str, tools: &Tools, directory: &Path, sql: &str) {
    let load = format!(".load {}", tools.sqlite_extension().display());
    let mut shell = Command::new(&tools.sqlite3);
    output(shell.current_dir(directory).args([
        ":memory:",
        &load,
        &format!(".open file:{store}"),
        sql,
    ]));
}

/// Compiles the example into the program `follow` in `directory`.
fn compile(tools: &Tools, directory: &Path) {
    let mut compiler = Command::new("cc");
    compiler
        .args([
            "-std=c99",
            "-Wall",
            "-Wextra",
            "-Werror",
            "-pedantic",
            "-o",
            "follow",
        ])
        .current_dir(directory);
    compiler.arg(workspace_root().join("clients/c/examples/follow.c"));
    compiler
        .arg("-I")
        .arg(&tools.dist)
        .arg("-L")
        .arg(&tools.dist)
        .arg("-lmaniac_client");
    output(&mut compiler);
}

/// Returns the command that runs the example. Its arguments are a store, a branch, a cursor file
/// and the milliseconds to wait for a commit.
fn follow(directory: &Path, arguments: &[&str]) -> Command {
    let mut follow = Command::new(directory.join("follow"));
    follow
        .current_dir(directory)
        .env("LD_LIBRARY_PATH", Tools::find().dist)
        .args(arguments);
    follow
}

#[test]
fn smoke_the_example_follows_a_store() {
    let tools = Tools::find();
    let directory = tempfile::tempdir().unwrap();
    let directory = directory.path();
    compile(&tools, directory);

    sqlite(
        &tools,
        directory,
        "CREATE TABLE t(id INTEGER PRIMARY KEY, v); INSERT INTO t VALUES (1, 'a'), (2, 2.5); UPDATE t SET v = NULL WHERE id = 1;",
    );

    let arguments = ["shop.maniac", "main", "cursor", "0"];
    let printed = output(&mut follow(directory, &arguments));

    let rows: Vec<&str> = printed
        .lines()
        .filter(|line| line.starts_with(' '))
        .collect();
    assert_eq!(
        rows,
        [
            "  insert t {\"id\":1} nothing -> {\"id\":1,\"v\":\"a\"}",
            "  insert t {\"id\":2} nothing -> {\"id\":2,\"v\":2.5}",
            "  update t {\"id\":1} {\"v\":\"a\"} -> {\"v\":null}",
        ]
    );
    let versions = printed
        .lines()
        .filter(|line| line.starts_with("version "))
        .count();
    assert_eq!(versions, 3, "{printed}");

    // What is acknowledged is not reported again.
    assert_eq!(output(&mut follow(directory, &arguments)), "");
    sqlite(&tools, directory, "DELETE FROM t WHERE id = 2;");
    let printed = output(&mut follow(directory, &arguments));
    assert!(
        printed.ends_with("  delete t {\"id\":2} {\"id\":2,\"v\":2.5} -> nothing\n"),
        "{printed}"
    );

    // The example reports an unreadable schema, and after its repair continues with the difference.
    sqlite(
        &tools,
        directory,
        "PRAGMA writable_schema = 1; UPDATE sqlite_schema SET sql = replace(sql, ')', ', ('); INSERT INTO t VALUES (3, 'c');",
    );
    let printed = output(&mut follow(directory, &arguments));
    let lines: Vec<&str> = printed
        .lines()
        .filter(|line| line.starts_with(' '))
        .collect();
    let unreadable = [
        "  unreadable: table t: a name is missing",
        "  unreadable t {\"reason\":\"table t: a name is missing\"}",
    ];
    assert_eq!(lines, [unreadable, unreadable].concat());

    sqlite(
        &tools,
        directory,
        "PRAGMA writable_schema = 1; UPDATE sqlite_schema SET sql = replace(sql, ', (', ')');",
    );
    let printed = output(&mut follow(directory, &arguments));
    assert!(
        printed.ends_with("  insert t {\"id\":3} nothing -> {\"id\":3,\"v\":\"c\"}\n"),
        "{printed}"
    );
}

#[test]
fn the_example_is_woken_by_a_commit_and_says_what_is_wrong() {
    let tools = Tools::find();
    let directory = tempfile::tempdir().unwrap();
    let directory = directory.path();
    compile(&tools, directory);
    sqlite(&tools, directory, "CREATE TABLE t(id INTEGER PRIMARY KEY);");

    // The example has printed the first version and waits, when another commit arrives.
    let mut waiting = follow(directory, &["shop.maniac", "main", "cursor", "2000"]);
    let mut waiting = waiting.stdout(Stdio::piped()).spawn().unwrap();
    let mut printed = BufReader::new(waiting.stdout.take().unwrap());
    let mut line = String::new();
    printed.read_line(&mut line).unwrap();
    assert!(line.starts_with("version "), "{line}");

    sqlite(&tools, directory, "INSERT INTO t VALUES (5);");
    let mut rest = String::new();
    printed.read_to_string(&mut rest).unwrap();
    assert!(
        rest.ends_with("  insert t {\"id\":5} nothing -> {\"id\":5}\n"),
        "{rest}"
    );
    assert!(waiting.wait().unwrap().success());

    // Wrong arguments are refused with their reason.
    for (arguments, reason) in [
        (["nowhere.maniac", "main", "cursor", "0"], "no such store"),
        (
            ["shop.maniac", "nobranch", "cursor", "0"],
            "no branch \"nobranch\"",
        ),
        (
            ["shop.maniac", "main", "follow", "0"],
            "cannot use the cursor file",
        ),
    ] {
        let refused = follow(directory, &arguments).output().unwrap();
        let stderr = String::from_utf8_lossy(&refused.stderr);
        assert!(
            !refused.status.success() && stderr.contains(reason),
            "{stderr}"
        );
    }
}

/// The key comes from the environment. A running consumer continues after a change of key, and the
/// next one needs the new key.
#[test]
fn the_example_follows_an_encrypted_store() {
    let tools = Tools::find();
    let directory = tempfile::tempdir().unwrap();
    let directory = directory.path();
    compile(&tools, directory);
    std::fs::write(directory.join("old"), "ab".repeat(32)).unwrap();
    std::fs::write(directory.join("new"), "cd".repeat(32)).unwrap();
    let old = "safe.maniac?vfs=maniac&keyfile=old";
    sqlite_in(
        old,
        &tools,
        directory,
        "CREATE TABLE t(id INTEGER PRIMARY KEY); INSERT INTO t VALUES (1);",
    );

    // Without a key, the example is refused.
    let refused = follow(directory, &["safe.maniac", "main", "cursor", "0"])
        .output()
        .unwrap();
    let stderr = String::from_utf8_lossy(&refused.stderr);
    assert!(
        !refused.status.success() && stderr.contains("is encrypted with key"),
        "{stderr}"
    );

    // A consumer with the old key receives a commit that follows the change of key.
    let mut waiting = follow(directory, &["safe.maniac", "main", "cursor", "3000"]);
    let mut waiting = waiting
        .env("MANIAC_KEYFILE", "old")
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();
    let mut printed = BufReader::new(waiting.stdout.take().unwrap());
    let mut line = String::new();
    printed.read_line(&mut line).unwrap();
    assert!(line.starts_with("version "), "{line}");
    let rekey = format!(
        "SELECT maniac_rekey('{}'); INSERT INTO t VALUES (2);",
        "cd".repeat(32)
    );
    sqlite_in(old, &tools, directory, &rekey);
    let mut rest = String::new();
    printed.read_to_string(&mut rest).unwrap();
    assert!(
        rest.ends_with("  insert t {\"id\":2} nothing -> {\"id\":2}\n"),
        "{rest}"
    );
    assert!(waiting.wait().unwrap().success());

    // The next consumer continues from the cursor with the new key.
    sqlite_in(
        "safe.maniac?vfs=maniac&keyfile=new",
        &tools,
        directory,
        "INSERT INTO t VALUES (3);",
    );
    let arguments = ["safe.maniac", "main", "cursor", "0"];
    let printed = output(follow(directory, &arguments).env("MANIAC_KEY", "cd".repeat(32)));
    assert!(
        printed.ends_with("  insert t {\"id\":3} nothing -> {\"id\":3}\n"),
        "{printed}"
    );
}

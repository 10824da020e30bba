//! Database layers on a store: SQLAlchemy with alembic, Django with its migrations. `make setup`
//! puts them, in the versions of `tools/requirements/orms.txt`, under `.venv/hosts/orms`.

use std::path::Path;
use std::process::Command;

use maniac_sql_tests::tools::{python, workspace_root};
use maniac_sql_tests::{Expect, Kind, Session, Tools};

/// Runs a script of `orms/` with the default Python, and returns what it prints.
fn run(directory: &Path, script: &str, arguments: &[&str]) -> String {
    run_in(python(), directory, script, arguments)
}

/// Runs a script that must succeed without printing errors, and returns its standard output. The
/// variable `EXTENSION` tells the script where the extension is.
fn run_in(
    python: impl AsRef<std::ffi::OsStr>,
    directory: &Path,
    script: &str,
    arguments: &[&str],
) -> String {
    let root = workspace_root();
    let output = Command::new(python)
        .arg(root.join("sql-tests/tests/languages/orms").join(script))
        .args(arguments)
        .current_dir(directory)
        .env(
            "PYTHONPATH",
            format!("{0}/orms:{0}/wagtail", root.join(".venv/hosts").display()),
        )
        .env("EXTENSION", Tools::find().sqlite_extension())
        .output()
        .expect("python starts");

    let stdout = String::from_utf8_lossy(&output.stdout);
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert!(
        output.status.success() && stderr.is_empty(),
        "{}: {stdout}{stderr}",
        output.status
    );
    stdout.into_owned()
}

#[test]
fn sqlalchemy() {
    let directory = tempfile::tempdir().unwrap();
    let expected = "\
savepoint: UNIQUE constraint failed: customer.name
names: ['ann', 'bob']
orders: [(5, {'a': [1, 2]}, True), (7, None, True)]
cascade: 0
foreign key: FOREIGN KEY constraint failed
pragmas: wal 1
returning: [3, 4]
reflected: ['customer', 'orders'] customer ['name']
SERIALIZABLE: 3
READ UNCOMMITTED: 3
AUTOCOMMIT: 3
busy: database is locked
migrated: [(2, 'bob', 'Wien'), (3, 'x', 'Wien'), (4, 'y', 'Wien'), (5, 'a', 'Wien'), (6, 'b', 'Wien')] ok
branches: 0 5
";

    assert_eq!(run(directory.path(), "alchemy.py", &[]), expected);
}

#[test]
fn django() {
    let directory = tempfile::tempdir().unwrap();

    // The first run creates the tables, and uses transactions and constraints.
    let expected = "\
savepoint: UNIQUE constraint failed: shop_customer.name
undone
check: CHECK constraint failed: positive
foreign key: FOREIGN KEY constraint failed
[('ann', [1]), ('bob', None)] 400
[('wal',)] [(1,)]
";
    assert_eq!(
        run(directory.path(), "django_shop.py", &["first"]),
        expected
    );

    // The second run migrates them, uses a branch, and migrates back.
    let expected = "\
Wien 1.50 ann 400
branches: 0 400
[('ok',)] []
[(400, 600.0)]
";
    assert_eq!(
        run(directory.path(), "django_shop.py", &["second"]),
        expected
    );
}

#[test]
fn django_needs_a_name_except_for_tests() {
    let printed = run(
        tempfile::tempdir().unwrap().path(),
        "django_without_name.py",
        &[],
    );
    assert_eq!(printed, "test_default.maniac own.maniac\nTrue\nTrue\n");
}

#[test]
fn django_migrates_online() {
    run(tempfile::tempdir().unwrap().path(), "online_django.py", &[]);
}

#[test]
fn alembic_migrates_online() {
    run(
        tempfile::tempdir().unwrap().path(),
        "online_alembic.py",
        &[],
    );
}

#[test]
#[ignore = "it takes several minutes; `make torture` runs it"]
fn wagtail_migrates_online_beside_a_writer() {
    run(
        tempfile::tempdir().unwrap().path(),
        "online_wagtail.py",
        &[],
    );
}

/// Asserts which migrations of a tool merge, which need `renames`, and which are refused.
/// The script checks the results.
fn merged_migrations(tool: &str, merged: &[&str], declared: &[&str], refused: &[&str]) {
    let lines = |names: &[&str], outcome| {
        names
            .iter()
            .map(|name| format!("{name}: {outcome}\n"))
            .collect::<String>()
    };

    let printed = run(
        tempfile::tempdir().unwrap().path(),
        "merged_migrations.py",
        &[tool],
    );

    assert_eq!(
        printed,
        lines(merged, "merged")
            + &lines(declared, "merged with renames")
            + &lines(refused, "refused")
    );
}

#[test]
fn merged_migrations_of_django() {
    let declared = ["rename and retype", "rename and reuse the name", "swap"];
    let refused = [
        "retype",
        "drop and add",
        "add NOT NULL",
        "backfill",
        "add UNIQUE",
    ];
    merged_migrations(
        "django",
        &["rename", "rename the table"],
        &declared,
        &refused,
    );
}

#[test]
fn merged_migrations_of_alembic() {
    merged_migrations(
        "alembic",
        &[],
        &["rename"],
        &["rename and retype", "drop and add"],
    );
}

#[test]
fn merged_migrations_of_rails() {
    let merged = ["rename the table", "add with a default", "change a default"];
    merged_migrations("rails", &merged, &["rename"], &["retype", "drop and add"]);
}

#[test]
fn merged_migrations_of_sqlite_utils() {
    merged_migrations(
        "sqlite_utils",
        &[],
        &["rename", "rename and reorder"],
        &["rename beside a drop"],
    );
}

#[test]
fn sqlite_vec_is_merged_exactly_and_left_out_of_mirrors() {
    let directory = tempfile::tempdir().unwrap();
    assert_eq!(
        run(directory.path(), "vectors.py", &[]),
        "[(20, '20')]\n[('virtual table',)]\n"
    );

    let mut duckdb = Session::new(Kind::Duckdb, &Tools::find(), directory.path());
    duckdb.text("CALL maniac_attach('shop.maniac')");
    assert_eq!(
        duckdb.text("SELECT table_name FROM duckdb_tables() WHERE table_name LIKE 'v%'"),
        "v_own"
    );
}

#[test]
fn tables_of_an_unknown_module_are_merged_exactly() {
    let expected = "[(1, 'initial'), (7, 'a')]\n[(1, 'initial'), (7, 'a'), (20, 'b')]\n[('t',)]\n";
    assert_eq!(
        run_in(
            workspace_root().join(".venv/bin/python"),
            tempfile::tempdir().unwrap().path(),
            "own_module.py",
            &[]
        ),
        expected
    );
}

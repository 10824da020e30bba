//! Transactions of every kind, above all changes of the schema, run beside many tables.
//!
//! `maniac_diff` reads the difference of one transaction from the log. For several transactions, on
//! one branch or on two, it compares the tables that the log names. Either way it must return the
//! same rows, in the same order, as a comparison of all tables. `maniac_log` of a range of versions
//! must equal that part of the whole log.

use maniac_sql_tests::dice::Dice;
use maniac_sql_tests::{Kind, Session, Tools, number};

const TABLES: u64 = 120;

/// Runs `sql`, and returns a line for each row.
fn text(session: &mut Session, sql: &str) -> String {
    let rows = session
        .run(sql)
        .unwrap_or_else(|error| panic!("{sql}: {error}"));
    rows.iter()
        .map(|row| {
            row.iter()
                .map(|value| format!("{value} "))
                .collect::<String>()
        })
        .collect::<Vec<_>>()
        .join("\n")
}

/// Returns SQL that creates table number `n` with two rows. The number decides its kind of key.
fn create(n: u64) -> String {
    let columns = match n % 4 {
        0 => "(id INTEGER PRIMARY KEY, a TEXT, b)",
        1 => "(id INTEGER PRIMARY KEY AUTOINCREMENT, a TEXT, b)",
        2 => "(id TEXT PRIMARY KEY, a TEXT, b) WITHOUT ROWID",
        _ => "(id, a TEXT, b)",
    };
    format!(
        "CREATE TABLE T_{n}{columns}; INSERT INTO t_{n} VALUES ({n}, 'first', 1), ({n} + 1, 'second', 2);"
    )
}

/// Returns the SQL of step `n`. Any step may follow it, because it renames or drops only the tables
/// and columns that it has created itself.
fn change(dice: &mut Dice, n: u64) -> String {
    let table = dice.below(TABLES);
    let own = TABLES + n;
    let rows = format!(
        "UPDATE t_{table} SET b = {n}; INSERT OR REPLACE INTO t_{table}(id, a) VALUES ({n} + 1000, 'new');"
    );
    let made = create(own);
    match n % 15 {
        0 => made,
        1 => format!("ALTER TABLE t_{table} ADD COLUMN more{n} INTEGER DEFAULT {n};"),
        2 => format!("ALTER TABLE t_{table} ADD COLUMN more{n} TEXT; {rows}"),
        3 => {
            format!(
                "{made} COMMIT; BEGIN; ALTER TABLE t_{own} RENAME COLUMN a TO \"A {n}\"; UPDATE t_{own} SET b = 5;"
            )
        }
        4 => format!(
            "{made} COMMIT; BEGIN; ALTER TABLE t_{own} RENAME TO renamed_{n}; DELETE FROM renamed_{n} WHERE b = 1;"
        ),
        5 => format!(
            "{made} COMMIT; BEGIN; ALTER TABLE t_{own} DROP COLUMN a; INSERT INTO t_{own} VALUES (77, 7);"
        ),
        6 => format!("{made} COMMIT; BEGIN; DROP TABLE t_{own}; {rows}"),
        7 => format!(
            "{made} COMMIT; BEGIN; DROP TABLE t_{own}; CREATE TABLE t_{own}(id INTEGER PRIMARY KEY, z); INSERT INTO t_{own} VALUES (9, 9);"
        ),
        8 => format!("CREATE INDEX index_{n} ON t_{table}(a); {rows}"),
        9 => format!(
            "CREATE VIEW view_{n} AS SELECT * FROM t_{table}; CREATE TRIGGER trigger_{n} AFTER INSERT ON t_{table} BEGIN SELECT 1; END; {rows}"
        ),
        10 => format!(
            "CREATE VIRTUAL TABLE words_{n} USING fts5(body); INSERT INTO words_{n} VALUES ('some words of {n}');"
        ),
        11 => format!(
            "INSERT INTO words_{} VALUES ('more words'); PRAGMA user_version = {n};",
            n - 1
        ),
        12 => format!("DROP TABLE words_{};", n - 2),
        13 => format!(
            "CREATE TABLE long_{n}({}); INSERT INTO long_{n}(c0) VALUES ({n});",
            columns(n, 400)
        ),
        _ => rows,
    }
}

/// Returns the definitions of `count` columns whose default is `n`.
fn columns(n: u64, count: u64) -> String {
    (0..count)
        .map(|column| format!("c{column} INTEGER DEFAULT {n}"))
        .collect::<Vec<_>>()
        .join(", ")
}

/// A version or a branch, and a twin branch with the same content. The twin's log has so many
/// changes that a diff with it compares all tables.
struct Point {
    name: String,
    twin: String,
}

impl Point {
    fn new(session: &mut Session, branch: &str, name: String) -> Point {
        let twin = format!("twin of {}", name.trim_matches('\''));
        session
            .run(&format!(
                "SELECT maniac_branch_create('{twin}', '{branch}'); \
                 ATTACH 'file:shop.maniac?vfs=maniac&branch={}' AS twin; \
                 INSERT INTO twin.noise VALUES (randomblob(2000000)); DELETE FROM twin.noise; DETACH twin",
                twin.replace(' ', "%20")
            ))
            .unwrap();
        Point { name, twin }
    }

    /// Checks that this point and its twin have the same difference to `other`, in both directions.
    /// Returns the difference from here to `other`.
    fn check(&self, session: &mut Session, other: &str, only: &str, context: &str) -> String {
        let mut difference = String::new();
        for back in [true, false] {
            let mut read = |point: &str| {
                let (from, to) = if back { (other, point) } else { (point, other) };
                text(
                    session,
                    &format!("SELECT * FROM maniac_diff({from}, {to}{only})"),
                )
            };
            difference = read(&self.name);
            assert_eq!(
                difference,
                read(&format!("'{}'", self.twin)),
                "{} {other}{only} {back} {context}",
                self.name
            );
        }
        difference
    }
}

/// Runs `change` in a transaction.
fn run(session: &mut Session, change: &str) {
    session
        .run(&format!("BEGIN; {change} COMMIT"))
        .unwrap_or_else(|error| panic!("{change}: {error}"));
}

#[test]
fn logged_changes_match_a_full_comparison() {
    let tools = Tools::find();
    let directory = tempfile::tempdir().unwrap();
    let mut dice = Dice::new("schema_steps", 12);
    let mut session = Session::new(Kind::Sqlite, &tools, directory.path());
    session.open("file:shop.maniac?vfs=maniac").unwrap();
    run(
        &mut session,
        &format!(
            "CREATE TABLE noise(x); {}",
            (0..TABLES).map(create).collect::<String>()
        ),
    );

    let mut points = Vec::new();
    for n in 0..number("MANIAC_STEPS", 30) {
        let change = change(&mut dice, n);
        let (setup, change) = change.split_once("COMMIT; BEGIN;").unwrap_or(("", &change));
        run(&mut session, setup);
        let before = text(&mut session, "SELECT maniac_head()").trim().to_owned();
        points.push(Point::new(&mut session, "main", before));
        run(&mut session, change);
        let after = text(&mut session, "SELECT maniac_head()").trim().to_owned();

        // Compare the new version with the previous one, and with a random earlier point.
        for only in ["", ", 'sqlite_schema'", ", 'sqlite_sequence'", ", 'T_7'"] {
            let difference = points[points.len() - 1].check(&mut session, &after, only, change);
            assert!(!only.is_empty() || !difference.is_empty(), "{change}");
        }
        let earlier = dice.below(points.len() as u64) as usize;
        points[earlier].check(&mut session, &after, "", change);

        // Sometimes add a branch that has a step of each kind.
        if n % 20 == 10 {
            let side = format!("side {n}");
            text(
                &mut session,
                &format!("SELECT maniac_branch_create('{side}')"),
            );
            let mut other = Session::new(Kind::Sqlite, &tools, directory.path());
            other
                .open(&format!("file:shop.maniac?vfs=maniac&branch=side%20{n}"))
                .unwrap();
            for kind in 0..15 {
                run(&mut other, &self::change(&mut dice, 15 * (n + 100) + kind));
            }
            other.exit().unwrap();
            points.push(Point::new(&mut session, &side, format!("'{side}'")));
        }
    }

    // Compare each branch with a sample of the points.
    for side in points.iter().filter(|point| point.name.starts_with('\'')) {
        for point in points.iter().step_by(7) {
            _ = side.check(&mut session, &point.name, "", "");
        }
    }

    // LIMIT and OFFSET keep SQLite from passing the range to `maniac_log`, which then reads it all.
    let head = text(&mut session, "SELECT maniac_head()")
        .trim()
        .parse::<u64>()
        .unwrap();
    let whole = "SELECT * FROM (SELECT * FROM maniac_log() LIMIT -1 OFFSET 0)";
    for _ in 0..40 {
        let low = dice.below(head + 2);
        let high = dice.below(head + 2);
        for range in [
            format!("version = {low}"),
            format!("version >= {low} AND version < {high}"),
            format!("version > {low} AND version <= {high}"),
            format!("version > {low} - 0.5"),
            format!("version > -{low}"),
        ] {
            let part = text(
                &mut session,
                &format!("SELECT * FROM maniac_log() WHERE {range}"),
            );
            assert_eq!(
                part,
                text(&mut session, &format!("{whole} WHERE {range}")),
                "{range}"
            );
        }
    }
    session.exit().unwrap();
}

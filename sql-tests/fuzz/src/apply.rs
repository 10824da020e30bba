//! Changesets for `maniac_apply`, through the SQL function on a real store.
//!
//! An input picks a policy and edits a valid changeset. What is then applied succeeds, or fails
//! with an error and changes nothing; the database stays whole, and the connection's settings as
//! they were.

use std::path::Path;
use std::sync::{LazyLock, Mutex, PoisonError};

use maniac_base::Value;
use maniac_changeset::{Item, Reader, Record, push_value};
use maniac_sql_tests::{Expect, Failure, Kind, Session, Tools};

use crate::edit::Input;

const TABLES: &[&str] = &["items", "words", "pairs", "lines", "loose", "typed"];

const SCHEMA: &str = "
    CREATE TABLE items(id INTEGER PRIMARY KEY, name TEXT UNIQUE, price REAL CHECK (price >= 0), note DEFAULT 'none');
    CREATE TABLE words(word TEXT PRIMARY KEY, n INTEGER NOT NULL, twice AS (n * 2), thrice AS (n * 3) STORED);
    CREATE TABLE pairs(a, b, c BLOB, PRIMARY KEY (b, a)) WITHOUT ROWID;
    CREATE TABLE lines(id INTEGER PRIMARY KEY, item INTEGER REFERENCES items(id) ON DELETE CASCADE, text);
    CREATE TABLE loose(x, y);
    CREATE TABLE typed(id INTEGER PRIMARY KEY, i INTEGER, t TEXT, b ANY) STRICT;
    CREATE INDEX by_price ON items(price, name);
    CREATE TRIGGER counted AFTER INSERT ON items BEGIN UPDATE words SET n = n + 1; END;
    INSERT INTO items VALUES (1, 'anvil', 10.5, NULL), (2, 'bolt', 0.25, x'00ff'), (3, 'chain', 7, 'x'), (4, NULL, NULL, 4);
    INSERT INTO words VALUES ('one', 1), ('two', 2), (NULL, 3), (NULL, 4);
    INSERT INTO pairs VALUES (1, 'x', zeroblob(700)), (2, 'x', NULL), (1, 'y', 3.5);
    INSERT INTO lines VALUES (1, 1, 'first'), (2, 1, 'second'), (3, 2, hex(zeroblob(3000)));
    INSERT INTO loose VALUES (1, 'a'), (1, 'a'), (NULL, 2.5);
    INSERT INTO typed VALUES (1, 1, 'one', 1), (2, NULL, NULL, x'01');
";

/// After these, the valid changeset leads back and forth.
const CHANGES: &str = "
    UPDATE items SET name = 'nut', price = price + 1 WHERE id = 2; DELETE FROM items WHERE id = 3;
    INSERT INTO items VALUES (9, 'wire', 3, 'new');
    UPDATE words SET n = -5 WHERE word = 'one' OR n = 4; DELETE FROM words WHERE word = 'two';
    INSERT INTO words VALUES ('three', 3), (NULL, 9);
    UPDATE pairs SET c = 'changed' WHERE a = 1; INSERT INTO pairs VALUES (x'05', -1, zeroblob(900));
    UPDATE lines SET item = 9 WHERE id = 3; INSERT INTO lines VALUES (10, 9, 'tenth'); DELETE FROM lines WHERE id = 2;
    INSERT INTO loose VALUES (7, 7); DELETE FROM loose WHERE x IS NULL; UPDATE loose SET y = 'b' WHERE rowid = 2;
    UPDATE typed SET b = 2.5, t = 'neu' WHERE id = 2; INSERT INTO typed VALUES (3, 3, 'three', NULL);
";

/// A store with the tables above, open in the `sqlite3` command line.
struct Fixture {
    session: Session,
    directory: tempfile::TempDir,
    /// A hash of the tables on `main`.
    content: String,
    /// The inverse of the changeset of `CHANGES`, and that changeset itself.
    valid: [Vec<u8>; 2],
}

static FIXTURE: LazyLock<Mutex<Fixture>> = LazyLock::new(|| Mutex::new(Fixture::new()));

fn open(directory: &Path, branch: &str) -> Session {
    let mut session = Session::new(Kind::Sqlite, &Tools::find(), directory);
    session
        .open(&format!("file:shop.maniac?vfs=maniac&branch={branch}"))
        .expect("a store");
    session.text("PRAGMA foreign_keys = ON; PRAGMA synchronous = OFF");
    session
}

/// Hashes the types and values of all rows.
fn content(session: &mut Session) -> String {
    let queries: String = TABLES
        .iter()
        .map(|table| format!("SELECT * FROM {table};"))
        .collect();
    session.text(&format!("SELECT hex(sha3_query('{queries}'))"))
}

impl Fixture {
    fn new() -> Fixture {
        let directory = tempfile::tempdir().expect("a directory");
        open(directory.path(), "main").text(&format!(
            "PRAGMA foreign_keys = OFF; BEGIN; {SCHEMA} COMMIT; BEGIN; {CHANGES} COMMIT;"
        ));

        let mut session = open(directory.path(), "main");
        let rows = session
            .run("SELECT maniac_changeset(1, 2)")
            .expect("a changeset");
        let maniac_sql_tests::Value::Blob(forth) = rows[0][0].clone() else {
            panic!("a changeset is a blob")
        };
        let back = maniac_changeset::invert(&forth).expect("a valid changeset");
        Fixture {
            content: content(&mut session),
            directory,
            session,
            valid: [back, forth],
        }
    }

    /// Applies a changeset in a transaction that is rolled back, or on a branch that is
    /// dropped.
    fn try_one(&mut self, changeset: &[u8], policy: &str, on_branch: bool) {
        if !on_branch {
            self.session.text("BEGIN IMMEDIATE");
            run(&mut self.session, &self.content, changeset, policy);
            self.session.text("ROLLBACK");
            assert!(
                content(&mut self.session) == self.content,
                "a rollback takes all of it back"
            );
            return;
        }

        // As a transaction of its own, on a branch of its own.
        self.session.text("SELECT maniac_branch_create('tried')");
        let mut tried = open(self.directory.path(), "tried");
        run(&mut tried, &self.content, changeset, policy);
        tried.refuses("ROLLBACK", "no transaction is active");
        tried.exit().expect("a clean exit");
        self.session.text("SELECT maniac_branch_drop('tried')");
    }
}

/// Calls `maniac_apply`, and asserts that the database is sound afterwards, and that a
/// refusal has changed nothing.
fn run(session: &mut Session, before: &str, changeset: &[u8], policy: &str) {
    let head = session.text("SELECT maniac_head()");
    let literal = maniac_sql_tests::Value::Blob(changeset.to_vec());
    match session.run(&format!("SELECT maniac_apply({literal}, '{policy}') >= 0")) {
        Ok(rows) => assert_eq!(rows[0][0].to_string(), "1"),
        Err(Failure::Refused(error)) => {
            assert!(
                ["panic", "bug", "Parse error"]
                    .iter()
                    .all(|word| !error.contains(word)),
                "{error}"
            );
            assert!(
                content(session) == before,
                "changed in spite of an error: {error}"
            );
            assert_eq!(session.text("SELECT maniac_head()"), head, "{error}");
        }
        Err(failure) => panic!("{failure}"),
    }

    assert_eq!(session.text("PRAGMA integrity_check"), "ok");
    assert_eq!(session.text("PRAGMA foreign_keys"), "1");
    assert_eq!(
        session.text("SELECT count(*) FROM pragma_foreign_key_check"),
        "0",
        "foreign keys were enforced"
    );
}

/// A well-formed changeset of the same tables: changes left out, there twice, or with other values.
fn scramble(changeset: &[u8], input: &mut Input<'_>) -> Vec<u8> {
    let mut out = Vec::new();
    let mut reader = Reader::new(changeset);
    let mut start = 0;
    while let Some(item) = reader.next() {
        let bytes = &changeset[start..reader.offset()];
        start = reader.offset();
        let Item::Change(change) = item.expect("a valid changeset") else {
            out.extend_from_slice(bytes);
            continue;
        };

        match input.byte() % 8 {
            0 => (),
            1 => {
                out.extend_from_slice(bytes);
                out.extend_from_slice(bytes);
            }
            2..=4 => {
                // The operation and its flag, then the records.
                out.extend_from_slice(&bytes[..2]);
                for record in [change.old, change.new].into_iter().flatten() {
                    push_edited(&mut out, record, input);
                }
            }
            _ => out.extend_from_slice(bytes),
        }
    }
    out
}

/// Copies a record, and replaces about one in four of its defined fields by another value.
fn push_edited(out: &mut Vec<u8>, record: Record<'_>, input: &mut Input<'_>) {
    for field in record.fields() {
        let which = input.byte();
        if !field.is_defined() || !which.is_multiple_of(4) {
            out.extend_from_slice(field.bytes());
            continue;
        }
        let value = match which / 4 % 10 {
            0 => Value::Null,
            1 => Value::Integer(i64::MIN),
            2 => Value::Real(-0.0),
            3 => Value::text("two"),
            4 => Value::text("nut"),
            5 => Value::Blob((&[0, 255][..]).into()),
            n => Value::Integer(i64::from(n) - 5),
        };
        push_value(out, &value);
    }
}

/// A changeset for `maniac_apply`: an edited one, or rarely any bytes.
pub fn apply(data: &[u8]) {
    let mut input = Input(data);
    let how = input.byte();
    let policy = ["abort", "replace", "omit"][usize::from(how) % 3];
    let mut fixture = FIXTURE.lock().unwrap_or_else(PoisonError::into_inner);
    let changeset = if how >= 240 {
        input.0.to_vec()
    } else {
        let mut changeset = fixture.valid[usize::from(how / 3) % 2].clone();
        if input.byte() % 2 == 0 {
            changeset = scramble(&changeset, &mut input);
        } else {
            input.apply(&mut changeset);
        }
        changeset
    };

    fixture.try_one(&changeset, policy, how / 6 % 8 == 0);
}

//! Tests the decisions that need no store. `sqlite-ext/src/tests.rs` has whole merges and pulls.

use maniac_base::Value;
use maniac_changeset::push_value;
use maniac_sqlite_host::Connection;
use maniac_system_sqlite::{database, rows};

use crate::Policy::{Abort, Ours, Theirs};
use crate::apply::engine::Engine;
use crate::apply::foreign_keys::Violations;
use crate::options::Renumbers::{All, Declared};
use crate::spool::Spool;
use crate::{Applied, Conflict, Kind, Merged, Options};

#[test]
fn options_are_a_list_of_words() {
    for (words, expected) in [
        (None, Some((Abort, Declared, false))),
        (Some(" Theirs , DRY RUN"), Some((Theirs, Declared, true))),
        (Some("ours,renumber"), Some((Ours, All, false))),
        (Some("ours, theirs"), None),
        (Some("replace"), None),
        (Some(""), None),
    ] {
        let options = Options::parse(words).ok();
        assert_eq!(
            options.map(|options| (options.policy, options.renumbers, options.is_dry_run)),
            expected,
            "{words:?}"
        );
    }
}

#[test]
fn advice_names_only_policies_that_work() {
    for (kind, reason, viable_policies, expected) in [
        (
            Kind::Both,
            None,
            vec!["ours", "theirs"],
            "on_conflict 'ours' or 'theirs' resolves it",
        ),
        (
            Kind::Schema,
            Some("why"),
            vec!["ours"],
            "why; on_conflict 'ours' resolves it, or change the schema",
        ),
        (
            Kind::Broken,
            Some("why"),
            vec![],
            "why; change the schema of one branch first",
        ),
        (Kind::ForeignKey, None, vec![], "first fix, on one branch"),
        (Kind::VirtualTable, Some("why"), vec![], "why"),
    ] {
        let conflicts = vec![Conflict::new(
            kind,
            "t",
            "{}".into(),
            reason.map(str::to_owned),
        )];
        let applied = Applied {
            conflicts,
            rolled_back: true,
            ..Applied::default()
        };
        let merged = Merged {
            applied,
            viable_policies: Some(viable_policies),
            ..Merged::default()
        };

        let message = merged.outcome().unwrap_err().to_string();

        assert!(
            message.contains(&format!("shows it, {expected}")),
            "{message}"
        );
    }
}

/// Encodes changes of `t(id PRIMARY KEY, a)`, each as the id, the old value and the new one.
fn changeset(changes: &[(i64, Option<i64>, Option<i64>)]) -> Vec<u8> {
    use rusqlite::ffi::{SQLITE_DELETE, SQLITE_INSERT, SQLITE_UPDATE};
    let mut bytes = b"T\x02\x01\x00t\x00".to_vec();
    for &(id, old, new) in changes {
        let (op, fields) = match (old, new) {
            (None, _) => (SQLITE_INSERT, vec![Some(id), new]),
            (_, None) => (SQLITE_DELETE, vec![Some(id), old]),
            _ => (SQLITE_UPDATE, vec![Some(id), old, None, new]),
        };
        bytes.extend([op as u8, 0]);
        for field in fields {
            match field {
                Some(number) => push_value(&mut bytes, &Value::Integer(number)),
                None => bytes.push(0),
            }
        }
    }
    bytes
}

#[test]
fn a_policy_decides_each_change_on_a_plain_database() {
    for (changes, policy, expected, conflicts) in [
        (
            &[(3, None, Some(30)), (1, Some(10), None)][..],
            Abort,
            "2,20 3,30",
            "",
        ),
        (
            &[(1, Some(10), Some(20)), (2, Some(20), Some(10))],
            Abort,
            "1,20 2,10",
            "",
        ),
        (
            &[(3, None, Some(10)), (1, Some(10), None)],
            Abort,
            "2,20 3,10",
            "",
        ),
        (
            &[(1, Some(9), Some(11))],
            Abort,
            "1,10 2,20",
            "data aborted",
        ),
        (&[(1, Some(9), Some(11))], Ours, "1,10 2,20", "data omitted"),
        (
            &[(1, Some(9), Some(11))],
            Theirs,
            "1,11 2,20",
            "data replaced",
        ),
        (
            &[(3, Some(30), Some(31))],
            Theirs,
            "1,10 2,20",
            "not found omitted",
        ),
        (
            &[(1, None, Some(11))],
            Theirs,
            "1,11 2,20",
            "exists replaced",
        ),
        (
            &[(3, None, Some(10))],
            Ours,
            "1,10 2,20",
            "constraint omitted",
        ),
        (
            &[(3, None, Some(10))],
            Theirs,
            "2,20 3,10",
            "constraint replaced",
        ),
        (
            &[(1, None, Some(-1))],
            Theirs,
            "1,10 2,20",
            "exists omitted, constraint omitted",
        ),
    ] {
        let db = Connection::from(database(
            "CREATE TABLE t(id INTEGER PRIMARY KEY, a UNIQUE CHECK (a > 0)); INSERT INTO t VALUES (1, 10), (2, 20)",
        ));
        let changeset = Spool::in_memory(&changeset(changes)).unwrap();
        let mut engine = Engine::new(&db, "main", policy);

        engine.run(&changeset).unwrap();

        let reported: Vec<String> = engine
            .conflicts
            .iter()
            .map(|conflict| format!("{} {}", conflict.kind.name(), conflict.resolution.name()))
            .collect();
        assert_eq!(reported.join(", "), conflicts, "{changes:?}");
        assert_eq!(
            rows(&db, "SELECT * FROM t ORDER BY id"),
            expected,
            "{changes:?}"
        );
    }
}

/// SQLite's own check of the table without the invalid key is the oracle.
#[test]
fn an_invalid_foreign_key_hides_no_violation_of_another() {
    for (parent, column, key, options) in [
        ("a INTEGER PRIMARY KEY, b", "", "(x) REFERENCES p", ""),
        (
            "a INTEGER PRIMARY KEY, b",
            "TEXT",
            "(x) REFERENCES p",
            "WITHOUT ROWID",
        ),
        ("a TEXT UNIQUE, b", "INTEGER", "(x) REFERENCES p(a)", ""),
        ("a UNIQUE, b", "TEXT", "(x) REFERENCES p(a)", ""),
        ("a, b UNIQUE COLLATE NOCASE", "", "(x) REFERENCES p(b)", ""),
        ("a, b UNIQUE", "COLLATE NOCASE", "(x) REFERENCES p(b)", ""),
        ("a, b, PRIMARY KEY (b, a)", "", "(x, id) REFERENCES p", ""),
        ("a, b", "", "(x) REFERENCES gone", ""),
    ] {
        let violations = |invalid: &str| {
            let db = Connection::from(database(&format!(
                "CREATE TABLE k(code); CREATE TABLE p({parent}); INSERT INTO p VALUES (1, 'a'), ('02', 'b');
                 CREATE TABLE c(id PRIMARY KEY, x {column}, code {invalid}, FOREIGN KEY {key}) {options};
                 INSERT INTO c(id, x) VALUES (1, 'a'), (2, 'A'), (3, 1), (4, '1'), (5, 2), (6, NULL), (7, 1.0)"
            )));
            let conflicts = Violations::find(&db, "main", &["C".into()])
                .unwrap()
                .since(&Violations::default());
            (Violations::count(&db).unwrap(), format!("{conflicts:?}"))
        };

        let expected = violations("");
        assert!(expected.0 > 0);
        for invalid in [
            "REFERENCES k(code)",
            "REFERENCES k",
            "REFERENCES k(missing)",
        ] {
            assert_eq!(
                violations(invalid),
                expected,
                "{parent}; {column}; {invalid}"
            );
        }
    }
}

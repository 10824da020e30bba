//! Four branches write to their own rows and merge each other at random, beside garbage collection.
//! A merge must give each row its newest value on either branch. `merge_identities.py` has
//! the graphs with renumbered rows.

use std::collections::BTreeMap;

use maniac_sql_tests::dice::{Dice, number};
use maniac_sql_tests::{Kind, Session, Tools};

const BRANCHES: [&str; 4] = ["main", "a", "b", "c"];

/// The step at which each row was last written, and whether it exists. Its value is that step.
type Model = BTreeMap<u64, (u64, bool)>;

#[derive(Default, Debug)]
struct Outcomes {
    merged: u64,
    refused: u64,
}

/// Runs 40 random steps in a new store, and compares the result of each merge with the model.
fn run_case(tools: &Tools, dice: &mut Dice, table: &str, outcomes: &mut Outcomes) {
    let directory = tempfile::tempdir().unwrap();
    let mut session = Session::new(Kind::Sqlite, tools, directory.path());
    session.open("file:s.maniac?vfs=maniac").unwrap();
    session
        .run(&format!("CREATE {table}; SELECT maniac_retain(0)"))
        .unwrap();
    for name in &BRANCHES[1..] {
        session
            .run(&format!("SELECT maniac_branch_create('{name}')"))
            .unwrap();
    }

    let mut models = vec![Model::new(); BRANCHES.len()];
    for step in 1..=40 {
        let here = dice.below(4) as usize;
        session
            .open(&format!(
                "file:s.maniac?vfs=maniac&branch={}",
                BRANCHES[here]
            ))
            .unwrap();

        // Write to one of the three rows that belong to this branch.
        if dice.chance(50) {
            let id = 10 * here as u64 + dice.below(3);
            let (sql, exists) = match models[here].get(&id) {
                Some((_, true)) if dice.chance(50) => {
                    (format!("DELETE FROM t WHERE id = {id}"), false)
                }
                Some((_, true)) => (format!("UPDATE t SET v = {step} WHERE id = {id}"), true),
                _ => (format!("INSERT INTO t VALUES ({id}, {step})"), true),
            };
            session.run(&sql).unwrap();
            models[here].insert(id, (step, exists));
            continue;
        }

        // Otherwise, merge another branch, sometimes after a garbage collection.
        if dice.chance(15) {
            session.run("SELECT maniac_gc()").unwrap();
        }
        let there = (here + 1 + dice.below(3) as usize) % BRANCHES.len();
        if let Err(error) = session.run(&format!("SELECT maniac_merge('{}')", BRANCHES[there])) {
            let error = error.to_string();
            // Rows without a key can also conflict where both branches have renumbered them.
            assert!(
                !table.contains("KEY") && error.contains("conflict"),
                "{error}"
            );
            outcomes.refused += 1;
            continue;
        }
        outcomes.merged += 1;

        // The later write of each row wins.
        for (id, write) in models[there].clone() {
            models[here]
                .entry(id)
                .and_modify(|current| *current = write.max(*current))
                .or_insert(write);
        }

        let rows = session
            .run("SELECT id || '=' || v FROM t ORDER BY id")
            .unwrap();
        let actual: Vec<String> = rows.iter().map(|row| row[0].to_string()).collect();
        let live = models[here].iter().filter(|(_, (_, exists))| *exists);
        let expected: Vec<String> = live.map(|(id, (step, _))| format!("{id}={step}")).collect();
        assert_eq!(
            actual, expected,
            "step {step}: {} merges {}",
            BRANCHES[here], BRANCHES[there]
        );
    }
}

/// Runs the random cases on the table that `CREATE {table}` defines.
fn run(table: &str) {
    let tools = Tools::find();
    let mut dice = Dice::new("merge_graphs", 1);
    let mut outcomes = Outcomes::default();
    for _ in 0..number("MANIAC_CASES", 8) {
        run_case(&tools, &mut dice, table, &mut outcomes);
    }

    println!("{outcomes:?}");
    assert!(
        2 * outcomes.merged > outcomes.refused,
        "too few merges were checked: {outcomes:?}"
    );
}

#[test]
fn rows_with_a_key_get_their_newest_values() {
    run("TABLE t(id INTEGER PRIMARY KEY, v)");
}

#[test]
fn rows_without_a_key_get_their_newest_values() {
    run("TABLE t(id, v)");
}

#[test]
fn documents_get_their_newest_values() {
    run("VIRTUAL TABLE t USING fts5(id, v)");
}

//! A history that is written from a backlog in a few batches equals one that is written commit by
//! commit.
//!
//! `MANIAC_SEED` sets the first case, `MANIAC_CASES` how many there are, `MANIAC_STEPS` how many
//! commits each has.

use maniac_sql_tests::dice::Dice;
use maniac_sql_tests::repairs::allow_repairs;
use maniac_sql_tests::{Expect, Kind, Session, Tools, number};

/// The key of `clashing` has no type, so that 1 and '1' are equal in the mirror.
const DEFINITIONS: &str = "
    CREATE TABLE numbered(k INTEGER PRIMARY KEY, a INTEGER, b TEXT);
    CREATE TABLE named(k TEXT PRIMARY KEY, a INTEGER, b TEXT) WITHOUT ROWID;
    CREATE TABLE clashing(k PRIMARY KEY, a INTEGER, b TEXT)";
const TABLES: [&str; 3] = ["numbered", "named", "clashing"];
const MAPPINGS: [&str; 3] = [
    "",
    ", filter := 'a IS DISTINCT FROM 2'",
    ", computed := {'c': 'b COLLATE NOCASE'}, exclude_columns := ['b'], keep_snapshots := true",
];

/// Returns a random statement. With `mismatches`, it may widen or narrow a column.
fn change(dice: &mut Dice, tables: &[&str], mismatches: bool) -> String {
    let table = *dice.pick(tables);
    let key = if table == "clashing" {
        dice.pick(&["1", "'1'", "2"]).to_string()
    } else {
        dice.below(4).to_string()
    };
    let a = *dice.pick(&["1", "2", "3", "NULL"]);
    let b = *dice.pick(&["'x'", "'X'", "NULL"]);
    let a = if mismatches && table == "numbered" && dice.chance(40) {
        "'text'"
    } else {
        a
    };
    match dice.below(5) {
        0 | 1 => format!("REPLACE INTO {table} VALUES ({key}, {a}, {b});"),
        2 => format!("UPDATE {table} SET a = {a} WHERE k = {key};"),
        3 => format!("UPDATE {table} SET b = {b} WHERE a IS {a};"),
        _ => format!("DELETE FROM {table} WHERE k = {key};"),
    }
}

/// Applies four rounds of commits to one mirror one by one, and to two others as a backlog.
fn run(seed: u64, steps: u64) {
    let tools = Tools::find();
    let directory = tempfile::tempdir().unwrap();
    let mut dice = Dice::seeded(seed);
    let mut writer = Session::new(Kind::Sqlite, &tools, directory.path());
    let mut duckdb = Session::new(Kind::Duckdb, &tools, directory.path());
    writer.open("file:shop.maniac?vfs=maniac").unwrap();
    writer.text(&format!("PRAGMA synchronous = OFF; {DEFINITIONS}"));
    duckdb.text(&format!(
        "LOAD '{}'; ATTACH 'ducklake:lake.ducklake' AS lake (DATA_PATH 'files')",
        tools.ducklake.display()
    ));

    let mirrors = [
        ("single", "single", ""),
        ("batched", "batched", ""),
        ("laked", "lake.laked", ", lake := 'lake'"),
    ];
    let kind = ["history_table", "soft_delete_table"][seed as usize % 2];
    let mappings = [
        *dice.pick(&[MAPPINGS[0], MAPPINGS[2]]),
        *dice.pick(&MAPPINGS),
        "",
    ];
    for (name, _, options) in mirrors {
        duckdb.text(&format!(
            "CALL maniac_attach('shop.maniac', schema := '{name}', on_mismatch := 'widen'{options})"
        ));
        for (table, mapping) in TABLES.iter().zip(mappings) {
            duckdb.text(&format!(
                "CALL maniac_map('{name}', '{table}', {kind} := '{table}_old'{mapping})"
            ));
        }
        duckdb.text(&format!(
            "CALL maniac_view('{name}', 'counts', 'SELECT a, count(*) AS n FROM named_old GROUP BY a')"
        ));
    }

    // The third round has clashing keys, and the fourth has values that do not fit their columns.
    for (round, tables) in [&TABLES[..2], &TABLES[..2], &TABLES[2..], &TABLES[..2]]
        .into_iter()
        .enumerate()
    {
        let batch_count = |duckdb: &mut Session| {
            duckdb.text("SELECT batches FROM maniac_status() WHERE mirror = 'batched'")
        };
        let before: u64 = batch_count(&mut duckdb).parse().unwrap();

        duckdb.text("CALL maniac_pause('batched'); CALL maniac_pause('laked')");
        let commits = if round == 2 { steps / 4 } else { steps };
        for _ in 0..commits {
            let changes: String = (0..=dice.below(3))
                .map(|_| change(&mut dice, tables, round == 3))
                .collect();
            writer.text(&format!("BEGIN; {changes} COMMIT"));
            duckdb.text("CALL maniac_wait('single')");
        }

        for (name, schema, _) in &mirrors[1..] {
            duckdb.text(&format!(
                "CALL maniac_resume('{name}'); CALL maniac_wait('{name}')"
            ));
            for table in ["numbered_old", "named_old", "clashing_old", "counts"] {
                let from_backlog = format!("FROM {schema}.{table}");
                let from_single_commits = format!("FROM single.{table}");
                for difference in [
                    format!("{from_backlog} EXCEPT ALL {from_single_commits}"),
                    format!("{from_single_commits} EXCEPT ALL {from_backlog}"),
                ] {
                    assert_eq!(
                        duckdb.text(&difference),
                        "",
                        "seed {seed}, round {round}: {difference}"
                    );
                }
            }
        }

        let batches = batch_count(&mut duckdb).parse::<u64>().unwrap() - before;
        // Clashing keys and mismatches split a batch, and reload their table.
        assert!(round >= 2 || batches <= 2, "{batches} batches");
        if round == 2 {
            allow_repairs(&[
                "memory.single.clashing",
                "memory.batched.clashing",
                "lake.laked.clashing",
            ]);
        }
        let faults = if round >= 2 {
            "errors"
        } else {
            "errors + repaired_tables"
        };
        assert_eq!(
            duckdb.text(&format!(
                "SELECT sum({faults})::BIGINT FROM maniac_status()"
            )),
            "0"
        );
    }
}

#[test]
fn a_batch_records_the_versions_of_all_its_commits() {
    let first = number("MANIAC_SEED", 1);
    let cases = number("MANIAC_CASES", 1);
    let steps = number("MANIAC_STEPS", 16);
    for seed in first..first + cases {
        println!("history_batches: MANIAC_SEED={seed} MANIAC_CASES=1 MANIAC_STEPS={steps}");
        run(seed, steps);
    }
}

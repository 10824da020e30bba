//! Materialized views: random queries within what is claimed, over tables that change at random.
//! After each batch a view shows what its query does, as DuckDB computes it from the mirror's
//! tables: `EXCEPT ALL` both ways.
//!
//! Some views read others, or histories. Between batches mirrors are paused, detached and killed,
//! and tables altered. Views evolve meanwhile, to the query that they have: so they must show the
//! same at whatever step that is.
//!
//! `MANIAC_SEED` sets the first case, `MANIAC_CASES` how many there are, `MANIAC_STEPS` how many
//! batches each has. Cases with an even seed mix deltas with recomputed steps.

use std::ffi::OsStr;
use std::panic::{AssertUnwindSafe, catch_unwind};

use maniac_sql_tests::dice::Dice;
use maniac_sql_tests::python::{VERSIONS, prints, run_case};
use maniac_sql_tests::view_queries::composed::composed;
use maniac_sql_tests::view_queries::{Fill, Relation, TABLES, changes, tables};
use maniac_sql_tests::{Kind, Session, Tools, Value, number, workspace_root};

const STORE: &str = "file:shop.maniac?vfs=maniac";
/// Forces recomputations, which small tables would never cause.
const RECOMPUTE_EVERY: &str = "MANIAC_RECOMPUTE_EVERY";

/// Returns statements that change many rows, or the columns of a table.
fn upheaval(dice: &mut Dice, large: bool, step: u64) -> String {
    let statements: &[&str] = if large {
        &[
            "WITH n(i) AS (SELECT 100 UNION ALL SELECT i + 1 FROM n WHERE i < 1500) INSERT OR REPLACE INTO orders(id, customer, \
             kind, amount, cost) SELECT i, i % 9, 'a', i % 7, i / 4.0 FROM n;",
            "UPDATE orders SET customer = (customer + 1) % 9 WHERE id >= 100;",
            "DELETE FROM orders WHERE id >= 100;",
        ]
    } else {
        &[
            "DELETE FROM orders; DELETE FROM items;",
            "ALTER TABLE items ADD COLUMN more_STEP INTEGER DEFAULT 3;",
            "ALTER TABLE orders RENAME COLUMN weight TO heft; ALTER TABLE orders RENAME COLUMN heft TO weight;",
            // The same columns with other values.
            "ALTER TABLE customers DROP COLUMN rank; ALTER TABLE customers ADD COLUMN rank INTEGER DEFAULT 3;",
            // A column that becomes one of floating-point numbers.
            "UPDATE OR IGNORE products SET size = 1.5 WHERE id < 3;",
        ]
    };
    dice.pick(statements).replace("STEP", &step.to_string())
}

/// What happens to the mirror while the source commits a batch.
#[derive(Clone, Copy)]
enum Interruption {
    Detach,
    Kill,
    Pause,
}

impl Interruption {
    /// Draws an interruption for one batch in five.
    fn draw(dice: &mut Dice) -> Option<Self> {
        match dice.below(30) {
            0 => Some(Self::Detach),
            1 => Some(Self::Kill),
            2..=5 => Some(Self::Pause),
            _ => None,
        }
    }
}

/// Creates six random views, and compares them with their queries after each of `steps` batches.
fn run(seed: u64, steps: u64) {
    let mut dice = Dice::seeded(seed);
    let tools = Tools::find();
    let lake = dice.chance(20);
    let (schema, attach) = if lake {
        (
            "lake.shop",
            format!(
                "LOAD '{}'; ATTACH IF NOT EXISTS 'ducklake:lake.ducklake' AS lake (DATA_PATH 'files'); \
                 CALL maniac_attach('shop.maniac', mode := 'streaming', lake := 'lake', maintenance_interval := 0);",
                tools.ducklake.display()
            ),
        )
    } else {
        (
            "shop",
            "CALL maniac_attach('shop.maniac', mode := 'streaming');".to_string(),
        )
    };

    // Fill the store, and attach its mirror.
    let directory = tempfile::tempdir().unwrap();
    let mut writer = Session::new(Kind::Sqlite, &tools, directory.path());
    writer.open(STORE).unwrap();
    writer.run("PRAGMA synchronous = OFF").unwrap();
    writer
        .run(&format!(
            "{TABLES} BEGIN; {} COMMIT;",
            changes(&mut dice, 80)
        ))
        .unwrap();
    let mut duckdb = Session::new(Kind::Duckdb, &tools, directory.path());
    if seed.is_multiple_of(2) {
        duckdb.set_variable(RECOMPUTE_EVERY, "3");
    }
    duckdb.open("olap.db").unwrap();
    duckdb.run(&attach).unwrap();

    // Some cases change more rows than are listed in statements, for which joins have to be few.
    let large = dice.chance(15);
    let mut relations = tables();
    let mut checks = Vec::new();
    // Histories only grow, so large cases have none.
    for (table, option) in [
        ("customers", "history_table"),
        ("items", "soft_delete_table"),
    ] {
        if !large && dice.chance(50) {
            duckdb
                .run(&format!(
                    "CALL maniac_map('shop', '{table}', {option} := 'all_{table}')"
                ))
                .unwrap();
            let mut columns = relations
                .iter()
                .find(|relation| relation.name == table)
                .unwrap()
                .columns
                .clone();
            let ended = if option == "history_table" {
                "to_version"
            } else {
                "deleted_version"
            };
            columns.push((ended.to_string(), Fill::Number));
            relations.push(Relation {
                name: format!("all_{table}"),
                columns,
            });
        }
    }

    // Create the views. Each gets a query that counts its missing and its extra rows.
    for view in 0..6 {
        let depth = dice.below(if large { 2 } else { 3 });
        let (query, columns) = composed(&mut dice, &relations, if large { 1 } else { 3 }, depth);
        let quoted = query.replace('\'', "''");
        let created = duckdb
            .run(&format!("CALL maniac_view('shop', 'v{view}', '{quoted}')"))
            .unwrap_or_else(|error| panic!("{query}: {error}"));
        if created[0][3].to_string().parse::<u64>().unwrap() < 60 {
            relations.push(Relation {
                name: format!("v{view}"),
                columns,
            });
        }
        let shown = format!("(SELECT * FROM {schema}.v{view})");
        let computed = format!("({query})");
        checks.push((
            format!(
                "SELECT (SELECT count(*) FROM ({computed} EXCEPT ALL {shown})), \
                 (SELECT count(*) FROM ({shown} EXCEPT ALL {computed}))"
            ),
            query,
        ));
    }
    let counting_queries: Vec<&str> = checks.iter().map(|(check, _)| check.as_str()).collect();
    let check_all = format!(
        "SET search_path = '{schema}'; CALL maniac_wait('shop'); {};",
        counting_queries.join(" UNION ALL ")
    );
    let shows_no_difference = |rows: &[Vec<Value>]| {
        let counts = rows.iter().filter(|row| row.len() == 2);
        counts.clone().count() == checks.len()
            && counts.flatten().all(|count| count.to_string() == "0")
    };

    let mut lost_a_column = false;
    for step in 0..steps {
        let upheaves = dice.chance(if large { 30 } else { 6 });
        let statements = if upheaves {
            upheaval(&mut dice, large, step)
        } else {
            changes(&mut dice, 6)
        };
        lost_a_column |= statements.contains("RENAME COLUMN") || statements.contains("DROP COLUMN");

        // Sometimes a view starts to evolve to the query that it already has.
        let evolving =
            "SELECT state, error FROM maniac_evolve_status('shop') WHERE state <> 'Done'";
        // What is drawn must not depend on how far an evolution has come.
        if dice.chance(25) {
            let view = dice.below(6) as usize;
            if duckdb.run(evolving).unwrap().is_empty() {
                let quoted = checks[view].1.replace('\'', "''");
                let evolve = format!(
                    "CALL maniac_evolve('shop', 'v{view}', query := '{quoted}', rollback_window := '1 second')"
                );
                duckdb.run(&evolve).unwrap();
            }
        }

        // The source commits the batch, sometimes while the mirror is away.
        let interruption = Interruption::draw(&mut dice);
        match interruption {
            Some(Interruption::Detach) => {
                duckdb
                    .run("SET search_path = 'main'; CALL maniac_detach('shop')")
                    .unwrap();
            }
            Some(Interruption::Kill) => duckdb.kill().unwrap(),
            Some(Interruption::Pause) => {
                duckdb.run("CALL maniac_pause('shop')").unwrap();
            }
            None => {}
        }
        let is_one_transaction = dice.chance(70);
        let (begin, commit) = if is_one_transaction {
            ("BEGIN;", "COMMIT;")
        } else {
            ("", "")
        };
        writer
            .run(&format!("{begin} {statements} {commit}"))
            .unwrap();
        match interruption {
            Some(Interruption::Detach | Interruption::Kill) => {
                duckdb.run(&attach).unwrap();
            }
            Some(Interruption::Pause) => {
                duckdb.run("CALL maniac_resume('shop')").unwrap();
            }
            None => {}
        }
        if lake && step % 10 == 5 {
            duckdb.run("CALL maniac_maintain('shop')").unwrap();
        }

        // Each view equals its query.
        let rows = duckdb.run(&check_all);
        if !rows.as_ref().is_ok_and(|rows| shows_no_difference(rows)) {
            for (check, query) in &checks {
                println!("{:?} {query}", duckdb.run(check));
            }
            panic!("in {schema} after step {step}: {rows:?}\n{statements}");
        }
        // A statement that fails has its view recomputed, which hides the failure.
        let repaired = duckdb
            .run("SELECT repaired_tables, last_error FROM maniac_status()")
            .unwrap();
        assert_eq!(
            repaired[0][0].to_string(),
            "0",
            "in {schema} after step {step}: {repaired:?}\n{statements}"
        );
    }

    // In the end, all evolutions finish and all views are available.
    for row in duckdb
        .run("SELECT state, error FROM maniac_evolve_status('shop', wait := true)")
        .unwrap()
    {
        // One fails if a column that it reads was away for a moment.
        let error = row[1].to_string();
        let is_excused = lost_a_column
            && ["weight", "rank", "stopped"]
                .iter()
                .any(|word| error.contains(word));
        assert!(row[0].to_string() == "Done" || is_excused, "{row:?}");
    }
    let stopped = duckdb
        .run("SELECT count(*) FROM maniac_views() WHERE NOT available")
        .unwrap();
    assert_eq!(stopped[0][0].to_string(), "0");

    duckdb.exit().unwrap();
    writer.exit().unwrap();
}

#[test]
fn views_match_their_queries() {
    let first = number("MANIAC_SEED", 1);
    let cases = number("MANIAC_CASES", 2);
    let steps = number("MANIAC_STEPS", 5);
    println!("materialized_views: MANIAC_SEED={first} MANIAC_CASES={cases} MANIAC_STEPS={steps}");
    for seed in first..first + cases {
        if let Err(panic) = catch_unwind(AssertUnwindSafe(|| run(seed, steps))) {
            println!(
                "materialized_views: failed with MANIAC_SEED={seed} MANIAC_CASES=1 MANIAC_STEPS={steps}"
            );
            std::panic::resume_unwind(panic);
        }
    }
}

#[test]
fn random_views_match_in_the_newest_duckdb() {
    let mut dice = Dice::seeded(number("MANIAC_SEED", 1));
    let setup = format!("{TABLES} {}", changes(&mut dice, 80));
    let queries: Vec<String> = (0..12)
        .map(|index| composed(&mut dice, &tables(), 2, index % 3).0)
        .collect();
    let batches: Vec<String> = (0..number("MANIAC_STEPS", 5))
        .map(|_| changes(&mut dice, 8))
        .collect();
    let inputs = format!("{setup:?}, {queries:?}, {batches:?}");

    let venv = workspace_root().join(".venv");
    let python = venv.join("bin/python");
    let duckdb = venv.join("hosts").join(VERSIONS[2]);
    let compare = |environment: &[(&str, &OsStr)]| {
        let output = run_case(&python, "views/random_views.py", "compare", environment);
        prints(&output, "");
    };
    let mut environment = vec![
        ("PYTHONPATH", duckdb.as_os_str()),
        ("VIEW_INPUTS", OsStr::new(&inputs)),
    ];
    compare(&environment);

    environment.push((RECOMPUTE_EVERY, OsStr::new("3")));
    compare(&environment);
}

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

use std::panic::{AssertUnwindSafe, catch_unwind};

use maniac_sql_tests::dice::Dice;
use maniac_sql_tests::python::{Host, VERSIONS, WITH_DUCKLAKE, prints};
use maniac_sql_tests::view_queries::composed::composed;
use maniac_sql_tests::view_queries::{Fill, Relation, TABLES, changes, tables};
use maniac_sql_tests::{Kind, Session, Tools, Value, number, sample};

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

/// Runs `script` after the oracle, with these Python statements before it.
fn compare_in(version: &str, settings: &str, script: &str) {
    let script = format!("{}\n{settings}\n{script}", include_str!("view_oracle.py"));
    prints(&Host::new().python(version, &script), "compared");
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
    let script = "
oracle = Oracle(lambda db: db.execute(SETUP), in_memory=IS_MIXED)
for index, query in enumerate(QUERIES):
    assert (reason := oracle.create(f'v{index}', query)) is None, (query, reason)
for batch in BATCHES:
    oracle.change(batch)
    assert not (differences := oracle.differences()), (batch, differences)
(incremental, recomputed), = oracle.run('SELECT sum(incremental_updates), sum(recomputations) FROM maniac_views()')
assert incremental > 0 and (not IS_MIXED or recomputed * 4 > incremental), (incremental, recomputed)
print('compared')";

    let inputs = format!("SETUP, QUERIES, BATCHES = {setup:?}, {queries:?}, {batches:?}");
    compare_in(VERSIONS[2], &format!("{inputs}\nIS_MIXED = False"), script);
    compare_in(
        VERSIONS[2],
        &with_recomputations(&format!("{inputs}\nIS_MIXED = True")),
        script,
    );
}

/// Adds a statement to `settings` that makes views recompute some of their steps.
fn with_recomputations(settings: &str) -> String {
    format!("{settings}\nos.environ['{RECOMPUTE_EVERY}'] = '3'")
}

#[test]
fn composed_views_match_with_recomputed_steps() {
    compare_in(
        WITH_DUCKLAKE,
        &with_recomputations("LAKE = False"),
        include_str!("composed_views.py"),
    );
}

#[test]
fn work_follows_what_has_changed() {
    compare_in(
        WITH_DUCKLAKE,
        "IN_MEMORY = True",
        include_str!("view_costs.py"),
    );
    compare_in(
        VERSIONS[2],
        "IN_MEMORY = False",
        include_str!("view_costs.py"),
    );
}

#[test]
fn a_database_closes_while_views_are_planned() {
    compare_in(WITH_DUCKLAKE, "", include_str!("view_closing.py"));
}

/// Checks that the state of `views` in `target` stays bounded over `commits` commits.
fn compare_state(version: &str, target: &str, commits: u64, views: &[&str]) {
    let settings = format!("TARGET, COMMITS, NAMES = '{target}', {commits}, {views:?}");
    compare_in(version, &settings, include_str!("view_state.py"));
}

#[test]
fn state_in_memory_is_bounded() {
    for view in sample(
        3,
        [
            "joined", "totals", "balances", "extremes", "medians", "latest", "newest", "ranks",
        ],
    ) {
        compare_state(
            WITH_DUCKLAKE,
            "memory",
            number("MANIAC_COMMITS", 45),
            &[view],
        );
    }
}

#[test]
fn state_in_a_file_or_a_lake_is_bounded() {
    compare_state(VERSIONS[2], "file", 15, &["totals", "balances"]);
    compare_state(WITH_DUCKLAKE, "lake", 8, &["totals", "balances"]);
}

#[test]
#[ignore = "the random views cover this version too; `make torture` runs it"]
fn composed_views_match_in_the_newest_duckdb() {
    compare_in(
        VERSIONS[2],
        "LAKE = False",
        include_str!("composed_views.py"),
    );
}

#[test]
fn a_lake_waits_while_the_default_order_is_descending() {
    compare_in(WITH_DUCKLAKE, "", include_str!("view_sort_settings.py"));
}

#[test]
#[ignore = "it repeats a test in another configuration; `make torture` runs it"]
fn composed_views_match_natively() {
    compare_in(
        WITH_DUCKLAKE,
        "LAKE = False",
        include_str!("composed_views.py"),
    );
}

#[test]
#[ignore = "it takes a minute; `make torture` runs it"]
fn composed_views_match_in_a_lake() {
    compare_in(
        WITH_DUCKLAKE,
        "LAKE = True",
        include_str!("composed_views.py"),
    );
    compare_in(
        WITH_DUCKLAKE,
        &with_recomputations("LAKE = True"),
        include_str!("composed_views.py"),
    );
    compare_in(
        WITH_DUCKLAKE,
        "LAKE = True",
        include_str!("view_lifecycle.py"),
    );
}

#[test]
fn steps_survive_the_life_of_a_mirror_in_the_newest_duckdb() {
    compare_in(
        VERSIONS[2],
        "LAKE = False",
        include_str!("view_lifecycle.py"),
    );
}

#[test]
fn time_windows_follow_the_clock() {
    for (version, lake) in sample(
        1,
        [
            (WITH_DUCKLAKE, "False"),
            (WITH_DUCKLAKE, "True"),
            (VERSIONS[2], "False"),
        ],
    ) {
        compare_in(
            version,
            &format!("LAKE = {lake}"),
            include_str!("view_clock.py"),
        );
    }
}

#[test]
fn wide_tables_equal_the_pivot_of_sqlite() {
    for settings in sample(1, ["LAKE = False", "LAKE = True"]) {
        compare_in(WITH_DUCKLAKE, settings, include_str!("view_pivot.py"));
    }
}

/// Requires `accepted` views of the benchmark's queries, and compares them after each round.
fn compare_benchmark(
    version: &str,
    (benchmark, scale, accepted): (&str, f64, u32),
    is_lake: bool,
    rounds: u64,
) {
    let lake = if is_lake { "True" } else { "False" };
    let settings = format!(
        "BENCHMARK, SCALE, MIN_ACCEPTED, LAKE, ROUNDS = '{benchmark}', {scale}, {accepted}, {lake}, {rounds}"
    );
    compare_in(
        version,
        &settings,
        concat!(
            include_str!("../../support/tpc.py"),
            include_str!("tpc_views.py")
        ),
    );
}

#[test]
fn tpch_queries_are_views() {
    compare_benchmark(WITH_DUCKLAKE, ("tpch", 0.01, 22), false, 1);
}

#[test]
#[ignore = "it takes several minutes; `make torture` runs it"]
fn tpc_queries_are_views_everywhere() {
    for (version, is_lake) in [
        (WITH_DUCKLAKE, false),
        (VERSIONS[2], false),
        (WITH_DUCKLAKE, true),
    ] {
        compare_benchmark(version, ("tpch", 0.01, 22), is_lake, 2);
        compare_benchmark(version, ("tpcds", 0.01, 99), is_lake, 1);
    }
}

//! Tables of a tiered mirror whose keys are not their rowids, under random changes: their rows
//! leave the hot tier and come back by their times, which change too, and by their temperature. The
//! mirror is flushed, maintained, killed, and attached with other rules. After every step its
//! tables are those of SQLite.
//!
//! `MANIAC_SEED` sets the first case, `MANIAC_CASES` how many there are, `MANIAC_STEPS` how long
//! each is.

use maniac_sql_tests::dice::Dice;
use maniac_sql_tests::{Kind, Session, Tools, compare, number};

/// The tables, each with the end of its definition. Both have the same columns.
const TABLES: [(&str, &str); 2] = [
    ("texts", "PRIMARY KEY (a))"),
    ("pairs", "PRIMARY KEY (b, a)) WITHOUT ROWID"),
];
const TIMES: [&str; 2] = ["day", "moment"];

/// Returns NULL or a call of `function`, mostly for a time near one of the limits of `hot_for`.
fn time(dice: &mut Dice, function: &str) -> String {
    let days = dice.pick(&[-400, -11, -10, -9, -2, -1, 0, 3]);
    if dice.chance(10) {
        "NULL".to_string()
    } else {
        format!("{function}('now', '{days} days')")
    }
}

/// Returns a random change of a few rows.
fn change(dice: &mut Dice) -> String {
    let (table, _) = dice.pick(&TABLES);
    let a = dice.below(20);
    let b = dice.below(3);
    let n = dice.below(7);
    let day = time(dice, "date");
    let moment = time(dice, "datetime");
    match dice.below(12) {
        0..=4 => format!(
            "REPLACE INTO {table}(a, b, day, moment, n) VALUES ('k{a}', {b}, {day}, {moment}, {n});"
        ),
        5 | 6 => format!("UPDATE {table} SET n = n + 1 WHERE n % 7 = {n};"),
        7 => format!("UPDATE {table} SET day = {day} WHERE a = 'k{a}';"),
        8 => format!("UPDATE {table} SET moment = {moment} WHERE n % 7 = {n};"),
        9 => format!("UPDATE OR REPLACE {table} SET a = 'k{a}' WHERE n % 7 = {n};"),
        _ => format!("DELETE FROM {table} WHERE a = 'k{a}';"),
    }
}

/// Returns the statements that attach the mirror with random rules for its tiers.
fn attach(dice: &mut Dice, tools: &Tools) -> String {
    let mut age_columns = Vec::new();
    for (table, _) in TABLES {
        let column = dice.pick(&TIMES);
        if dice.chance(80) {
            age_columns.push(format!("{table}: '{column}'"));
        }
    }
    let ages = if age_columns.is_empty() {
        String::new()
    } else {
        format!(", age_column := {{{}}}", age_columns.join(", "))
    };
    let season = if dice.chance(20) {
        ", keep_hot := {texts: 'n = 3'}"
    } else {
        ""
    };
    let temperature = if dice.chance(30) {
        ", temperature_half_life := '2 seconds'"
    } else {
        ""
    };
    format!(
        "LOAD '{}'; SET threads = 1; ATTACH IF NOT EXISTS 'ducklake:lake.ducklake' AS lake (DATA_PATH 'files'); \
         CALL maniac_attach('shop.maniac', lake := 'lake', mode := 'streaming', tiered := true, flush_interval := '1 hour', hot_for := '{} days', flush_rows := {}, \
         maintenance_interval := '{} seconds'{ages}{season}{temperature})",
        tools.ducklake.display(),
        dice.pick(&[0, 0, 1, 10, 10, 1000]),
        dice.pick(&[5, 30, 20_000]),
        dice.below(2),
    )
}

/// Returns how often a table had rows that were not hot.
fn run(seed: u64, steps: u64) -> u64 {
    println!("tier_times: MANIAC_SEED={seed} MANIAC_CASES=1 MANIAC_STEPS={steps}");
    let mut dice = Dice::seeded(seed);
    let tools = Tools::find();
    let directory = tempfile::tempdir().unwrap();
    let mut sqlite = Session::new(Kind::Sqlite, &tools, directory.path());
    let mut duckdb = Session::new(Kind::Duckdb, &tools, directory.path());
    let changes =
        |dice: &mut Dice, count: u64| (0..count).map(|_| change(dice)).collect::<String>();
    sqlite.open("file:shop.maniac?vfs=maniac").unwrap();
    for (table, key) in TABLES {
        sqlite
            .run(&format!(
                "CREATE TABLE {table}(n INT, a TEXT, day DATE, moment DATETIME, b INT, {key}"
            ))
            .unwrap();
    }
    sqlite
        .run(&format!(
            "PRAGMA synchronous = OFF; {}",
            changes(&mut dice, 100)
        ))
        .unwrap();
    duckdb.open("olap.db").unwrap();
    duckdb.run(&attach(&mut dice, &tools)).unwrap();

    let mut cooled = 0;
    for step in 0..steps {
        let mut statements = changes(&mut dice, 6);
        if dice.chance(8) {
            let (table, _) = dice.pick(&TABLES);
            statements +=
                &format!("ALTER TABLE {table} ADD COLUMN more_{step} INT DEFAULT {step};");
        }
        sqlite.run(&statements).unwrap();

        // The mirror is flushed, maintained, attached with other rules, or killed in a flush.
        let call = match dice.below(12) {
            0..=2 => "CALL maniac_flush('shop')".to_string(),
            3 => "CALL maniac_maintain('shop')".to_string(),
            4 => format!("CALL maniac_detach('shop'); {}", attach(&mut dice, &tools)),
            5 => {
                duckdb.send("CALL maniac_flush('shop')").unwrap();
                std::thread::sleep(std::time::Duration::from_millis(dice.below(300)));
                duckdb.kill().unwrap();
                attach(&mut dice, &tools)
            }
            _ => "SELECT 1".to_string(),
        };
        println!("{statements}\n-- {call}");
        // More changes commit during the call.
        sqlite.send(&changes(&mut dice, 3)).unwrap();
        duckdb.run(&call).unwrap();
        sqlite.receive().unwrap();

        duckdb.run("CALL maniac_wait('shop')").unwrap();
        for (table, _) in TABLES {
            let compared =
                compare::table(&mut sqlite, table, &mut duckdb, &format!("shop.{table}"));
            compared.unwrap_or_else(|error| panic!("after step {step}: {error}"));
        }
        let mut value = |sql: &str| duckdb.run(sql).unwrap()[0][0].to_string();
        assert_eq!(
            value("SELECT concat(errors + repaired_tables, last_error) FROM maniac_status()"),
            "0"
        );
        let merged = "SELECT count(*) FROM duckdb_views() WHERE schema_name = 'shop' AND sql LIKE '%ANTI JOIN%'";
        cooled += value(merged).parse::<u64>().unwrap();
    }

    duckdb.exit().unwrap();
    sqlite.exit().unwrap();
    cooled
}

#[test]
fn rows_that_move_by_their_times_are_sqlites() {
    let first = number("MANIAC_SEED", 1);
    let cases = number("MANIAC_CASES", 1);
    let steps = number("MANIAC_STEPS", 12);
    let cooled: u64 = (first..first + cases).map(|seed| run(seed, steps)).sum();
    println!("{cooled} tables compared that were read from several tiers");
    assert!(cooled > 0);
}

//! The mirror of a branch that stands over that of `main`, against one that copies the branch.

use std::time::{Duration, Instant};

use maniac_sql_tests::{Kind, Session, Tools};

use crate::engine::{Engine, scratch};
use crate::figures::{Table, median};
use crate::{Outcome, scale};

const ROWS: u64 = 10_000_000;
/// Rows that the branch has changed, and that `main` changes at once.
const CHANGED: u64 = 1_000;
const ROUNDS: u64 = 9;
const TIMEOUT: Duration = Duration::from_secs(3600);

const MIRRORS: [(&str, &str); 2] = [("copied", ""), ("over", ", base_mirror := 'shop'")];
/// What is asked of `t`.
const QUERIES: [(&str, &str); 3] = [
    ("a sum, ms", "SELECT sum(amount) FROM t"),
    ("a sum by group, ms", "SELECT max(total) FROM (SELECT sum(amount) AS total FROM t GROUP BY customer)"),
    ("a row by its key, ms", "SELECT customer FROM t WHERE id = '4711'"),
];

pub fn run() -> Outcome<String> {
    let (native, lake, texts) = (measure(false, false)?, measure(true, false)?, measure(false, true)?);
    Ok(format!("## Branches over others\n\n{native}{lake}{texts}"))
}

fn measure(in_lake: bool, by_text: bool) -> Outcome<String> {
    let rows = (ROWS / scale()).max(10 * CHANGED);
    let directory = scratch()?;
    let main = Engine::Maniac.open(directory.path(), "shop")?;
    let key = if by_text { "TEXT" } else { "INTEGER" };
    main.execute_batch(&format!(
        "CREATE TABLE orders(id {key} PRIMARY KEY, customer TEXT, amount INTEGER); \
         INSERT INTO orders WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < {rows}) \
         SELECT i, 'customer ' || (i % 1000), i % 97 FROM n"
    ))?;
    main.query_row("SELECT maniac_branch_create('dev')", [], |_| Ok(()))?;
    let dev = Engine::Maniac.open_with(directory.path(), "shop", "&branch=dev")?;
    let step = rows / CHANGED;
    dev.execute_batch(&format!("UPDATE orders SET amount = amount + 1 WHERE id % {step} = 0"))?;

    let mut duckdb = Session::new(Kind::Duckdb, &Tools::find(), directory.path());
    duckdb.open("olap.db")?;
    duckdb.set_timeout(TIMEOUT);
    let (kind, lake) = if in_lake { ("DuckLake", ", lake := 'lake'") } else { ("native", "") };
    if in_lake {
        let extension = Tools::find().ducklake.display().to_string();
        duckdb.run(&format!(
            "LOAD '{extension}'; ATTACH 'ducklake:lake.ducklake' AS lake (DATA_PATH 'files'); USE lake"
        ))?;
    }
    duckdb.run(&format!("CALL maniac_attach('shop.maniac', mode := 'streaming'{lake})"))?;
    let mut columns = vec!["mirror of the branch", "attach, ms"];
    columns.extend(QUERIES.map(|(name, _)| name));
    columns.push("a change of `main`, ms");
    let mut table = Table::new(&columns);
    let mut figures = Vec::new();
    for (name, over) in MIRRORS {
        eprintln!("branches: {name}");
        let attach = format!("CALL maniac_attach('shop.maniac', branch := 'dev', schema := '{name}'{over}{lake})");
        let mut of_mirror = vec![milliseconds(&mut duckdb, &attach)?];
        for (_, query) in QUERIES {
            let sql = query.replace("FROM t", &format!("FROM {name}.orders"));
            let times = (0..ROUNDS).map(|_| milliseconds(&mut duckdb, &sql)).collect::<Outcome<Vec<f64>>>()?;
            of_mirror.push(median(&times));
        }
        figures.push(of_mirror);
    }
    // Last, and without the mirror over that of `main` in the end: each change adds to what
    // differs.
    for (round, ((name, _), of_mirror)) in MIRRORS.iter().zip(&mut figures).enumerate().rev() {
        let mut changes = Vec::new();
        for change in 0..ROUNDS {
            let remainder = 1 + round as u64 * ROUNDS + change;
            main.execute_batch(&format!("UPDATE orders SET amount = 0 WHERE id % {step} = {remainder}"))?;
            changes.push(milliseconds(&mut duckdb, "CALL maniac_wait('shop')")?);
        }
        of_mirror.push(median(&changes));
        duckdb.run(&format!("CALL maniac_detach('{name}'); DROP SCHEMA {name} CASCADE"))?;
    }
    for ((name, _), figures) in MIRRORS.iter().zip(figures) {
        let figures = figures.iter().map(|figure| format!("{figure:.1}"));
        let row: Vec<String> = std::iter::once((*name).to_string()).chain(figures).collect();
        table.row(&row.iter().map(String::as_str).collect::<Vec<_>>());
    }
    duckdb.exit()?;
    Ok(format!(
        "A {kind} table of {rows} rows whose key is {key}, of which a branch has changed {CHANGED}, spread over the table. \
         Attach: `maniac_attach` of the branch while `main` is mirrored. A change of `main`: {CHANGED} more rows, from the commit until \
         `maniac_wait` returns. Medians of {ROUNDS}, but for attaching.\n\n{}\n",
        table.finish()
    ))
}

fn milliseconds(duckdb: &mut Session, sql: &str) -> Outcome<f64> {
    let start = Instant::now();
    duckdb.run(sql)?;
    Ok(start.elapsed().as_secs_f64() * 1000.0)
}

//! The ways to ask for what is being written that are compared.

use maniac_sql_tests::Tools;

use crate::engine::Engine;

pub struct System {
    pub name: &'static str,
    /// Where the writers commit.
    pub store: Engine,
    /// The engine that `analysts.py` queries, and the file that it opens.
    pub engine: (&'static str, &'static str),
    /// Its commands before the first question.
    pub commands: Vec<String>,
    /// The statement that brings the queried tables up to date after the writers have stopped.
    pub settle: String,
}

/// Tables that are copied as a whole.
const TABLES: [&str; 7] = ["dates", "part", "customer", "supplier", "lineorder", "history", "freshness"];
const STREAMING: &str = ", mode := 'streaming'";
const WAIT: &str = "CALL maniac_wait('shop')";

pub fn systems() -> Vec<System> {
    let tools = Tools::find();
    let load = |extension: std::path::PathBuf| format!("run LOAD '{}'", extension.display());
    let live = || {
        vec![load(tools.duckdb_tool("sqlite_scanner")), "run ATTACH 'shop.db' AS live (TYPE sqlite, READ_ONLY)".into()]
    };
    let copy = TABLES.map(|table| format!("CREATE OR REPLACE TABLE {table} AS FROM live.{table};")).concat();
    let copy = format!("BEGIN; {copy} COMMIT");
    let native = |options: &str| {
        let attach = format!("run CALL maniac_attach('shop.maniac'{options})");
        vec![load(tools.duckdb_extension()), attach, "opening USE shop".into()]
    };
    let lake = |options: &str, schema: &str| {
        vec![
            load(tools.duckdb_extension()),
            load(tools.ducklake.clone()),
            "run ATTACH 'ducklake:lake.ducklake' AS lake (DATA_PATH 'files')".into(),
            format!("run CALL maniac_attach('shop.maniac', lake := 'lake'{options})"),
            format!("opening USE {schema}"),
        ]
    };
    let with = |mut commands: Vec<String>, more: &[String]| {
        commands.extend_from_slice(more);
        commands
    };
    let duckdb = ("duckdb", "olap.db");
    let system =
        |name, store, engine, commands, settle: &str| System { name, store, engine, commands, settle: settle.into() };
    let mirror = |name, commands, settle: &str| system(name, Engine::Maniac, duckdb, commands, settle);
    vec![
        system("SQLite for both", Engine::Stock, ("sqlite", "shop.db"), Vec::new(), "SELECT 1"),
        system("sqlite_scanner", Engine::Stock, duckdb, with(live(), &["opening USE live".into()]), "SELECT 1"),
        system(
            "a full copy every 5 s",
            Engine::Stock,
            duckdb,
            with(live(), &[format!("run {copy}"), format!("every 5 {copy}")]),
            &copy,
        ),
        mirror(
            "native mirror, paused",
            native(""),
            &format!("CALL maniac_resume('shop'); {WAIT}; CALL maniac_pause('shop')"),
        ),
        mirror("native mirror, batches of 100 ms", native(", batch_interval := '100 ms'"), WAIT),
        mirror("native mirror", native(""), WAIT),
        mirror("native mirror, streaming", native(STREAMING), WAIT),
        mirror(
            "native mirror, batches of 100 ms and `maniac_wait`",
            with(native(", batch_interval := '100 ms'"), &[format!("before {WAIT}")]),
            WAIT,
        ),
        mirror("DuckLake mirror", lake("", "lake.shop"), WAIT),
        mirror("tiered mirror, all rows hot", lake(", hot_for := '24 hours'", "shop"), WAIT),
        mirror(
            "tiered mirror, streaming, no row hot",
            lake(&format!(", hot_for := '0 seconds'{STREAMING}"), "shop"),
            WAIT,
        ),
    ]
}

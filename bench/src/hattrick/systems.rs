//! The ways to ask for what is being written that are compared.

use maniac_sql_tests::Tools;

use crate::engine::Engine;

pub struct System {
    pub name: &'static str,
    /// Where the writers commit.
    pub store: Engine,
    /// What `analysts.py` asks in, and the file that it opens.
    pub engine: (&'static str, &'static str),
    /// Its commands before the first question.
    pub commands: Vec<String>,
    /// Brings what is asked up to date, once nobody writes.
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
    let tiered = |hot: &str| lake(&format!(", hot := '{hot}'{STREAMING}"), "shop");
    let with = |mut commands: Vec<String>, more: &[String]| {
        commands.extend_from_slice(more);
        commands
    };
    let duckdb = ("duckdb", "olap.db");
    let system =
        |name, store, engine, commands, settle: &str| System { name, store, engine, commands, settle: settle.into() };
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
        system("native mirror", Engine::Maniac, duckdb, native(""), WAIT),
        system("native mirror, streaming", Engine::Maniac, duckdb, native(STREAMING), WAIT),
        system(
            "native mirror, after `maniac_wait`",
            Engine::Maniac,
            duckdb,
            with(native(STREAMING), &[format!("before {WAIT}")]),
            WAIT,
        ),
        system("DuckLake mirror", Engine::Maniac, duckdb, lake("", "lake.shop"), WAIT),
        system("tiered mirror, streaming, all rows hot", Engine::Maniac, duckdb, tiered("24 hours"), WAIT),
        system("tiered mirror, streaming, no row hot", Engine::Maniac, duckdb, tiered("0 seconds"), WAIT),
    ]
}

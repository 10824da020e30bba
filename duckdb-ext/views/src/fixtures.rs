//! Runs the planner in tests without DuckDB, by replaying the results in `fixtures/`.
//!
//! To record them again, run the tests with `RECORD_WITH_DUCKDB` set to a `duckdb` executable.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::path::PathBuf;
use std::process::Command;
use std::{env, fs};

use crate::parse::error::PlanResult;
use crate::parse::from_item::{Relation, Size};
use crate::parse::functions::Functions;
use crate::parse::parser::Parser;
use crate::plan::planner::Planner;
use crate::plan::step_plan::StepPlan;
use crate::view_plan::{Mode, ViewPlan};
use maniac_duckdb_host::{Executor, TextRow};
use maniac_model::error::Result;
use maniac_model::sql::{Name, Sql, ident};
use maniac_sink::Target;

const SCHEMA: &str = "CREATE TABLE orders (id BIGINT, region VARCHAR, weight DOUBLE); \
                      CREATE TABLE items (id BIGINT, amount BIGINT)";
/// The functions that a recording lists.
const FUNCTIONS: [&str; 7] = [
    "count",
    "count_star",
    "max",
    "median",
    "min",
    "random",
    "sum",
];

pub(crate) struct Fixture {
    path: PathBuf,
    duckdb: Option<String>,
    /// Results by the hash of their query, which may contain a whole syntax tree.
    results: RefCell<BTreeMap<String, Vec<TextRow>>>,
}

impl Fixture {
    pub(crate) fn open(name: &str) -> Fixture {
        let path = PathBuf::from(format!(
            "{}/fixtures/{name}.json",
            env!("CARGO_MANIFEST_DIR")
        ));
        let duckdb = env::var("RECORD_WITH_DUCKDB").ok();
        let results = match duckdb {
            Some(_) => RefCell::default(),
            None => serde_json::from_slice(&fs::read(&path).unwrap()).unwrap(),
        };
        Fixture {
            path,
            duckdb,
            results,
        }
    }

    pub(crate) fn try_plan(&self, query: &str, mode: Mode) -> PlanResult<ViewPlan> {
        let relations =
            [("orders", "id region weight"), ("items", "id amount")].map(|(name, columns)| {
                Relation {
                    name: name.into(),
                    columns: columns.split(' ').map(Name::from).collect(),
                    from: Some(ident(name)),
                    size: Size::Table,
                }
            });
        let functions = &Functions::query(self)?;
        let parser = &Parser::new(self)?;
        let target = &target(false);
        let planner = Planner {
            executor: self,
            parser,
            target,
            functions,
            relations: &relations,
            later_views: &[],
            clock_views: &[],
        };
        ViewPlan::new(&planner, query, mode, "step_")
    }

    pub(crate) fn plan(&self, query: &str) -> StepPlan {
        (*self.try_plan(query, Mode::Incremental).unwrap().definition).clone()
    }
}

impl Executor for Fixture {
    fn query(&self, query: &Sql) -> Result<Vec<TextRow>> {
        let fnv = |hash: u64, byte| (hash ^ u64::from(byte)).wrapping_mul(0x100_0000_01b3);
        let key = format!("{:016x}", query.bytes().fold(0xcbf2_9ce4_8422_2325, fnv));
        let mut results = self.results.borrow_mut();
        if let Some(duckdb) = &self.duckdb
            && !results.contains_key(&key)
        {
            let script =
                format!("{SCHEMA}; SELECT to_json(list(list_value(*COLUMNS(*)))) FROM ({query})");
            let output = Command::new(duckdb)
                .args(["-list", "-noheader", "-c", &script])
                .output()
                .unwrap();
            assert!(output.status.success(), "{output:?}");
            let mut rows: Vec<TextRow> = serde_json::from_slice(&output.stdout).unwrap();
            if query.contains("duckdb_functions()") {
                rows.retain(|row| {
                    row[0]
                        .as_deref()
                        .is_some_and(|name| FUNCTIONS.contains(&name))
                });
                rows.sort();
            }
            results.insert(key.clone(), rows);
            let lines: Vec<_> = results
                .iter()
                .map(|(key, rows)| format!("{key:?}: {}", serde_json::json!(rows)))
                .collect();
            fs::write(&self.path, format!("{{\n{}\n}}\n", lines.join(",\n"))).unwrap();
        }
        Ok(results
            .get(&key)
            .unwrap_or_else(|| panic!("no recorded result for {query}"))
            .clone())
    }
}

pub(crate) fn target(lake: bool) -> Target {
    Target::for_reading("db", "shop", if lake { "ducklake" } else { "duckdb" })
}

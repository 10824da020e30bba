//! Tests the planner without DuckDB, by replaying the results in `fixtures/`.
//!
//! To record them again, run the tests with `RECORD_WITH_DUCKDB` set to a `duckdb` executable.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::path::PathBuf;
use std::process::Command;
use std::{env, fs};

use super::delta::{DELTA, TableDelta};
use super::planner::Planner;
use super::statements::Statements;
use super::step_plan::{Class, Shape, StepPlan};
use super::view_plan::{Mode, ViewPlan};
use crate::parse::error::PlanResult;
use crate::parse::executor::Executor;
use crate::parse::functions::Functions;
use crate::parse::parser::Parser;
use crate::parse::source::{Relation, Size};
use maniac_host::TextRow;
use maniac_model::error::Result;
use maniac_model::sql::{Sql, ident};
use maniac_sink::Target;

const SCHEMA: &str = "CREATE TABLE orders (id BIGINT, region VARCHAR, weight DOUBLE); \
                      CREATE TABLE items (id BIGINT, amount BIGINT)";

struct Fixture {
    path: PathBuf,
    duckdb: Option<String>,
    /// Results by the hash of their query, which may contain a whole syntax tree.
    results: RefCell<BTreeMap<String, Vec<TextRow>>>,
}

impl Fixture {
    fn open(name: &str) -> Fixture {
        let path = PathBuf::from(format!("{}/fixtures/{name}.json", env!("CARGO_MANIFEST_DIR")));
        let duckdb = env::var("RECORD_WITH_DUCKDB").ok();
        let results = match duckdb {
            Some(_) => RefCell::default(),
            None => serde_json::from_slice(&fs::read(&path).unwrap()).unwrap(),
        };
        Fixture { path, duckdb, results }
    }

    fn try_plan(&self, query: &str, mode: Mode) -> PlanResult<ViewPlan> {
        let relations = [("orders", "id region weight"), ("items", "id amount")].map(|(name, columns)| Relation {
            name: name.into(),
            columns: columns.split(' ').map(String::from).collect(),
            from: Some(ident(name)),
            size: Size::Table,
        });
        let functions = &Functions::query(self)?;
        let (parser, target) = (&Parser::new(self)?, &target(false));
        let planner = Planner { executor: self, parser, target, functions, relations: &relations, later_views: &[] };
        ViewPlan::new(&planner, query, mode, "step_")
    }

    fn plan(&self, query: &str) -> StepPlan {
        (*self.try_plan(query, Mode::Incremental).unwrap().definition).clone()
    }
}

impl Executor for Fixture {
    fn query(&self, query: &Sql) -> Result<Vec<TextRow>> {
        let fnv = |hash: u64, byte| (hash ^ u64::from(byte)).wrapping_mul(0x100_0000_01b3);
        let key = format!("{:016x}", query.bytes().fold(0xcbf2_9ce4_8422_2325, fnv));
        let mut results = self.results.borrow_mut();
        if let Some(duckdb) = self.duckdb.as_ref().filter(|_| !results.contains_key(&key)) {
            let script = format!("{SCHEMA}; SELECT to_json(list(list_value(*COLUMNS(*)))) FROM ({query})");
            let output = Command::new(duckdb).args(["-list", "-noheader", "-c", &script]).output().unwrap();
            assert!(output.status.success(), "{output:?}");
            let mut rows: Vec<TextRow> = serde_json::from_slice(&output.stdout).unwrap();
            if query.contains("duckdb_functions()") {
                rows.retain(|row| {
                    matches!(row[0].as_deref(), Some("count_star" | "sum" | "max" | "median" | "random"))
                });
                rows.sort();
            }
            results.insert(key.clone(), rows);
            let lines: Vec<_> =
                results.iter().map(|(key, rows)| format!("{key:?}: {}", serde_json::json!(rows))).collect();
            fs::write(&self.path, format!("{{\n{}\n}}\n", lines.join(",\n"))).unwrap();
        }
        Ok(results.get(&key).unwrap_or_else(|| panic!("no recorded result for {query}")).clone())
    }
}

fn target(lake: bool) -> Target {
    Target { catalog: "db".into(), schema: "shop".into(), lake, has_lake: lake, location: None }
}

#[test]
fn exact_sums_are_additive() {
    let plan = Fixture::open("exact_sums").plan("SELECT id, sum(amount) AS total FROM items GROUP BY 1");
    let Shape::Aggregation(aggregation) = &plan.shape else { panic!("{plan:?}") };
    assert_eq!(plan.class, Class::Additive);
    assert_eq!(plan.joined[0].row, ["items.id", "items.amount"]);
    assert_eq!(
        aggregation.definition(&target(false)),
        "k0 BIGINT, n BIGINT, c0 BIGINT, s0 HUGEINT USING COMPRESSION uncompressed"
    );
    assert_eq!(aggregation.accumulators(&target(true))[2].data_type, "DECIMAL(38,0)");
    assert_eq!(plan.backing_table("v", &target(false)), "_maniac_view_v");
}

#[test]
fn other_aggregates_recompute_their_groups() {
    let fixture = Fixture::open("groups");
    let plan = fixture.plan("SELECT median(weight) AS middle, region FROM orders GROUP BY ALL");
    assert_eq!((plan.class, plan.keys()), (Class::Groups, vec![1]));
    let update = Statements { target: &target(false), name: "v", plan: &plan }.explain_update(&Sql::new("changes"));
    assert_eq!(
        update[0],
        "DELETE FROM \"db\".\"shop\".\"v\" AS v WHERE EXISTS (SELECT 1 FROM (SELECT 1 AS _maniac_one, \
         r0 AS _maniac_r0 FROM changes) WHERE _maniac_r0 IS NOT DISTINCT FROM v.\"region\")"
    );
    assert!(!fixture.try_plan("SELECT median(weight) FROM orders", Mode::Incremental).unwrap_err().is_final);
}

#[test]
fn left_join_is_split_only_for_sums_that_ignore_unmatched_rows() {
    let fixture = Fixture::open("left_join");
    for (call, is_split) in [("sum(amount)", true), ("count(*)", false), ("max(amount)", false)] {
        let plan = fixture.plan(&format!("SELECT region, {call} FROM orders LEFT JOIN items USING (id) GROUP BY 1"));
        assert_eq!((plan.joined.len() == 2, plan.is_optional("items")), (is_split, !is_split), "{call}");
    }
}

#[test]
fn self_join_reads_old_rows_at_later_positions() {
    let plan = Fixture::open("self_join").plan("SELECT a.id, b.amount FROM items a JOIN items b ON a.id = b.amount");
    let delta = TableDelta { target: &target(false), table: &plan.as_table("items"), delta: DELTA };
    let queries = delta.queries(&plan.joined[0]).unwrap();
    let reads_old_rows: Vec<bool> = queries.iter().map(|query| query.contains("_maniac_w < 0")).collect();
    assert_eq!(reads_old_rows, [true, false]);
}

#[test]
fn union_counts_duplicates_and_union_all_keeps_them() {
    let fixture = Fixture::open("union");
    let plan = |operator| fixture.plan(&format!("SELECT id FROM orders {operator} SELECT id FROM items"));
    assert!(matches!(plan("UNION").shape, Shape::Aggregation(_)));
    assert_eq!(plan("UNION ALL").shape, Shape::Rows);
    assert_eq!(plan("UNION ALL").reads, ["orders", "items"]);
}

#[test]
fn non_incremental_queries_need_a_refresh_interval() {
    let fixture = Fixture::open("non_incremental");
    for query in ["SELECT random() FROM orders", "SELECT row_number() OVER () FROM orders"] {
        assert!(!fixture.try_plan(query, Mode::Incremental).unwrap_err().is_final, "{query}");
        assert_eq!(fixture.try_plan(query, Mode::MayRefresh).unwrap().definition.class, Class::Whole, "{query}");
    }
}

#[test]
fn invalid_queries_are_rejected_with_an_offset() {
    let fixture = Fixture::open("invalid");
    for (query, offset) in [("SELECT 1 1", 9), ("FROM _maniac_source_1", 5)] {
        let error = fixture.try_plan(query, Mode::MayRefresh).unwrap_err();
        assert_eq!((error.is_final, error.offset), (true, Some(offset)), "{query}");
    }
}

//! Tests the plans of single steps.

use super::delta::{DELTA, TableDelta};
use super::statements::Statements;
use super::step_plan::{Class, Shape};
use crate::fixtures::{Fixture, target};
use crate::view_plan::Mode;
use maniac_model::sql::Sql;

#[test]
fn exact_sums_are_additive() {
    let plan =
        Fixture::open("exact_sums").plan("SELECT id, sum(amount) AS total FROM items GROUP BY 1");
    let Shape::Aggregation(aggregation) = &plan.shape else {
        panic!("{plan:?}")
    };
    assert_eq!(plan.class, Class::Additive);
    assert_eq!(plan.joined[0].row, ["items.id", "items.amount"]);
    assert_eq!(
        aggregation.definition(&target(false)),
        "k0 BIGINT, n BIGINT, c0 BIGINT, s0 HUGEINT USING COMPRESSION uncompressed"
    );
    assert_eq!(
        aggregation.accumulators(&target(true))[2].data_type,
        "DECIMAL(38,0)"
    );
    assert_eq!(plan.backing_table("v", &target(false)), "_maniac_view_v");
}

#[test]
fn other_aggregates_recompute_their_groups() {
    let fixture = Fixture::open("groups");
    let plan = fixture.plan("SELECT median(weight) AS middle, region FROM orders GROUP BY ALL");
    assert_eq!((plan.class, plan.keys()), (Class::Groups, vec![1]));
    let update = Statements {
        target: &target(false),
        name: "v",
        plan: &plan,
    }
    .explain_update(&Sql::new("changes"));
    assert!(update[1].contains(
        "v.rowid FROM \"db\".\"shop\".\"v\" AS v WHERE EXISTS (SELECT 1 FROM (SELECT 1 AS _maniac_one, \
         r0 AS _maniac_r0 FROM changes) WHERE _maniac_r0 IS NOT DISTINCT FROM v.\"region\")"
    ));
    let class = |mode| {
        fixture
            .try_plan("SELECT median(weight) FROM orders", mode)
            .unwrap()
            .definition
            .class
    };
    assert_eq!(
        [Mode::Incremental, Mode::MayRefresh].map(class),
        [Class::Composed, Class::Whole]
    );
}

#[test]
fn left_join_is_split_only_for_sums_that_ignore_unmatched_rows() {
    let fixture = Fixture::open("left_join");
    for (call, is_split) in [
        ("sum(amount)", true),
        ("count(*)", false),
        ("max(amount)", false),
    ] {
        let plan = fixture.plan(&format!(
            "SELECT region, {call} FROM orders LEFT JOIN items USING (id) GROUP BY 1"
        ));
        assert_eq!(
            (plan.joined.len() == 2, plan.is_optional("items")),
            (is_split, !is_split),
            "{call}"
        );
    }
}

#[test]
fn self_join_reads_old_rows_at_later_positions() {
    let plan = Fixture::open("self_join")
        .plan("SELECT a.id, b.amount FROM items a JOIN items b ON a.id = b.amount");
    let delta = TableDelta {
        target: &target(false),
        table: &plan.as_table("items"),
        delta: DELTA,
    };
    let queries = delta.queries(&plan.joined[0]).unwrap();
    let reads_old_rows: Vec<bool> = queries
        .iter()
        .map(|query| query.contains("_maniac_w < 0"))
        .collect();
    assert_eq!(reads_old_rows, [true, false]);
}

#[test]
fn union_counts_duplicates_and_union_all_keeps_them() {
    let fixture = Fixture::open("union");
    let plan = |operator| {
        fixture.plan(&format!(
            "SELECT id FROM orders {operator} SELECT id FROM items"
        ))
    };
    assert!(matches!(plan("UNION").shape, Shape::Aggregation(_)));
    assert_eq!(plan("UNION ALL").shape, Shape::Rows);
    assert_eq!(plan("UNION ALL").reads, ["orders", "items"]);
}

#[test]
fn non_incremental_queries_need_a_refresh_interval() {
    let fixture = Fixture::open("non_incremental");
    for query in [
        "SELECT random() FROM orders",
        "SELECT row_number() OVER () FROM orders",
    ] {
        assert!(
            !fixture
                .try_plan(query, Mode::Incremental)
                .unwrap_err()
                .is_final,
            "{query}"
        );
        assert_eq!(
            fixture
                .try_plan(query, Mode::MayRefresh)
                .unwrap()
                .definition
                .class,
            Class::Whole,
            "{query}"
        );
    }
}

#[test]
fn invalid_queries_are_rejected_with_an_offset() {
    let fixture = Fixture::open("invalid");
    for (query, offset) in [("SELECT 1 1", 9), ("FROM _maniac_source_1", 5)] {
        let error = fixture.try_plan(query, Mode::MayRefresh).unwrap_err();
        assert_eq!(
            (error.is_final, error.offset),
            (true, Some(offset)),
            "{query}"
        );
    }
}

//! Has one row for each decision of the planner. `support_for_tests` explains the notation.

use maniac_base::Version;
use maniac_model::error::Error;
use maniac_model::reload::ReloadReason;
use maniac_model::schema::{ColumnType, OnMismatch};
use maniac_sink::{Drift, Target};

use super::recovery::{FailedMappings, Recovery};
use super::support_for_tests::{TestMirror, commits, describe_write, mapping_of_t, table};
use super::{HistoryWrite, Obstacle, TablePlan, TableWrite, ViewStep, Watermark};
use crate::fixtures::database_error;
use crate::state::evolution::Stage;

type Setup = fn(&mut TestMirror);

const HISTORY: &str = "history_table = 'h'";
const RELOADS_T: &str = "drop t, load t (schema_change)";

fn widen_n(mirror: &mut TestMirror) {
    let index = mirror.state.tables.position(&"t".into()).unwrap();
    mirror.state.tables.table(index).columns[2].widen(ColumnType::Varchar);
}

fn mapping_error(table: &str) -> Error {
    Error::Mapping {
        table: table.into(),
        key: String::new(),
        message: String::new(),
    }
}

fn start_evolution(mirror: &mut TestMirror, stage: Stage) {
    let state = &mut mirror.state;
    let mut evolution = state
        .mapper
        .new_evolution(&mut state.tables, "t", Default::default());
    evolution.stage = stage;
    state.mapper.set_evolution(evolution);
}

#[test]
fn changed_rows_are_written_unless_a_reload_is_better() {
    #[rustfmt::skip]
    let rows: &[(Setup, &str, &str)] = &[
        (|_| (), "rows t", "upsert 1 into t"),
        (|_| (), "rows u; rows t; rows u", "upsert 2 into u, upsert 1 into t"),
        (|_| (), "rows unselected", ""),
        (|_| (), "pieces t", "upsert pieces into t"),
        (|_| (), "left_out t; pieces t; rows t", "upsert pieces into t"),
        (|_| (), "rows t; left_out t", "reload t (many_rows_changed)"),
        (|_| (), "pieces t; null_key t", "reload t (null_key)"),
        (|m| m.facts.is_intact = false, "rows t", "reload t (drift)"),
        (|m| m.facts.is_intact = false, "pieces t", "reload t (drift)"),
        (|m| m.facts.is_intact = false, "left_out t", "reload t (many_rows_changed)"),
        (|m| m.facts.advice = Some(ReloadReason::DeadRows), "rows t", "reload t (dead_rows)"),
        (|m| m.facts.advice = Some(ReloadReason::AmbiguousKey), "rows t", "reload t (ambiguous_key)"),
        (|m| m.errors.push(Error::DuplicateKey { table: "t".into(), message: String::new() }),
            "rows t & rows u", "reload t (drift), upsert 1 into u"),
        (|m| m.errors.push(mapping_error("t")), "rows t & rows u", "upsert 1 into u, t is stopped"),
    ];
    for (setup, batch, expected) in rows {
        let mut mirror = TestMirror::new("");
        setup(&mut mirror);
        assert_eq!(mirror.apply(batch), *expected, "{batch}");
    }
}

#[test]
fn a_widened_column_narrows_if_its_values_and_the_policy_allow_it() {
    for (can_narrow, policy, expected, data_type) in [
        (
            true,
            OnMismatch::Widen,
            "reload t (narrower_column)",
            "n BIGINT",
        ),
        (
            false,
            OnMismatch::Widen,
            "reload t (many_rows_changed)",
            "n VARCHAR",
        ),
        (
            true,
            OnMismatch::Null,
            "reload t (many_rows_changed)",
            "n VARCHAR",
        ),
    ] {
        let mut mirror = TestMirror::new("");
        widen_n(&mut mirror);
        mirror.facts.can_narrow = can_narrow;
        mirror.options.on_mismatch = policy;

        assert_eq!(mirror.apply("left_out t"), expected);
        assert!(mirror.columns("t").ends_with(data_type));
    }
}

#[test]
fn a_large_overlay_is_copied_in_the_background_if_an_evolution_can_start() {
    for (last, expected, stage) in [
        (None, "upsert 1 into t", Stage::Building),
        (Some(Stage::Done), "upsert 1 into t", Stage::Building),
        (Some(Stage::Building), "upsert 1 into t", Stage::Building),
        (Some(Stage::Kept), "reload t (large_overlay)", Stage::Kept),
    ] {
        let mut mirror = TestMirror::new("");
        mirror.facts.advice = Some(ReloadReason::LargeOverlay);
        if let Some(stage) = last {
            start_evolution(&mut mirror, stage);
        }

        assert_eq!(mirror.apply("rows t"), expected);
        assert_eq!(mirror.state.mapper.evolution_of("t").unwrap().stage, stage);
    }
}

#[test]
fn a_mapping_does_not_change_the_plan_of_a_schema_change() {
    #[rustfmt::skip]
    let rows = [
        ("t > t(id, a, n INTEGER)", ""),
        ("t > t(id, a, n INTEGER, c DATE)", "add t.c"),
        ("t > t(id, a, n INTEGER, c INTEGER=7, d) & rows t", "add t.c, add t.d, upsert 1 into t"),
        ("t > t(id, x, n INTEGER)", "rename t.a to x"),
        ("t > t(key, a, n INTEGER)", "rename t.id to key"),
        ("t > t(id, n INTEGER)", "drop t.a"),
        ("t > v(id, a, n INTEGER)", "rename t to v, views read v for t"),
        ("t > T(id, a, n INTEGER)", ""),
        ("t > t(id, a, n INTEGER, c); t > t(id, a, n INTEGER, d)", "add t.c, rename t.c to d"),
        ("t > t(id, a, n INTEGER, c); t > t(id, a, n INTEGER)", "add t.c, drop t.c"),
        ("t >", "drop t"),
        // The existing rows would change, or their values are unknown.
        ("t > t(id, a, n INTEGER, c INTEGER=none)", RELOADS_T),
        ("t > t(id, a, n INTEGER, c=?)", RELOADS_T),
        ("t > t(id, a REAL, n INTEGER)", RELOADS_T),
        ("t > t(id, n INTEGER, a)", RELOADS_T),
        ("t > t(id, n INTEGER, c)", RELOADS_T),
        ("t > t(id, n INTEGER, c, d)", RELOADS_T),
        ("t > t(id, a, n INTEGER)!", RELOADS_T),
        ("> t(id, a, n INTEGER) & t >", RELOADS_T),
        // A table that will be loaded needs no statement and no rows.
        ("t > t(id, a REAL, n INTEGER) & rows t; t > t(id, n INTEGER) & rows t", RELOADS_T),
    ];
    for mapping in [
        "",
        "sort_by = ['n']",
        "partition_by = ['n']",
        "filter = 'n > 0'",
        "computed = { twice = 'n * 2' }",
    ] {
        for (batch, expected) in rows {
            let plan = TestMirror::new(mapping).apply(batch);
            assert_eq!(plan, expected, "{batch} with {mapping}");
        }
    }
}

#[test]
fn a_mapped_table_follows_its_output_columns() {
    #[rustfmt::skip]
    let rows = [
        ("columns = ['n']", "t > t(id, a, n INTEGER, c)", ""),
        ("columns = ['n']", "t > t(id, n INTEGER, c=?)", ""),
        ("exclude_columns = ['a']", "t > t(id, a, n INTEGER, c)", ""),
        ("rename = { a = 'z' }", "t > t(id, a, n INTEGER, c)", "add t.c"),
        ("", "t > t(id, A, n INTEGER)", "rename t.a to A"),
        ("sort_by = ['n']", "t > t(id, A, n INTEGER)", "rename t.a to A"),
        ("target = 'facts'", "t > v(id, a, n INTEGER, c)", "add facts.c"),
        // A column that is now excluded must leave the files too.
        ("exclude_columns = ['x*']", "t > t(id, x1, n INTEGER)", RELOADS_T),
        ("computed = { z = 'n + c' }", "t > t(id, a, n INTEGER, c)", RELOADS_T),
        ("sort_by = ['n']", "t > t(id, a, n REAL)", RELOADS_T),
        ("sort_by = ['n']", "t > t(id, a)", "t fails"),
        ("indexes = ['n']", "t > t(id, a, n INTEGER, c)", "add t.c"),
        ("indexes = ['n']", "t > t(id, x, n INTEGER)", "drop t, load t (alter_unsupported)"),
    ];
    for (mapping, batch, expected) in rows {
        assert_eq!(
            TestMirror::new(mapping).apply(batch),
            expected,
            "{batch} with {mapping}"
        );
    }
}

#[test]
fn added_columns_stay_after_the_computed_ones() {
    let mut mirror = TestMirror::new("computed = { z = 'n + 1' }");
    #[rustfmt::skip]
    let rows = [
        ("t > t(id, a, n INTEGER, c, d)", "a VARCHAR, n BIGINT, z VARCHAR, c VARCHAR, d VARCHAR"),
        ("t > t(id, x, n INTEGER, c, d)", "x VARCHAR, n BIGINT, z VARCHAR, c VARCHAR, d VARCHAR"),
        ("t > t(id, x, n INTEGER, e, d)", "x VARCHAR, n BIGINT, z VARCHAR, e VARCHAR, d VARCHAR"),
        ("t > t(id, n INTEGER, e, d)", "n BIGINT, z VARCHAR, e VARCHAR, d VARCHAR"),
        ("t > t(id, n INTEGER, d)", "n BIGINT, z VARCHAR, d VARCHAR"),
    ];
    for (batch, expected) in rows {
        assert!(!mirror.apply(batch).contains("load"), "{batch}");
        assert_eq!(mirror.columns("t"), format!("id BIGINT, {expected}"));
    }
}

#[test]
fn a_widened_column_stays_wide() {
    for (batch, expected) in [
        ("t > t(id, a, m INTEGER)", "id BIGINT, a VARCHAR, m VARCHAR"),
        (
            "t > t(id, a BLOB, n INTEGER)",
            "id BIGINT, a BLOB, n VARCHAR",
        ),
    ] {
        for mapping in ["", "sort_by = ['id']"] {
            let mut mirror = TestMirror::new(mapping);
            widen_n(&mut mirror);
            mirror.apply(batch);
            assert_eq!(mirror.columns("t"), expected, "{batch} with {mapping}");
        }
    }
}

#[test]
fn tables_are_created_renamed_and_replaced() {
    const UNSUPPORTED: &str = "drop t, load t (alter_unsupported)";
    #[rustfmt::skip]
    let rows: &[(Setup, &str, &str)] = &[
        (|_| (), "> v(id) & rows v", "load v (new_table)"),
        (|_| (), "> v(id); v > w(id, c); rows w", "views read w for v, load w (new_table)"),
        (|_| (), "> v(id); rows v; v >", ""),
        (|_| (), "rows t; t >; u > t(id, b)", "drop t, rename u to t, views read t for u"),
        (|_| (), "t > u(id, a, n INTEGER) & u > t(id, b)",
            "drop t, rename u to t, views read u for t, views read t for u, load u (schema_change)"),
        // The target has a table h, which is not the mirror's.
        (|_| (), "> h(id)", "load h_2 (new_table)"),
        (|m| m.options.selection.exclude.push("old_*".into()), "t > old_t(id, a, n INTEGER)", "drop t"),
        (|m| m.facts.can_alter = false, "t > t(id, n INTEGER)", UNSUPPORTED),
        (|m| m.facts.can_alter = false, "t > t(id, a, n INTEGER)", ""),
        (|m| m.errors.push(database_error()), "t > t(id, n INTEGER)", "drop t.a"),
        (|m| m.errors.extend([database_error(), database_error()]), "t > t(id, n INTEGER)", UNSUPPORTED),
        (|m| m.facts.has_rejects = true, "t > t(id, x, n INTEGER)", "rename t.a to x"),
        (|m| m.facts.has_rejects = true, "t > t(key, a, n INTEGER)", UNSUPPORTED),
        (|m| start_evolution(m, Stage::Building), "t > v(id, a, n INTEGER)",
            "drop _maniac_shadow_1, rename t to v, views read v for t"),
    ];
    for (setup, batch, expected) in rows {
        let mut mirror = TestMirror::new("");
        setup(&mut mirror);
        assert_eq!(mirror.apply(batch), *expected, "{batch}");
    }
}

#[test]
fn a_table_stops_until_its_mapping_fits_again() {
    let mut mirror = TestMirror::new("sort_by = ['n']");

    mirror.errors.push(mapping_error("t"));
    assert_eq!(
        mirror.apply("t > t(id, a) & rows u"),
        "upsert 1 into u, t is stopped"
    );
    assert_eq!(mirror.apply("rows t"), "t is stopped");
    assert_eq!(
        mirror.apply("t > t(id, a, n INTEGER)"),
        "drop t, load t (restart)"
    );
}

#[test]
fn a_rebuilt_table_that_stops_keeps_its_old_rows() {
    let mut mirror = TestMirror::new("sort_by = ['n']");
    mirror.errors.push(mapping_error("t"));

    assert_eq!(mirror.apply("t > & > t(id, a)"), "t is stopped");
    assert_eq!(mirror.state.name_of(&"t".into()).as_deref(), Some("t"));
}

#[test]
fn a_history_compares_only_the_rows_that_may_have_changed() {
    #[rustfmt::skip]
    let rows: &[(Setup, &str, &str)] = &[
        (|_| (), "rows t & rows u", "upsert 1 into t [ChangedKeys], upsert 1 into u"),
        (|_| (), "rows t; rows t", "upsert 2 into t [EachCommit]"),
        (|_| (), "pieces t", "upsert pieces into t [AllRows]"),
        (|_| (), "left_out t", "reload t (many_rows_changed) [AllRows]"),
        (|m| m.facts.is_intact = false, "rows t; rows t", "reload t (drift) [EachCommit, AllRows]"),
        (|m| m.facts.existing.clear(), "rows t; rows t", "upsert 2 into t [AllRows]"),
        (|_| (), "t > t(id, a, n INTEGER, c)", "add t.c, keep t [AddColumns, ChangedKeys]"),
        (|_| (), "t > t(id, a, n INTEGER, c=x)", "add t.c, keep t [AllRows]"),
        (|_| (), "t > t(id, a, n INTEGER, old)", "add t.old, keep t [AllRows]"),
        (|_| (), "t > t(id, x, n INTEGER)", "rename t.a to x, keep t [AllRows]"),
        (|_| (), "t > t(id, n INTEGER) & rows t", "drop t.a, upsert 1 into t [ChangedKeys]"),
        (|_| (), "t > t(id, a REAL, n INTEGER)", "drop t, load t (schema_change) [AllRows]"),
        (|_| (), "t >", "drop t, close h"),
        (|m| m.errors.push(mapping_error("t")), "rows t", "t is stopped"),
    ];
    for (setup, batch, expected) in rows {
        let mut mirror = TestMirror::new(HISTORY);
        setup(&mut mirror);
        assert_eq!(mirror.apply(batch), *expected, "{batch}");
    }
}

#[test]
fn an_obstacle_turns_an_upsert_into_a_reload() {
    use HistoryWrite::{ChangedKeys, EachCommit};
    #[rustfmt::skip]
    let rows = [
        (Obstacle::Mismatches(vec![1]), vec![], "reload t (wider_column)"),
        (Obstacle::NoPieces, vec![], "reload t (many_rows_changed)"),
        (Obstacle::NullKey, vec![], "reload t (null_key)"),
        (Obstacle::Advice(ReloadReason::DeadRows), vec![], "reload t (dead_rows)"),
        (Obstacle::DuplicateKey, vec![ChangedKeys], "reload t (duplicate_key) [AllRows]"),
        (Obstacle::WrongRows, vec![EachCommit], "reload t (drift) [EachCommit, AllRows]"),
    ];
    for (obstacle, history, expected) in rows {
        let write = TableWrite::UpsertInPieces;
        let mut plan = TablePlan {
            index: 0,
            write,
            history,
        };
        plan.overcome(&obstacle);
        assert_eq!(describe_write("t", &plan), expected);
    }
}

#[test]
fn a_batch_advances_the_watermark_and_records_gaps() {
    let mut mirror = TestMirror::new(HISTORY);
    let mut commits = commits("rows u; rows u");
    commits[1].version = Version(9);
    commits[1].spans_gap = true;

    let plan = mirror
        .planner()
        .batch(&commits, Vec::new(), &Recovery::default())
        .unwrap();

    let from = Version(1);
    assert_eq!(plan.watermark, Watermark::Advance { from, time_ms: 0 });
    assert_eq!(plan.views, ViewStep::Update);
    assert_eq!(plan.label, "versions 2 to 9");
    let gap = &plan.mapper.gaps()[0];
    assert_eq!((gap.after, gap.until), (2, Some(9)));
}

#[test]
fn a_new_configuration_loads_the_tables_that_it_changes() {
    #[rustfmt::skip]
    let rows: &[(Setup, &str, &str)] = &[
        (|_| (), "sort_by = ['n']", ""),
        (|_| (), "", "drop t, load t (mapping_change)"),
        (|_| (), HISTORY, "drop t, load t (mapping_change) [AllRows]"),
        (|_| (), "target = 'facts'", "drop t, views read facts for t, load facts (mapping_change)"),
        (|_| (), "target = 'u'", "t fails"),
        (|_| (), "sort_by = ['missing']", "t fails"),
        (|m| m.facts.sources.push(table("v(id)")), "sort_by = ['n']", "load v (new_table)"),
        (|m| m.options.selection.exclude.push("u".into()), "sort_by = ['n']", "drop u"),
        (|m| { m.errors.push(mapping_error("t")); m.apply("rows t"); },
            "sort_by = ['n']", "drop t, load t (restart)"),
    ];
    for (setup, mapping, expected) in rows {
        let mut mirror = TestMirror::new("sort_by = ['n']");
        setup(&mut mirror);
        let plan = mirror
            .planner()
            .change_mappings(mapping_of_t(mapping), &FailedMappings::new());
        assert_eq!(mirror.adopt(plan), *expected, "{mapping}");
    }
}

#[test]
fn a_resync_replaces_all_tables() {
    const LOADS: &str = "drop t, drop u, load t (resync) [AllRows], load u (resync)";
    #[rustfmt::skip]
    let rows: &[(Setup, Option<Version>, &str)] = &[
        (|_| (), None, &format!("DropSourceViews, DropViews, {LOADS}")),
        (|m| m.facts.target = Target::for_reading("lake", "shop", "ducklake"), None,
            &format!("DropSourceViews, InvalidateViews, {LOADS}")),
        (|_| (), Some(Version(0)), &format!("DropSourceViews, DropViews, {LOADS}, cut h at 0")),
        (|m| { m.facts.sources.remove(0); }, None,
            "DropSourceViews, DropViews, drop t, drop u, load u (resync), close h"),
    ];
    for (setup, common, expected) in rows {
        let mut mirror = TestMirror::new(HISTORY);
        setup(&mut mirror);
        let planner = mirror.planner();
        let plan = planner.resync(
            Version(5),
            *common,
            ReloadReason::Resync,
            &FailedMappings::new(),
        );
        assert_eq!(mirror.adopt(plan), *expected);
    }
}

#[test]
fn a_repair_reloads_only_the_drifted_tables() {
    let mut mirror = TestMirror::new(HISTORY);
    let drift = Drift::from(["t".into()]);

    let plan = mirror.planner().repair(&drift, &FailedMappings::new());

    assert_eq!(plan.watermark, Watermark::Keep);
    assert_eq!(mirror.adopt(Ok(plan)), "reload t (drift) [AllRows]");
}

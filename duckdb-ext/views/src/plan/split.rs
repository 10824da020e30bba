//! Eliminates a LEFT JOIN below an aggregation. If unmatched rows contribute to no aggregate, they
//! only keep their groups in existence:
//!
//! ```text
//!   orders LEFT JOIN items   =   orders, with NULL for what is summed   +   orders JOIN items
//! ```
//!
//! A changed item then needs no lookup of the other items of its order, which have no index.

use super::aggregation::{AggregateKind, Aggregation};
use super::column::Column;
use super::step_plan::JoinedRows;
use crate::parse::error::PlanResult;
use crate::parse::from_item::FromItem;
use crate::parse::parser::Parser;
use crate::parse::select::Select;
use crate::parse::syntax::{Expression, ExpressionKind, JoinType, TableKind};
use crate::parse::tree::columns;
use maniac_model::sql::sql;

/// Returns the two parts if the last join qualifies. `row` and `types` describe the joined row.
pub(crate) fn split(
    parser: &Parser<'_>,
    select: &Select,
    joined: &JoinedRows,
    aggregation: &Aggregation,
    row: &[&Expression],
    types: &[Column],
) -> PlanResult<Option<Vec<JoinedRows>>> {
    let Some((last, others)) = select.sources.split_last() else {
        return Ok(None);
    };
    let mut from = select.from_tree.clone();
    let TableKind::Join(join) = &mut from.kind else {
        return Ok(None);
    };

    // The join qualifies if an unmatched row adds to no aggregate, and if neither the keys nor the
    // filter read the right side.
    let keys = aggregation.keys.len();
    let adds_nothing = aggregation.parts.iter().all(|part| {
        (part.kind == AggregateKind::Count || part.is_summed())
            && part
                .value
                .is_some_and(|index| is_null_without(row[index], last))
    });
    let mut read = row[..keys]
        .iter()
        .copied()
        .chain(&select.filter_tree)
        .flat_map(columns);
    let reads_others = read.all(|column| others.iter().any(|source| is_of(column, source)));
    if join.join_type != JoinType::Left || !adds_nothing || !reads_others {
        return Ok(None);
    }

    // The first part has every left row. Its NULL arguments add nothing but the row's group.
    let mut outer = JoinedRows {
        sources: others.to_vec(),
        from: parser.tables(&join.left)?,
        ..joined.clone()
    };
    for (value, Column { data_type, .. }) in outer.row.iter_mut().zip(types).skip(keys) {
        *value = sql!("CAST(NULL AS {data_type})");
    }

    // The second part has the matches.
    join.join_type = JoinType::Inner;
    let mut sources = others.to_vec();
    sources.push(FromItem {
        outer_join: None,
        ..last.clone()
    });
    let inner = JoinedRows {
        sources,
        from: parser.tables(&from)?,
        ..joined.clone()
    };
    Ok(Some(vec![outer, inner]))
}

/// Returns true if the expression must be NULL when all columns of `source` are NULL.
fn is_null_without(tree: &Expression, source: &FromItem) -> bool {
    match &tree.kind {
        ExpressionKind::Column(_) => is_of(tree, source),
        ExpressionKind::Cast(cast) => is_null_without(&cast.child, source),
        ExpressionKind::Function(call) if call.is_arithmetic() => call
            .arguments()
            .into_iter()
            .any(|argument| is_null_without(argument, source)),
        _ => false,
    }
}

fn is_of(column: &Expression, source: &FromItem) -> bool {
    column
        .qualifier()
        .is_some_and(|alias| source.alias == alias)
}

//! Moves filters and projections into the subqueries in FROM, so that a step with window functions
//! stores only the rows and the columns that the query uses.
//!
//! ```text
//!   SELECT v FROM (SELECT *, row_number() OVER w AS n FROM t) WHERE n = 1
//!   SELECT v FROM (SELECT v FROM t QUALIFY row_number() OVER w = 1)
//! ```

use super::query::{ColumnId, Expr, Input, JoinKind, Limit, Operator, Select, define, expanding};

/// Rewrites the subqueries in the FROM clause of `select`, but not the ones within those.
pub(crate) fn push_down(select: &mut Select) {
    push_conditions(&mut select.input, &mut select.filter);
    let used = select.read_columns();
    prune_columns(&mut select.input, &used);
}

/// Moves the conditions on the window functions of a subquery into its QUALIFY clause.
fn push_conditions(input: &mut Input, conditions: &mut Vec<Expr>) {
    match input {
        Input::Subquery { id, select } => {
            // The subquery must be uncorrelated, and return each row that passes QUALIFY once.
            if !is_transparent(select) {
                return;
            }
            conditions.retain(|condition| !push_condition(*id, select, condition));
        }
        Input::Join {
            kind: JoinKind::Inner,
            left,
            right,
            on,
        } => {
            for side in [left, right] {
                push_conditions(side, conditions);
                push_conditions(side, on);
            }
        }
        Input::Join {
            kind: JoinKind::Left,
            left,
            right,
            on,
        } => {
            // WHERE may filter the left side early, but ON must not, since unmatched left rows
            // stay. For the right side, it is the reverse.
            push_conditions(left, conditions);
            push_conditions(right, on);
        }
        _ => {}
    }
}

/// Returns true if the subquery `id` has taken the condition.
fn push_condition(id: usize, select: &mut Select, condition: &Expr) -> bool {
    // A literal would adapt its type to the condition, which a column does not. A condition that
    // reads one therefore stays outside.
    let is_pushable = |column: &ColumnId| {
        column.relation == id && !select.columns[column.index].is(Operator::Literal)
    };
    let mut pushed = condition.clone();
    // Replace the subquery's columns in the condition with the expressions that they stand for.
    pushed.rewrite(&mut expanding(
        &define(id, select.columns.clone()).collect(),
    ));
    let is_taken = condition.columns().iter().all(is_pushable)
        && pushed.contains(&Expr::is_window)
        && !pushed.contains(&|value| {
            value.is_subquery() || value.is(Operator::Lambda) || value.is(Operator::Collate)
        });
    if is_taken {
        select.qualify.push(pushed);
    }
    is_taken
}

/// Replaces the unused columns of subqueries with NULL, which no step stores.
fn prune_columns(input: &mut Input, used: &[ColumnId]) {
    match input {
        // The readers of a grouped WITH query share its step only while they have the same columns,
        // so a grouped subquery keeps all of them.
        Input::Subquery { id, select } if select.grouping.is_none() => {
            if !is_transparent(select) {
                return;
            }
            for (index, value) in select.columns.iter_mut().enumerate() {
                let column = ColumnId {
                    relation: *id,
                    index,
                };
                if !used.contains(&column) {
                    *value = Expr::literal("NULL");
                }
            }
        }
        Input::Join { left, right, .. } => {
            prune_columns(left, used);
            prune_columns(right, used);
        }
        _ => {}
    }
}

/// Returns true if the subquery is uncorrelated, and returns each row that passes QUALIFY once.
fn is_transparent(select: &mut Select) -> bool {
    !select.is_distinct
        && select.distinct_on.is_empty()
        && select.limit == Limit::default()
        && select.find(&|value| value.is(Operator::Unnest)).is_empty()
        && select.outer_columns().is_empty()
}

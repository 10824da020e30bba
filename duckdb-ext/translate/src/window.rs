//! Translates the OVER clauses of window functions (<https://sqlite.org/windowfunctions.html>).

use maniac_model::sql::{Name, Sql, sql};
use sqlite3_parser::ast::{self, Expr, FrameBound, FrameClause, FrameMode, Over, SortOrder};

use crate::error::Outcome;
use crate::order::Order;
use crate::scope::Scope;
use crate::value::Value;

/// The window functions whose result depends on the order of rows that tie.
const POSITIONAL: [&str; 6] = [
    "row_number",
    "ntile",
    "lag",
    "lead",
    "first_value",
    "last_value",
];

const UNSUPPORTED_WINDOW: &str = "it has no exact translation of this window";

/// A translated OVER clause.
pub(crate) struct Window {
    /// PARTITION BY.
    pub partition: Sql,
    /// PARTITION BY and ORDER BY.
    pub keys: Sql,
    /// The explicit frame, which rows can leave.
    pub frame: Option<Frame>,
}

/// A translated frame.
pub(crate) struct Frame {
    /// Its text, with a leading space.
    pub sql: Sql,
    unit: FrameUnit,
}

/// The unit in which a frame is measured.
#[derive(Clone, Copy, Debug, PartialEq)]
enum FrameUnit {
    /// Single rows, so that the frame depends on the order of rows that tie.
    Rows,
    /// Groups of rows that tie.
    Range,
}

impl FrameUnit {
    fn of(mode: FrameMode, start: &FrameBound<'_>, end: Option<&FrameBound<'_>>) -> FrameUnit {
        let is_whole = matches!(start, FrameBound::UnboundedPreceding)
            && matches!(end, Some(FrameBound::UnboundedFollowing));
        // Without offsets, GROUPS and RANGE select the same rows, so RANGE stands for both.
        if mode == FrameMode::Rows && !is_whole {
            FrameUnit::Rows
        } else {
            FrameUnit::Range
        }
    }
}

impl Window {
    /// Returns true if the result of `function` depends on SQLite's order among rows that tie.
    pub(crate) fn depends_on_ties(&self, function: &str) -> bool {
        let counts_rows = self
            .frame
            .as_ref()
            .is_some_and(|frame| frame.unit == FrameUnit::Rows);
        counts_rows || POSITIONAL.contains(&function)
    }
}

impl Scope<'_> {
    /// Translates an OVER clause.
    pub(crate) fn window(&self, over: &Over<'_>) -> Outcome<Window> {
        match over {
            Over::Window(window) => self.window_definition(window),
            Over::Name(name) => {
                let name = Name::from(name.0);
                let named = self
                    .windows
                    .iter()
                    .find(|named| name == named.name.0)
                    .ok_or(UNSUPPORTED_WINDOW)?;
                self.window_definition(&named.window)
            }
        }
    }

    fn window_definition(&self, window: &ast::Window<'_>) -> Outcome<Window> {
        // A window that extends another one is not translated.
        if window.base.is_some() {
            return Err(UNSUPPORTED_WINDOW.into());
        }

        let mut partition = Sql::default();
        let mut row_order = Order::default();
        for key in window.partition_by.unwrap_or_default() {
            let key = self.value(key)?.sort_key()?;
            let prefix = if row_order.keys.is_empty() {
                "PARTITION BY"
            } else {
                ","
            };
            partition.push(sql!("{prefix} {key}"));
            row_order.then_by(key, SortOrder::Asc);
        }
        let order = Order::of(window.order_by, |key| self.value(key))?;
        let keys = sql!("{partition}{}", order.clause());

        // The order of a query's first window breaks the ties among its result rows.
        row_order.keys.extend(order.keys);
        if let Some(aggregates) = self.aggregates {
            aggregates
                .window_order(self.grouping.is_some())
                .get_or_init(|| row_order);
        }

        let frame = match &window.frame_clause {
            Some(frame) => Some(self.frame(frame)?),
            None => None,
        };
        Ok(Window {
            partition,
            keys,
            frame,
        })
    }

    fn frame(&self, frame: &FrameClause<'_>) -> Outcome<Frame> {
        if frame.exclude.is_some() {
            return Err(UNSUPPORTED_WINDOW.into());
        }
        let unit = FrameUnit::of(frame.mode, &frame.start, frame.end.as_ref());
        let keyword = match unit {
            FrameUnit::Rows => "ROWS",
            FrameUnit::Range => "RANGE",
        };
        let start = self.frame_bound(Some(&frame.start), frame.mode)?;
        let end = self.frame_bound(frame.end.as_ref(), frame.mode)?;
        Ok(Frame {
            sql: sql!(" {keyword} BETWEEN {start} AND {end}"),
            unit,
        })
    }

    /// Translates one end of a frame. An offset must be a constant number of rows.
    fn frame_bound(&self, bound: Option<&FrameBound<'_>>, mode: FrameMode) -> Outcome<Sql> {
        let rows = |count: &Expr<'_>| {
            let count = self.value(count).ok().and_then(|count| row_count(&count));
            match count {
                Some(count) if mode == FrameMode::Rows => Ok(count),
                _ => Err(UNSUPPORTED_WINDOW),
            }
        };
        Ok(match bound {
            None | Some(FrameBound::CurrentRow) => "CURRENT ROW".into(),
            Some(FrameBound::UnboundedPreceding) => "UNBOUNDED PRECEDING".into(),
            Some(FrameBound::UnboundedFollowing) => "UNBOUNDED FOLLOWING".into(),
            Some(FrameBound::Preceding(count)) => sql!("{} PRECEDING", rows(count)?),
            Some(FrameBound::Following(count)) => sql!("{} FOLLOWING", rows(count)?),
        })
    }
}

/// Returns the value of a constant that can be a number of rows.
pub(crate) fn row_count(value: &Value) -> Option<i32> {
    i32::try_from(value.whole_constant()?)
        .ok()
        .filter(|count| *count >= 0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_partial_frame_of_rows_counts_them() {
        let first = &FrameBound::UnboundedPreceding;
        let current = &FrameBound::CurrentRow;
        let last = &FrameBound::UnboundedFollowing;
        for (mode, start, end, expected) in [
            (FrameMode::Rows, first, None, FrameUnit::Rows),
            (FrameMode::Rows, first, Some(current), FrameUnit::Rows),
            (FrameMode::Rows, current, Some(last), FrameUnit::Rows),
            (FrameMode::Rows, first, Some(last), FrameUnit::Range),
            (FrameMode::Range, first, Some(current), FrameUnit::Range),
            (FrameMode::Groups, current, Some(last), FrameUnit::Range),
        ] {
            let unit = FrameUnit::of(mode, start, end);
            assert_eq!(unit, expected, "{mode:?} from {start:?} to {end:?}");
        }
    }

    #[test]
    fn a_result_depends_on_ties_by_its_function_or_its_frame() {
        for (function, unit, expected) in [
            ("sum", None, false),
            ("sum", Some(FrameUnit::Range), false),
            ("sum", Some(FrameUnit::Rows), true),
            ("rank", None, false),
            ("row_number", None, true),
            ("last_value", Some(FrameUnit::Range), true),
        ] {
            let window = Window {
                partition: Sql::default(),
                keys: Sql::default(),
                frame: unit.map(|unit| Frame {
                    sql: Sql::default(),
                    unit,
                }),
            };
            assert_eq!(
                window.depends_on_ties(function),
                expected,
                "{function}, {unit:?}"
            );
        }
    }
}

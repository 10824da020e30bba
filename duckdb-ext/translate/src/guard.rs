//! Builds the runtime checks of a [`RoutedQuery`](crate::RoutedQuery).
//!
//! Some translations are exact only for certain data. A check raises an error on other data, and
//! the router then runs the query in SQLite.

use maniac_model::sql::{Sql, literal, sql};

/// The DuckDB function that returns its first argument, and fails unless the absolute value of that
/// is below the second.
pub const RANGE_CHECK: &str = "_maniac_check_range";

/// Returns `value`, but fails with `reason` where `violation` is true.
pub(crate) fn unless(violation: &Sql, reason: &str, value: &Sql) -> Sql {
    sql!(
        "CASE WHEN {violation} THEN error({}) ELSE {value} END",
        literal(reason)
    )
}

/// Fails on infinity and NaN. SQLite has NULL in place of NaN.
pub(crate) fn finite(double: &Sql) -> Sql {
    sql!("{RANGE_CHECK}({double}, CAST('inf' AS DOUBLE))")
}

/// Fails outside the range in which a double represents every integer.
pub(crate) fn exact_in_double(double: &Sql) -> Sql {
    sql!("{RANGE_CHECK}({double}, {})", 1u64 << 53)
}

/// Returns the value of all rows of a group, or of those that tie for the first place in the clause
/// `order`. SQLite would choose among several values by its plan, so the result then fails.
pub(crate) fn uniform(value: &Sql, column: &str, order: &Sql) -> Sql {
    let reason = format!("the column {column} has several values in one group");
    if order.is_empty() {
        // `min` and `max` skip NULL. The counts detect a group that has both NULL and another
        // value.
        let varies = sql!(
            "min({value}) <> max({value}) OR count({value}) NOT IN (0, count({value} IS NULL))"
        );
        return unless(&varies, &reason, &sql!("min({value})"));
    }
    // Break the tie in both directions. The two results are equal only if the tied rows agree.
    let least = sql!("first({value}{order}, {value} ASC NULLS FIRST)");
    let greatest = sql!("first({value}{order}, {value} DESC NULLS LAST)");
    unless(
        &sql!("{least} IS DISTINCT FROM {greatest}"),
        &reason,
        &least,
    )
}

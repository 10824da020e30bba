//! Finds the assignments with which a trigger counts.

use maniac_sql::Name;
use maniac_sqlite_format::{ROWID_NAMES, Table, Token, TokenKind, tokens};

use crate::trigger::Write;

const AGGREGATES: [&str; 9] = [
    "count",
    "sum",
    "total",
    "avg",
    "min",
    "max",
    "group_concat",
    "json_group_array",
    "json_group_object",
];

/// Returns the columns of `table` that a statement computes from their old values, or as an
/// aggregate of other rows. `is_own_row` is the result of [`writes_own_row`].
pub(crate) fn counted_columns(write: &Write, table: &Table, is_own_row: bool) -> Vec<Name> {
    let counts = |column: &str, value: &[Token<'_>]| {
        // An aggregate that a trigger writes to its own row, such as the next position, is an
        // initial value and not a running count.
        if is_aggregate(value) {
            !is_own_row
        } else {
            value
                .iter()
                .any(|token| matches!(token.text, "+" | "-" | "*"))
                && reads(value, column, is_own_row)
        }
    };
    let query = Vec::from_iter(
        tokens(&write.query)
            .into_iter()
            .flatten()
            .skip_while(|token| !token.is("select")),
    );
    // A REPLACE has no assignments, so any column outside the key may get the computed value.
    if write.replaces {
        let columns = table
            .changeset_columns()
            .filter(|(n, _)| table.key_position(*n) == 0);
        return columns
            .map(|(_, column)| column.name.clone())
            .filter(|name| counts(name, &query))
            .collect();
    }
    // The value of an upsert may come from its query, so an aggregate there counts too.
    let is_counted = |column: &str, value: &str| {
        is_aggregate(&query) || counts(column, &tokens(value).unwrap_or_default())
    };
    write
        .assignments
        .iter()
        .filter(|(name, value)| is_counted(name, value))
        .map(|(name, _)| name.clone())
        .collect()
}

/// Returns true if a statement only changes the row of `fired_by` that has fired its trigger.
pub(crate) fn writes_own_row(write: &Write, table: &Table, fired_by: &str) -> bool {
    // These are the columns that the statement's condition equates with those of the firing row.
    let matched = &write.matched_columns;
    let mut key = table
        .key
        .iter()
        .map(|part| &table.columns[part.column].name);
    table.name == fired_by
        && (matched
            .iter()
            .any(|name| ROWID_NAMES.iter().any(|rowid| name == rowid))
            || (!matched.is_empty() && key.all(|name| matched.contains(name))))
}

/// Returns true if an expression mentions the column, other than as that of another table's row.
fn reads(value: &[Token<'_>], column: &str, is_own_row: bool) -> bool {
    let is_row = |token: &Token<'_>| name(token).is_some_and(|name| name == "new" || name == "old");
    // `new.x` and `old.x` are columns of the row that has fired the trigger.
    let is_foreign = |n: usize| {
        !is_own_row && matches!(&value[..n], [.., row, dot] if dot.is_sign(".") && is_row(row))
    };
    (0..value.len()).any(|n| name(&value[n]).is_some_and(|name| name == column) && !is_foreign(n))
}

/// Returns true if an expression has a query that aggregates rows.
fn is_aggregate(value: &[Token<'_>]) -> bool {
    let mut query = value.windows(2).skip_while(|pair| !pair[0].is("select"));
    query.any(|pair| pair[0].is_any(&AGGREGATES) && pair[1].is_sign("("))
}

/// Returns the words and the quoted names.
pub(crate) fn names(sql: &str) -> impl Iterator<Item = Name> {
    tokens(sql)
        .into_iter()
        .flatten()
        .filter_map(|token| name(&token))
}

fn name(token: &Token<'_>) -> Option<Name> {
    matches!(token.kind, TokenKind::Word | TokenKind::Name).then(|| token.name())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::trigger::Trigger;

    #[test]
    fn increments_and_aggregates_count() {
        let table = Table::from_sql(
            "t",
            "CREATE TABLE t(id INTEGER PRIMARY KEY, n, m)",
            Default::default(),
        )
        .unwrap();
        for (fired_by, statement, expected) in [
            (
                "u",
                "UPDATE t SET n = n + 1, m = new.m + 1 WHERE id = new.id",
                "n",
            ),
            ("t", "UPDATE t SET m = old.m + 1 WHERE id = new.id", "m"),
            (
                "u",
                "UPDATE t SET (n, m) = (SELECT count(*), sum(a) FROM u)",
                "n m",
            ),
            (
                "u",
                "UPDATE t SET n = c, m = new.m FROM (SELECT count(*) AS c FROM u WHERE a = new.a)",
                "n",
            ),
            (
                "t",
                "UPDATE t SET n = (SELECT max(n) FROM t) WHERE rowid = new.rowid",
                "",
            ),
            (
                "u",
                "INSERT INTO t VALUES (1, 1, 1) ON CONFLICT DO UPDATE SET n = n + 1, m = 1",
                "n",
            ),
            (
                "u",
                "INSERT INTO t(n) SELECT sum(a) FROM u WHERE 1 ON CONFLICT DO UPDATE SET n = excluded.n",
                "n",
            ),
            (
                "u",
                "REPLACE INTO t VALUES (1, (SELECT n FROM t) + 1, 0)",
                "n",
            ),
            ("u", "INSERT INTO t(n) SELECT count(*) FROM u", ""),
        ] {
            let trigger = Trigger::read(&format!(
                "CREATE TRIGGER g AFTER UPDATE ON {fired_by} BEGIN {statement}; END"
            ));
            let write = &trigger.writes[0];
            let columns = counted_columns(write, &table, writes_own_row(write, &table, fired_by));
            let columns = Vec::from_iter(columns.iter().map(Name::folded));
            assert_eq!(columns.join(" "), expected, "{statement}");
        }
    }
}

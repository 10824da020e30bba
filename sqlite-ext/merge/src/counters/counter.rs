//! Derives from a counter's triggers the query that recomputes it.

use std::collections::{BTreeMap, BTreeSet};

use maniac_sqlite_format::{Schema, Token, quote_identifier};

use super::assignments::{Assignment, Trigger, is_aggregate, names, render};

/// A statement with one of these words or strings has another effect when it runs again.
const VOLATILE: [&str; 6] = ["now", "current_date", "current_time", "current_timestamp", "random", "unixepoch"];

/// A column in which triggers count.
#[derive(Clone, PartialEq)]
pub struct Counter {
    pub table: String,
    pub column: String,
    /// The columns that identify a row.
    pub key: Vec<String>,
    /// The lower-case names of the tables whose rows are counted or looked up.
    pub sources: BTreeSet<String>,
    /// The lower-case names that the statements mention, which include all columns that they read.
    pub names: BTreeSet<String>,
    /// True if a statement has a subquery, so that changes of different rows may affect each other.
    pub has_queries: bool,
    pub method: Method,
}

/// The way to recompute a counter.
#[derive(Clone, PartialEq)]
pub enum Method {
    /// Each inserted row adds an amount.
    Increments {
        /// For each INSERT trigger, a query of the keys and amounts that all rows would add.
        queries: Vec<String>,
        /// True if DELETE triggers take the amounts back.
        is_reversible: bool,
    },
    /// The triggers assign this expression.
    Formula(String),
    Unknown,
}

impl Counter {
    /// Returns the counters by the lower-case names of their tables and columns.
    pub fn all(schema: &Schema) -> BTreeMap<(String, String), Counter> {
        let triggers: Vec<_> = schema.rows.iter().filter_map(|row| Trigger::parse(row, schema)).collect();
        let mut columns = BTreeMap::<_, Vec<_>>::new();
        for write in triggers.iter().flat_map(|trigger| trigger.counting(schema)) {
            columns.entry((write.table.name.to_ascii_lowercase(), write.column.clone())).or_default().push(write);
        }
        columns.into_iter().map(|(name, writes)| (name, Counter::new(writes, schema))).collect()
    }

    fn new(mut writes: Vec<Assignment<'_>>, schema: &Schema) -> Counter {
        let (table, column) = (writes[0].table, writes[0].column.clone());
        // A row's own revision number counts events, which no rows record.
        writes.retain(|write| !write.writes_own_row());
        let mut key: Vec<_> = table.key.iter().map(|part| table.columns[part.column].name.clone()).collect();
        key.extend(key.is_empty().then(|| maniac_changeset::ROWID_COLUMN.to_owned()));
        let parts = || writes.iter().flat_map(|write| [write.statement, &write.trigger.when]);
        let queries = || parts().filter_map(|part| Some(&part[part.iter().position(|token| token.is("from"))?..]));
        let read = queries().flat_map(names).filter(|name| schema.table(name).is_some());
        let counter = Counter {
            table: table.name.clone(),
            column,
            key,
            sources: writes.iter().map(|write| write.trigger.table.clone()).chain(read).collect(),
            names: parts().flat_map(names).collect(),
            has_queries: queries().next().is_some(),
            method: Method::Unknown,
        };
        let method = counter.increments(&writes).or_else(|| writes.iter().find_map(formula));
        Counter { method: method.unwrap_or(Method::Unknown), ..counter }
    }

    pub fn is(&self, table: &str, column: &str) -> bool {
        self.table.eq_ignore_ascii_case(table) && self.column.eq_ignore_ascii_case(column)
    }

    fn increments(&self, writes: &[Assignment<'_>]) -> Option<Method> {
        let on = |event| writes.iter().filter(move |write| write.trigger.event.is(event));
        let mut queries = on("insert").map(|write| self.amounts(write)).collect::<Option<Vec<_>>>()?;
        queries.sort();
        let is_covered = |write: &Assignment<'_>| on("insert").any(|other| other.trigger.table == write.trigger.table);
        let is_undone = |insert: &Assignment<'_>| {
            let sign = |write: &Assignment<'_>| write.value.iter().find_map(|token| "+-".find(token.text));
            on("delete").any(|delete| delete.trigger.table == insert.trigger.table && sign(delete) != sign(insert))
        };
        let is_reversible = !self.has_queries && on("insert").all(is_undone);
        (!queries.is_empty() && (self.has_queries || writes.iter().all(is_covered)))
            .then_some(Method::Increments { queries, is_reversible })
    }

    /// Turns an INSERT trigger's UPDATE into a join with all rows of the trigger's table.
    fn amounts(&self, write: &Assignment<'_>) -> Option<String> {
        let ((sign, amount), condition) = write.increment().zip(write.condition)?;
        let parts = [amount, condition, &write.trigger.when];
        if parts.iter().any(|part| write.is_read_by(part) || is_aggregate(part) || is_volatile(part)) {
            return None;
        }
        let mut columns = vec!["1".to_owned()];
        let mut alias = |column: String| {
            let alias = format!("maniac_new_{}", columns.len());
            columns.push(format!("new.{} AS {alias}", quote_identifier(&column)));
            Some(alias)
        };
        let [amount, condition, when] =
            parts.map(|part| render(part, &mut alias).filter(|sql| !sql.is_empty()).unwrap_or_else(|| "1".into()));
        Some(format!(
            "SELECT {}, NULL, 0 {sign} {amount} FROM (SELECT {} FROM main.{} new), main.{} WHERE ({condition}) AND ({when})",
            self.key_sql(),
            columns.join(", "),
            quote_identifier(&write.trigger.table),
            quote_identifier(&self.table),
        ))
    }

    /// Returns the qualified columns of the key, with commas.
    pub fn key_sql(&self) -> String {
        Vec::from_iter(self.key.iter().map(|name| qualified(&self.table, name))).join(", ")
    }

    /// Returns `k0, k1, ...`, with one name for each column of the key.
    pub fn key_aliases(&self) -> String {
        Vec::from_iter((0..self.key.len()).map(|n| format!("k{n}"))).join(", ")
    }

    /// Returns a query of each row's key, its stored value, and its recomputed value.
    pub fn query(&self) -> Option<String> {
        let (table, stored, key) =
            (quote_identifier(&self.table), qualified(&self.table, &self.column), self.key_aliases());
        let rows = |counted: &str| format!("SELECT {}, {stored}, {counted} FROM main.{table}", self.key_sql());
        match &self.method {
            Method::Increments { queries, .. } => Some(format!(
                "WITH maniac_amounts({key}, stored, amount) AS ({} UNION ALL {}) \
                 SELECT {key}, max(stored), sum(amount) FROM maniac_amounts GROUP BY {key}",
                rows("0"),
                queries.join(" UNION ALL "),
            )),
            Method::Formula(expression) => Some(rows(expression)),
            Method::Unknown => None,
        }
    }
}

/// Returns the assigned aggregate, with the counter's own row in place of the firing row.
fn formula(write: &Assignment<'_>) -> Option<Method> {
    write
        .condition
        .filter(|_| is_aggregate(write.value) && write.increment().is_none() && !is_volatile(write.value))?;
    let own =
        |column| write.equalities().find(|(_, row)| *row == column).map(|(own, _)| qualified(&write.table.name, &own));
    render(write.value, own).map(Method::Formula)
}

fn is_volatile(tokens: &[Token<'_>]) -> bool {
    tokens.iter().any(|token| VOLATILE.contains(&token.unquoted().to_ascii_lowercase().as_str()))
}

fn qualified(table: &str, column: &str) -> String {
    format!("{}.{}", quote_identifier(table), quote_identifier(column))
}

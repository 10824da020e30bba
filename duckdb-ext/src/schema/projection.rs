//! How a mapped table is made of the source's rows.
//!
//! ```text
//!   orders          id, customer, note, created           rename id, exclude note, computed day = "created::DATE"
//!   orders_facts    order_id, customer, created, day      SELECT "id", "customer", "created", TRY((created::DATE))
//! ```
//!
//! `mapped_table` makes one of a mapping.

use std::collections::BTreeSet;

use super::layout::{Layout, listed};
use super::mapping::History;
use super::names::quote;
use crate::literals::quote_text;

/// The column in which the source's rows bring their key, as people read it.
pub const KEY_COLUMN: &str = "_maniac_key";

#[derive(Clone, Debug, PartialEq)]
pub struct Projection {
    /// What expressions call the source's columns, in their order.
    pub inputs: Vec<String>,
    pub shown: Vec<Shown>,
    /// What is true for the rows that the table has.
    pub condition: Option<String>,
    /// Those of the inputs that the table is made of, in lower case.
    pub needed: BTreeSet<String>,
    /// The names that its expressions read, in lower case.
    pub read: BTreeSet<String>,
    pub layout: Layout,
    pub history: Option<History>,
}

/// A column of the mapped table.
#[derive(Clone, Debug, PartialEq)]
pub struct Shown {
    pub name: String,
    pub expression: String,
    /// Not a column of the source as it is.
    pub is_computed: bool,
    /// As DuckDB calls it; empty until that is known.
    pub data_type: String,
}

impl Projection {
    /// The table's rows, from those of the source, as `c0`, `c1` and so on: to be put behind FROM.
    pub fn rows_of(&self, from: &str) -> String {
        self.named(from, (0..self.shown.len()).map(|place| format!("c{place}")).collect())
    }

    /// What a statement that fills a native table with those rows ends in: the order in which they are to lie there.
    pub fn order(&self) -> Option<String> {
        let order = listed(&self.layout.order, |place| format!("c{place}"));
        (!order.is_empty()).then(|| format!(" ORDER BY {order}"))
    }

    /// What a lake is told of the layout, to be put behind ALTER TABLE and the table's name.
    pub fn lake_layout(&self) -> Vec<String> {
        let Layout { partitions, order } = &self.layout;
        let terms = [("PARTITIONED", partitions), ("SORTED", order)].into_iter().filter(|(_, terms)| !terms.is_empty());
        terms
            .map(|(what, terms)| format!("SET {what} BY ({})", listed(terms, |place| quote(&self.shown[place].name))))
            .collect()
    }

    /// The same with the names that the columns have.
    pub fn table_of(&self, from: &str) -> String {
        let names = self.shown.iter().map(|column| quote(&column.name)).collect();
        format!("(FROM {})", self.named(from, names))
    }

    fn named(&self, from: &str, names: Vec<String>) -> String {
        // What expressions have in common DuckDB 1.5 computes once, and not within their TRY; but it looks into no CASE. The key is
        // always shown.
        let known = self.shown.iter().find(|column| !column.is_computed).map_or("true", |column| &column.expression);
        let values = self.shown.iter().map(|column| match column.is_computed {
            true => format!("CASE WHEN ({known} IS NULL) IS NOT NULL THEN {} END", tried(&column.expression)),
            false => column.expression.clone(),
        });
        let values = values.collect::<Vec<_>>().join(", ");
        let condition = self.condition().map(|condition| format!(" WHERE {}", tried(&condition)));
        format!("(SELECT {values} FROM {from}{}) AS shown({})", condition.unwrap_or_default(), names.join(", "))
    }

    /// The condition as a BOOLEAN, which it may be only for some rows.
    pub fn condition(&self) -> Option<String> {
        self.condition.as_ref().map(|condition| format!("({condition}\n)::BOOLEAN"))
    }

    /// A query for the values that can't be computed, as the rejects have them: a row's key, the column and the reason. `None` if
    /// nothing is computed.
    pub fn failures(&self, from: &str) -> Option<String> {
        let shown = self.condition().as_deref().map_or("true".to_string(), tried);
        let computed = self.shown.iter().filter(|column| column.is_computed);
        let mut failures: Vec<(String, String, String)> = computed
            .map(|column| {
                let reason = format!("{} fails on this row", column.expression.trim());
                (format!("{} AND {shown}", failed(&column.expression)), quote_text(&column.name), quote_text(&reason))
            })
            .collect();
        if let (Some(written), Some(condition)) = (&self.condition, self.condition()) {
            let reason = format!("{} fails on this row, which is left out", written.trim());
            failures.push((failed(&condition), "NULL".to_string(), quote_text(&reason)));
        }
        if failures.is_empty() {
            return None;
        }
        let any = failures.iter().map(|(failed, ..)| format!("({failed})")).collect::<Vec<_>>().join(" OR ");
        let told = failures.iter().map(|(failed, column, reason)| {
            format!("CASE WHEN {failed} THEN {{'column': {column}::VARCHAR, 'reason': {reason}}} END")
        });
        let told = told.collect::<Vec<_>>().join(", ");
        Some(format!(
            "SELECT key, told.column AS column_name, told.reason AS reason \
             FROM (SELECT {KEY_COLUMN} AS key, unnest([{told}]) AS told FROM {from} WHERE {any}) WHERE told IS NOT NULL"
        ))
    }
}

/// An expression's value, NULL where it fails. Its text may end in a comment.
pub fn tried(expression: &str) -> String {
    format!("TRY(({expression}\n))")
}

/// Whether it fails: IS NULL never gives NULL itself.
fn failed(expression: &str) -> String {
    format!("TRY(({expression}\n) IS NULL) IS NULL")
}

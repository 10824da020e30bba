//! What a view is made of, and how it is kept: its class with the reason, and the texts that statements are built from.
//!
//! A view's query is taken apart into *joined rows* and what becomes of them:
//!
//! ```text
//!   SELECT c.region, count(*), sum(o.amount) FROM orders o JOIN customers c ON .. GROUP BY c.region
//!
//!   joined rows   r0 = c.region, r1 = o.amount      what a change adds and takes away, see `change`
//!   Sums          k0 = r0, n, c1, s1                rows per group, values and sums: the table that is kept
//!   shown         k0, n, CASE WHEN c1 > 0 THEN s1   a view of DuckDB's with the query's columns
//! ```

use super::column::{Column, stored_kind};
use super::select::TOKEN;
use super::source::Source;
use super::sums::{Sums, What};
use crate::schema::{MirrorColumn, MirrorTable, quote};
use crate::target::Target;

/// What a change of a view's tables costs.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Class {
    /// What changed is added and taken away.
    Additive,
    /// The groups that it touches are computed anew.
    Groups,
    /// Everything would be.
    Whole,
    /// Nothing: no rows are kept, and whoever reads the view runs its query.
    Query,
}

impl Class {
    pub fn name(self) -> &'static str {
        match self {
            Class::Additive => "additive",
            Class::Groups => "groups",
            Class::Whole => "whole",
            Class::Query => "query",
        }
    }
}

/// Tables joined, and what is read of each joined row.
#[derive(Clone, Debug, PartialEq)]
pub struct Joined {
    pub sources: Vec<Source>,
    pub from: String,
    pub filter: Option<String>,
    pub row: Vec<String>,
}

/// What becomes of the joined rows.
#[derive(Clone, Debug, PartialEq)]
pub enum Shape {
    /// Each is a row of the view.
    Rows,
    /// They are the keys of groups, which have these columns.
    Groups { columns: Vec<String>, having: Option<String>, keys: Vec<usize> },
    /// The first of their columns are the keys of groups, the others are counted and summed.
    Sums(Sums),
    /// They are not known: the query is run anew now and then.
    Whole,
}

#[derive(Clone, Debug, PartialEq)]
pub struct Plan {
    pub class: Class,
    pub reason: String,
    /// The query, with `TOKEN`s for the tables, which are `reads`.
    pub(super) query: String,
    pub reads: Vec<String>,
    pub columns: Vec<Column>,
    /// One for each part of a union.
    pub joined: Vec<Joined>,
    pub shape: Shape,
}

/// Puts tables in the place of `TOKEN`s.
pub fn fill(text: &str, table: &dyn Fn(usize) -> String) -> String {
    let mut parts = text.split(TOKEN);
    let mut filled = parts.next().unwrap_or_default().to_string();
    for part in parts {
        let digits = part.bytes().take_while(u8::is_ascii_digit).count();
        let (number, rest) = part.split_at(digits);
        filled.push_str(&number.parse().map_or(String::new(), table));
        filled.push_str(rest);
    }
    filled
}

impl Joined {
    /// The joined rows as they are now, which may be those that meet a condition.
    pub fn rows(&self, target: &Target, condition: Option<&str>) -> String {
        self.select(&self.columns("1"), &|at| target.table(&self.sources[at].table), condition)
    }

    /// What is read of each row, `r0`, `r1` and so on, and how often it is there, `w`.
    pub fn columns(&self, weight: &str) -> String {
        let columns = self.row.iter().enumerate().map(|(at, text)| format!("{text} AS r{at}, "));
        format!("{}{weight} AS w", columns.collect::<String>())
    }

    /// A SELECT from the joined tables, with another condition if there is one.
    pub fn select(&self, list: &str, table: &dyn Fn(usize) -> String, condition: Option<&str>) -> String {
        let filter = self.filter.as_deref().into_iter().chain(condition).collect::<Vec<_>>().join(" AND ");
        let filter = if filter.is_empty() { filter } else { format!(" WHERE {filter}") };
        format!("SELECT {list} {}{filter}", fill(&self.from, table))
    }

    /// Whether the conditions of its joins have a column's name in their text.
    pub fn names(&self, table: &str, column: &str) -> bool {
        let mut sources = self.sources.iter().filter(|source| source.table == table);
        sources.any(|source| {
            let from = self.from.replace('"', "");
            from.contains(&format!("{}.{column}", source.alias)) || from.contains(&format!("USING ({column})"))
        })
    }

    /// Whether a LEFT JOIN has the table on its right, so that its new rows take away those that had none.
    fn is_optional(&self, table: &str) -> bool {
        self.sources.iter().any(|source| source.table == table && source.link.is_some())
    }
}

impl Plan {
    /// What the view shows, computed from its tables as they are.
    pub fn query(&self, target: &Target) -> String {
        fill(&self.query, &|at| target.table(&self.reads[at]))
    }

    pub fn reads(&self, table: &str) -> bool {
        self.reads.iter().any(|read| read == table)
    }

    /// Whether new rows of the table may take others away.
    pub fn is_optional(&self, table: &str) -> bool {
        self.joined.iter().any(|joined| joined.is_optional(table))
    }

    /// The joined rows as they are now.
    pub fn rows(&self, target: &Target) -> String {
        self.joined.iter().map(|joined| joined.rows(target, None)).collect::<Vec<_>>().join(" UNION ALL ")
    }

    /// The view as a table that others read: its keys tell which of its rows belong together.
    pub fn as_table(&self, name: &str) -> MirrorTable {
        let column = |column: &Column| MirrorColumn { name: column.name.clone(), ..MirrorColumn::default() };
        MirrorTable {
            source: String::new(),
            name: name.to_string(),
            columns: self.columns.iter().map(column).collect(),
            key: self.keys(),
            key_is_rowid: false,
            projection: None,
        }
    }

    /// The places of the columns by which the view's rows are found: those of its groups, or all.
    pub fn keys(&self) -> Vec<usize> {
        match &self.shape {
            Shape::Rows | Shape::Whole => (0..self.columns.len()).collect(),
            Shape::Groups { keys, .. } => keys.clone(),
            Shape::Sums(sums) => sums.places.clone(),
        }
    }

    /// Why the target can't keep its table, if it can't.
    pub fn misfit(&self, target: &Target) -> Option<&'static str> {
        let kinds: Vec<&String> = match &self.shape {
            Shape::Sums(sums) => sums.kept_values().collect(),
            _ => self.columns.iter().map(|column| &column.kind).collect(),
        };
        kinds.into_iter().filter(|_| target.lake).find_map(|kind| Target::lake_refuses(stored_kind(target, kind)))
    }

    /// Whether its rows, or what is kept for them, have floating-point numbers.
    pub fn has_fractions(&self) -> bool {
        matches!(&self.shape, Shape::Sums(sums) if sums.parts.iter().any(|part| part.what == What::Average))
            || self.columns.iter().any(|column| matches!(column.kind.as_str(), "DOUBLE" | "FLOAT"))
    }

    /// The table that is kept, by the view's name: the view itself, or what a view of DuckDB's shows the columns of.
    pub fn kept_in(&self, name: &str, target: &Target) -> String {
        match self.shown(name, target) {
            Some(_) => self.kept_name(name),
            None => name.to_string(),
        }
    }

    /// The query of a view of DuckDB's over the table that is kept, unless that has the columns itself.
    pub fn shown(&self, name: &str, target: &Target) -> Option<String> {
        if self.class == Class::Query {
            return Some(fill(&self.query, &|at| target.table_in_view(&self.reads[at])));
        }
        let columns = |texts: &mut dyn Iterator<Item = String>| {
            let shown = texts
                .zip(&self.columns)
                .map(|(text, Column { name, kind })| format!("CAST({text} AS {kind}) AS {}", quote(name)));
            shown.collect::<Vec<_>>().join(", ")
        };
        // DuckDB looks for it in the view's own schema first, whatever the database is attached as.
        let kept = quote(&self.kept_name(name));
        match &self.shape {
            Shape::Sums(sums) => {
                let listed = columns(&mut sums.shown.iter().cloned());
                let having = sums.having.as_ref().map_or(String::new(), |having| format!(" WHERE {having}"));
                Some(format!("SELECT {listed} FROM (SELECT {} FROM {kept}){having}", sums.values()))
            }
            Shape::Rows | Shape::Groups { .. } | Shape::Whole => {
                let changed = self.columns.iter().any(|column| stored_kind(target, &column.kind) != column.kind);
                let listed = || columns(&mut self.columns.iter().map(|column| quote(&column.name)));
                changed.then(|| format!("SELECT {} FROM {kept}", listed()))
            }
        }
    }

    /// A table whose counts mean something else has another name, so that it is not taken for the other kind.
    fn kept_name(&self, name: &str) -> String {
        let is_split = matches!(&self.shape, Shape::Sums(sums) if sums.is_split);
        format!("_maniac_{}_{name}", if is_split { "sums" } else { "view" })
    }
}

#[cfg(test)]
mod tests {
    use super::fill;

    #[test]
    fn tables_take_the_place_of_tokens() {
        let filled = fill("FROM _maniac_source_1 AS o JOIN _maniac_source_10 AS i", &|at| format!("<{at}>"));
        assert_eq!(filled, "FROM <1> AS o JOIN <10> AS i");
    }
}

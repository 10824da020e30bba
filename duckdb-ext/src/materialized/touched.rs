//! Which groups or rows a change touches, as a condition in a statement's own text: DuckDB passes over the parts of a table that
//! can't have them, which it does not for a join.

use std::collections::HashMap;

use super::column::Column;
use crate::error::Result;
use crate::host::{Session, TextRow};
use crate::schema::quote_text;
use crate::target::KeyFilter;

/// More are found by a join.
const LISTED: usize = 1_000;
/// So many rows are read as they are: for those, DuckDB takes longer to set up groups.
const FEW: usize = 100;
/// Integers that are no further apart on average are asked for by their range, which costs less than a list of them.
const CLOSE: u64 = 2_000;
/// Types whose text is read back as the same value.
const READ_BACK: [&str; 18] = [
    "BOOLEAN",
    "TINYINT",
    "SMALLINT",
    "INTEGER",
    "BIGINT",
    "HUGEINT",
    "UTINYINT",
    "USMALLINT",
    "UINTEGER",
    "UBIGINT",
    "DOUBLE",
    "FLOAT",
    "VARCHAR",
    "DATE",
    "TIME",
    "TIMESTAMP",
    "UUID",
    "BLOB",
];

/// The values of some columns in a relation.
pub struct Touched {
    relation: String,
    columns: Vec<Column>,
    /// By column, with whether NULL is among them; `None` if they are too many, or can't be written.
    lists: Option<Vec<(Vec<String>, bool)>>,
    /// In the place of the lists, for `pruning`: the values of the first column.
    filter: Option<KeyFilter>,
    /// Whether more rows of one of them may have gone than come, if that is known.
    pub has_shrunk: Option<bool>,
}

impl Touched {
    /// Those that a join finds.
    pub fn joined(relation: &str, columns: Vec<Column>) -> Touched {
        Touched { relation: relation.to_string(), columns, lists: None, filter: None, has_shrunk: None }
    }

    /// `None` if there are none.
    pub fn find(session: &Session, relation: &str, columns: Vec<Column>) -> Result<Option<Touched>> {
        let rows =
            session.query(&format!("SELECT DISTINCT {} FROM {relation} LIMIT {}", texts(&columns), LISTED + 1))?;
        Ok(Touched::of(relation, columns, &rows))
    }

    /// The same of joined rows that have come and gone.
    pub fn find_changed(session: &Session, relation: &str, columns: Vec<Column>) -> Result<Option<Touched>> {
        let rows =
            session.query(&format!("SELECT {}, w::VARCHAR FROM {relation} LIMIT {}", texts(&columns), FEW + 1))?;
        if rows.len() > FEW {
            return Touched::find(session, relation, columns);
        }
        let mut grown: HashMap<&[Option<String>], i64> = HashMap::new();
        for (weight, keys) in rows.iter().filter_map(|row| row.split_last()) {
            *grown.entry(keys).or_default() += weight.as_ref().and_then(|weight| weight.parse().ok()).unwrap_or(0);
        }
        let has_shrunk = Some(grown.values().any(|grown| *grown < 0));
        Ok(Touched::of(relation, columns, &rows).map(|touched| Touched { has_shrunk, ..touched }))
    }

    fn of(relation: &str, columns: Vec<Column>, rows: &[TextRow]) -> Option<Touched> {
        if rows.is_empty() {
            return None;
        }
        let can_be_listed = rows.len() <= LISTED
            && columns.iter().all(|column| can_be_read_back(&column.kind))
            && !rows.iter().flatten().flatten().any(|text| text.contains('\0'));
        let lists = can_be_listed.then(|| {
            let of_column = |(at, column): (usize, &Column)| {
                let mut values: Vec<&str> = rows.iter().filter_map(|row| row[at].as_deref()).collect();
                values.sort_unstable();
                values.dedup();
                let values = values.into_iter().map(|value| literal(value, &column.kind));
                (values.collect(), rows.iter().any(|row| row[at].is_none()))
            };
            columns.iter().enumerate().map(of_column).collect()
        });
        Some(Touched { lists, ..Touched::joined(relation, columns) })
    }

    /// With a condition on that column alone, as DuckDB needs it to use an index.
    pub fn by_first_column(mut self) -> Touched {
        self.lists.iter_mut().for_each(|lists| lists.truncate(1));
        self
    }

    /// With a condition that a lake takes into its scan, where that pays.
    pub fn for_lake(self, session: &Session) -> Touched {
        let filter = || {
            let (values, has_null) = self.lists.as_ref()?.first()?;
            let numbers = numbers(values).filter(|_| self.columns[0].kind == "BIGINT" && !has_null)?;
            KeyFilter::pays_in_lake(numbers.iter().copied()).then(|| KeyFilter::of_numbers(session, numbers))?
        };
        Touched { filter: filter(), ..self }
    }

    /// A condition that all of them meet, and perhaps others, on expressions for the columns.
    pub fn pruning(&self, texts: &[String]) -> String {
        match self.filter.as_ref().zip(texts.first()) {
            Some((filter, first)) => filter.condition(first),
            None => self.by_columns(texts, &|values| range(values).unwrap_or_else(|| list(values))),
        }
    }

    /// `among` gives the end of a condition that some values meet.
    fn by_columns(&self, texts: &[String], among: &dyn Fn(&[String]) -> String) -> String {
        let Some(lists) = &self.lists else { return "true".to_string() };
        let conditions =
            texts.iter().zip(lists).map(|(text, (values, has_null))| match (values.as_slice(), has_null) {
                ([], _) => format!("{text} IS NULL"),
                (values, false) => format!("{text} {}", among(values)),
                (values, true) => format!("({text} {} OR {text} IS NULL)", among(values)),
            });
        all(conditions)
    }

    /// A condition that all of them meet, and perhaps others: always the same ones, whatever has the columns.
    pub fn condition(&self, texts: &[String]) -> String {
        if self.lists.is_some() {
            return self.by_columns(texts, &list);
        }
        // A name without its table, as in a lambda, must not find one of the relation's columns.
        let names: Vec<String> = self.columns.iter().map(|column| format!("_maniac_{}", column.name)).collect();
        let renamed = self.columns.iter().zip(&names).map(|(column, name)| format!(", {} AS {name}", column.name));
        let rows = format!("SELECT 1 AS _maniac_one{} FROM {}", renamed.collect::<String>(), self.relation);
        format!("EXISTS (SELECT 1 FROM ({rows}) WHERE {})", same(&names, texts))
    }
}

fn list(values: &[String]) -> String {
    format!("IN ({})", values.join(", "))
}

fn numbers(values: &[String]) -> Option<Vec<i64>> {
    values.iter().map(|value| value.parse().ok()).collect()
}

/// `None` unless they are integers that lie close together.
fn range(values: &[String]) -> Option<String> {
    let numbers = numbers(values)?;
    let (least, greatest) = (*numbers.iter().min()?, *numbers.iter().max()?);
    let are_close = least.abs_diff(greatest) < (numbers.len() as u64 - 1) * CLOSE;
    are_close.then(|| format!("BETWEEN {least} AND {greatest}"))
}

/// What selects the columns as texts.
fn texts(columns: &[Column]) -> String {
    let texts = columns.iter().map(|column| format!("CAST({} AS VARCHAR)", column.name)).collect::<Vec<_>>();
    if texts.is_empty() { "'all'".to_string() } else { texts.join(", ") }
}

pub fn can_be_read_back(kind: &str) -> bool {
    READ_BACK.contains(&kind) || kind.starts_with("DECIMAL(")
}

/// A value from its text.
pub fn literal(value: &str, kind: &str) -> String {
    match kind {
        "BIGINT" | "INTEGER" | "SMALLINT" | "TINYINT" => value.to_string(),
        "VARCHAR" => quote_text(value),
        _ => format!("CAST({} AS {kind})", quote_text(value)),
    }
}

/// The condition that all of some are met.
pub fn all(conditions: impl Iterator<Item = String>) -> String {
    let conditions: Vec<String> = conditions.collect();
    if conditions.is_empty() { "true".to_string() } else { conditions.join(" AND ") }
}

/// The condition that two rows have the same values, NULL being one.
pub fn same(a: &[String], b: &[String]) -> String {
    all(a.iter().zip(b).map(|(a, b)| format!("{a} IS NOT DISTINCT FROM {b}")))
}

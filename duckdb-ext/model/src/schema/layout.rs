//! The partitioning, sort order and indexes of a mapped table.

use std::collections::BTreeSet;

use super::mapping::{Mapping, MappingError};
use crate::sql::{Joined, Name, Sql, ident, sql};

/// How a mapped table is stored. Its terms refer to the output columns by position.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Layout {
    /// The partition keys, which apply only in lakes.
    pub partitions: Vec<Term>,
    /// The sort keys.
    pub order: Vec<Term>,
    /// The positions of the columns that have a secondary index.
    pub indexes: BTreeSet<usize>,
}

/// A partition key or sort key: a column index with its surrounding SQL, as in `year("day")`.
#[derive(Clone, Debug, PartialEq)]
pub struct Term {
    before: Sql,
    column: usize,
    after: &'static str,
}

/// The partition transforms for dates and timestamps.
const PARTS: [&str; 4] = ["year", "month", "day", "hour"];
/// The types that DuckDB cannot index, apart from lists and arrays.
const UNINDEXABLE: [&str; 6] = ["STRUCT", "TUPLE", "MAP", "UNION", "VARIANT", "INTERVAL"];

impl Layout {
    /// Resolves a mapping's partition keys, sort keys and indexes against the output columns.
    ///
    /// # Errors
    /// Fails if a term is malformed, or names a column that is not among `names`.
    pub fn of(mapping: &Mapping, names: &[&Name]) -> Result<Layout, MappingError> {
        let mut layout = Layout::default();
        for text in &mapping.partition_by {
            let term = partition(text.trim(), names)
                .map_err(|message| MappingError::new("partition_by", message))?;
            layout.partitions.push(term);
        }
        for text in &mapping.sort_by {
            let term = ordered(text.trim(), names)
                .map_err(|message| MappingError::new("sort_by", message))?;
            layout.order.push(term);
        }
        for text in &mapping.indexes {
            let column =
                indexed(text, names).map_err(|message| MappingError::new("indexes", message))?;
            layout.indexes.insert(column);
        }
        Ok(layout)
    }

    /// Returns the positions of the columns of which each partition has only a range of values.
    /// That excludes a column whose hash chooses the partition.
    pub fn range_partitioned(&self) -> BTreeSet<usize> {
        let terms = self.partitions.iter();
        let by_range = terms.filter(|term| !term.before.starts_with("bucket("));
        by_range.map(|term| term.column).collect()
    }

    /// Checks the layout against the names and types of the output columns.
    ///
    /// # Errors
    /// Fails if a time transform is applied to a column of another type, which DuckLake would
    /// report only when it writes a file. Also fails if DuckDB cannot index an indexed column.
    pub fn check_types(&self, outputs: &[(&Name, Sql)]) -> Result<(), MappingError> {
        for Term { before, column, .. } in &self.partitions {
            let (name, data_type) = &outputs[*column];
            let is_time = ["DATE", "TIMESTAMP"]
                .iter()
                .any(|time| data_type.starts_with(time));
            let has_time_transform = PARTS.iter().any(|part| before.starts_with(part));
            if has_time_transform && !is_time {
                let message = format!(
                    "{before}{name}) needs a DATE or a TIMESTAMP, and {name} is {data_type}"
                );
                return Err(MappingError::new("partition_by", message));
            }
        }

        for (name, data_type) in self.indexes.iter().map(|column| &outputs[*column]) {
            let is_list = data_type.ends_with(']');
            if is_list
                || UNINDEXABLE
                    .iter()
                    .any(|prefix| data_type.starts_with(prefix))
            {
                let message = format!(
                    "{name} is {data_type}, which DuckDB cannot index: cast it, or omit its index"
                );
                return Err(MappingError::new("indexes", message));
            }
        }
        Ok(())
    }
}

impl Term {
    fn sql(&self, column: &Sql) -> Sql {
        sql!("{}{column}{}", self.before, self.after)
    }
}

/// Returns the list for `SET PARTITIONED BY` of a table with these column names and types.
///
/// # Errors
/// Fails if a term is neither a column nor a transform that suits its column.
pub fn partition_keys(terms: &[String], columns: &[(&Name, Sql)]) -> Result<Sql, MappingError> {
    let names: Vec<&Name> = columns.iter().map(|(name, _)| *name).collect();
    let layout = Layout::of(
        &Mapping {
            partition_by: terms.to_vec(),
            ..Mapping::default()
        },
        &names,
    )?;
    layout.check_types(columns)?;
    Ok(listed(&layout.partitions, |index| ident(names[index])))
}

/// Formats the terms as a list. `name` maps a column index to its name.
pub(crate) fn listed(terms: &[Term], name: impl Fn(usize) -> Sql) -> Sql {
    terms
        .iter()
        .map(|term| term.sql(&name(term.column)))
        .joined(", ")
}

/// Parses a partition key: a column, a time transform such as `year(day)`, or `bucket(16, id)`.
/// `names` are the output columns.
fn partition(text: &str, names: &[&Name]) -> Result<Term, String> {
    if let Some(column) = position(text, names) {
        return Ok(Term {
            before: Sql::default(),
            column,
            after: "",
        });
    }
    let Some((function, column)) = text
        .split_once('(')
        .and_then(|(name, rest)| Some((name, rest.strip_suffix(')')?)))
    else {
        return Err(unknown(text, names));
    };
    let function = function.trim().to_ascii_lowercase();
    let (before, column) = match column.split_once(',') {
        None if let Some(part) = PARTS.into_iter().find(|part| *part == function) => {
            (sql!("{part}("), column)
        }
        Some((count, column))
            if function == "bucket"
                && let Ok(count @ 1..) = count.trim().parse::<u16>() =>
        {
            (sql!("bucket({count}, "), column)
        }
        _ => {
            return Err(format!(
                "{text} is no partition: give a column, or year(column), month(column), day(column), hour(column) or \
                 bucket(16, column)"
            ));
        }
    };
    let column = column.trim();
    Ok(Term {
        before,
        column: position(column, names).ok_or_else(|| unknown(column, names))?,
        after: ")",
    })
}

/// Parses a sort key: a column with an optional `ASC` or `DESC`.
fn ordered(text: &str, names: &[&Name]) -> Result<Term, String> {
    let (column, after) = match text.rsplit_once(' ') {
        Some((column, order)) if order.eq_ignore_ascii_case("desc") => (column.trim(), " DESC"),
        Some((column, order)) if order.eq_ignore_ascii_case("asc") => (column.trim(), " ASC"),
        _ => (text, " ASC"),
    };
    let column = position(column, names).ok_or_else(|| unknown(column, names))?;
    Ok(Term {
        before: Sql::default(),
        column,
        after,
    })
}

/// Returns the position of an indexed column. An index has one column, because DuckDB's lookups use
/// no other kind.
fn indexed(text: &str, names: &[&Name]) -> Result<usize, String> {
    position(text, names).ok_or_else(|| {
        if text.contains([',', '(']) {
            format!("{text} is not one column: index the most selective column, or a computed one")
        } else {
            unknown(text, names)
        }
    })
}

fn position(name: &str, names: &[&Name]) -> Option<usize> {
    names.iter().position(|other| *other == name)
}

fn unknown(name: &str, names: &[&Name]) -> String {
    format!(
        "the table has no column {name}, only {}",
        Name::join(names.iter().copied(), ", ")
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn terms_are_read_or_refused() {
        let shown = [("id", "BIGINT"), ("a day", "DATE"), ("label", "VARCHAR")];
        let shown = shown.map(|(name, of)| (Name::from(name), Sql::new(of)));
        let shown = shown.each_ref().map(|(name, of)| (name, of.clone()));
        let names = shown.each_ref().map(|(name, _)| *name);
        let named = |position: usize| ident(names[position]);
        let layout = |partition: &str, sort: &str| {
            let lists = [partition, sort].map(|text| text.split(';').map(str::to_string).collect());
            let [partition_by, sort_by] = lists;
            Layout::of(
                &Mapping {
                    partition_by,
                    sort_by,
                    ..Mapping::default()
                },
                &names,
            )
        };
        let read = layout("Year( a day );bucket(16, ID);label", "a day desc;label").unwrap();
        assert_eq!(
            listed(&read.partitions, named),
            r#"year("a day"), bucket(16, "id"), "label""#
        );
        assert_eq!(listed(&read.order, named), r#""a day" DESC, "label" ASC"#);
        assert_eq!(read.check_types(&shown), Ok(()));
        let message = layout("year(label)", "id")
            .unwrap()
            .check_types(&shown)
            .unwrap_err()
            .message;
        assert_eq!(
            message,
            "year(label) needs a DATE or a TIMESTAMP, and label is VARCHAR"
        );
        for (partition, sort, key) in [
            ("week(a day)", "id", "partition_by"),
            ("bucket(0, id)", "id", "partition_by"),
            ("bucket(id)", "id", "partition_by"),
            ("year(day)", "id", "partition_by"),
            ("day", "id", "partition_by"),
            ("id", "day", "sort_by"),
        ] {
            assert_eq!(
                layout(partition, sort).unwrap_err().key,
                key,
                "{partition}; {sort}"
            );
        }
    }
}

//! Mappings as the user wrote them. `mapped_table` resolves them against a table.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::fmt;
use std::marker::PhantomData;

use schemars::{JsonSchema, Schema, SchemaGenerator};
use serde::de::{MapAccess, Visitor};
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use super::conversion::is_conversion;
use super::selection::Selection;
use crate::source::TableChange;
use crate::sql::Name;

/// A transformation of one table: selected, renamed and computed columns, and a row filter.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, default)]
pub struct Mapping {
    /// The table's name in the mirror. The default is its name in the source.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub target: Option<String>,
    /// Another schema that shows the table too, through a view. It is created if it is missing.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub schema: Option<String>,
    /// The columns to show, as names or as patterns such as `addr*`. By default, all are shown. The
    /// columns of the primary key are always shown.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub columns: Vec<String>,
    /// The columns to leave out, in the same form as `columns`. The columns of the primary key
    /// cannot be left out.
    #[serde(rename = "exclude_columns", skip_serializing_if = "Vec::is_empty")]
    pub exclude: Vec<String>,
    /// An expression in DuckDB's SQL that is true for the rows to show. A row for which it fails
    /// with an error is left out. By default, all rows are shown.
    #[serde(rename = "filter", skip_serializing_if = "Option::is_none")]
    pub condition: Option<String>,
    /// The keys by which a lake partitions the table's files. A key is a column of the mapped
    /// table, the `year`, `month`, `day` or `hour` of one, as in `year(created)`, or
    /// `bucket(n, column)`, which spreads the rows over n partitions.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub partition_by: Vec<String>,
    /// Columns of the mapped table, with `DESC` or without, in whose order its rows are written. A
    /// lake sorts each file. A native table has this order when it is copied, and rows that change
    /// later are appended.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub sort_by: Vec<String>,
    /// Columns of the mapped table that each get a secondary index in a native mirror. In lakes and
    /// tiers, use `sort_by` instead.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub indexes: Vec<String>,
    /// The name of a table that keeps every version of each row, with the times and versions
    /// between which it was valid.
    #[serde(rename = "history_table", skip_serializing_if = "Option::is_none")]
    pub history: Option<String>,
    /// The name of a table that keeps the last version of each row, also of a deleted one. It needs
    /// a primary key, and cannot be combined with `history_table`.
    #[serde(rename = "soft_delete_table", skip_serializing_if = "Option::is_none")]
    pub soft_deletes: Option<String>,
    /// What becomes of the old values that the history has of a column which this mapping leaves out
    /// or masks. Without this option, a mapping that begins to do so is refused.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub history_values: Option<HistoryValues>,
    /// Whether the mapping may conceal a column that earlier snapshots of the mirror's lake have.
    /// They keep its values until they expire, or until `maniac_erase`. The default is `false`.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub keep_snapshots: bool,
    /// The new names of columns, by their names in the source, as in `{id: 'order_id'}`.
    #[serde(skip_serializing_if = "Pairs::is_empty")]
    pub rename: Pairs,
    /// Further columns, each with the expression that gives its value, as in
    /// `{order_date: 'created::DATE'}`. One with the name of an existing column replaces it, but a
    /// column of the primary key cannot be replaced. If an expression fails, the value is NULL.
    #[serde(skip_serializing_if = "Pairs::is_empty")]
    pub computed: Pairs,
    /// The number of the source's last columns that follow the computed ones. This is not an
    /// option: the [`Lineage`](super::Lineage) sets it.
    #[serde(skip)]
    pub appended_columns: usize,
}

/// What becomes of a history's old values of a column that its mapping no longer shows.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum HistoryValues {
    /// The history keeps them.
    Keep,
    /// The history loses them for good.
    Erase,
}

impl Mapping {
    /// Returns true unless the mapping conceals a source column, by leaving it out or masking it.
    pub fn shows(&self, column: &str) -> bool {
        self.chosen().has(column) && !self.masks(column)
    }

    /// Returns true if the mapping shows a column without listing, renaming or converting it by its
    /// exact name.
    pub fn shows_unnamed(&self, column: &str) -> bool {
        let is_named = self.chosen().includes_by_name(column)
            || self.rename.get(column).is_some()
            || self.computed.get(column).is_some();
        self.shows(column) && !is_named
    }

    /// Returns true if the mapping replaces a source column by more than a conversion.
    pub fn masks(&self, column: &str) -> bool {
        let expression = self.computed.get(column);
        expression.is_some_and(|expression| !is_conversion(expression, column))
    }

    /// Returns true if `columns` or `exclude_columns` leaves some name out.
    pub(super) fn restricts_columns(&self) -> bool {
        self.chosen().restricts()
    }

    /// Returns the selection of source columns. Key columns are included regardless.
    pub fn chosen(&self) -> Selection {
        // `Selection` matches any names against patterns, so its `tables` are columns here.
        Selection {
            tables: self.columns.clone(),
            exclude: self.exclude.clone(),
        }
    }

    /// Returns true if the mapping has a history table or a soft-delete table.
    pub fn has_history(&self) -> bool {
        self.history.is_some() || self.soft_deletes.is_some()
    }

    /// Returns the history table or soft-delete table.
    ///
    /// # Errors
    /// Fails if the mapping names both.
    pub fn history(&self) -> Result<Option<History>, MappingError> {
        match (self.history.clone(), self.soft_deletes.clone()) {
            (Some(_), Some(_)) => {
                let message = "a history has the deleted rows too, where is_last is true: leave one of the two out";
                Err(MappingError::new("soft_delete_table", message))
            }
            (Some(name), None) => Ok(Some(History {
                name: name.into(),
                kind: HistoryKind::Versions,
            })),
            (None, name) => Ok(name.map(|name| History {
                name: name.into(),
                kind: HistoryKind::SoftDeletes,
            })),
        }
    }

    /// Returns each expression with the name of its option.
    pub fn expressions(&self) -> impl Iterator<Item = (String, &str)> {
        let computed = self
            .computed
            .0
            .iter()
            .map(|(name, expression)| (format!("computed.{name}"), expression.as_str()));
        computed.chain(
            self.condition
                .as_deref()
                .map(|condition| ("filter".to_string(), condition)),
        )
    }
}

/// The rows that a [`History`] keeps.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum HistoryKind {
    /// A *history table* keeps every version of each row.
    Versions,
    /// A *soft-delete table* keeps the last version of deleted rows beside the current ones.
    SoftDeletes,
}

/// A table that keeps earlier or deleted rows of a mapped table.
///
/// The code that treats both [kinds](HistoryKind) alike calls either a history table.
#[derive(Clone, Debug)]
pub struct History {
    /// The name in the mirror.
    pub name: Name,
    /// The rows that it keeps.
    pub kind: HistoryKind,
}

/// Equal definitions also spell their names alike, because a mirror shows the spelling.
impl PartialEq for History {
    fn eq(&self, other: &History) -> bool {
        let History { name, kind } = self;
        name.is_spelled(&other.name) && *kind == other.kind
    }
}

impl History {
    /// Returns the name of the mapping option that declares the table.
    pub fn key(&self) -> &'static str {
        match self.kind {
            HistoryKind::Versions => "history_table",
            HistoryKind::SoftDeletes => "soft_delete_table",
        }
    }
}

/// The reason why a mapping cannot be applied to its table.
#[derive(Clone, Debug, PartialEq)]
pub struct MappingError {
    /// The offending option.
    pub key: String,
    /// The explanation.
    pub message: String,
}

impl MappingError {
    /// Creates an error for the option `key`.
    pub fn new(key: impl Into<String>, message: impl Into<String>) -> MappingError {
        MappingError {
            key: key.into(),
            message: message.into(),
        }
    }
}

/// The mappings of a mirror, by the tables' names in the source. Tables without one are shown as
/// they are.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(transparent)]
pub struct Mappings(BTreeMap<String, Mapping>);

impl Mappings {
    /// Returns true if no table is mapped.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns the source table names with their mappings.
    pub fn iter(&self) -> impl Iterator<Item = (&str, &Mapping)> {
        self.0
            .iter()
            .map(|(table, mapping)| (table.as_str(), mapping))
    }

    /// Returns a table's mapping, ignoring ASCII case.
    pub fn get(&self, table: &str) -> Option<&Mapping> {
        self.iter()
            .find(|(name, _)| name.eq_ignore_ascii_case(table))
            .map(|(_, mapping)| mapping)
    }

    /// Returns true if a table's mapping shows a column, or if the table has no mapping.
    pub fn shows(&self, table: &str, column: &str) -> bool {
        self.get(table).is_none_or(|mapping| mapping.shows(column))
    }

    /// Returns the history table or soft-delete table of a table's mapping.
    pub fn history_of(&self, table: &str) -> Option<History> {
        self.get(table)?.history().ok()?
    }

    /// Returns the table whose mapping has the history or soft-delete table with this name.
    pub fn with_history(&self, history: &str) -> Option<(&str, &Mapping)> {
        self.iter().find(|(table, _)| {
            let own = self.history_of(table);
            own.is_some_and(|own| own.name == history)
        })
    }

    /// Returns the history tables and soft-delete tables of all mappings.
    pub fn histories(&self) -> impl Iterator<Item = History> {
        self.0
            .values()
            .filter_map(|mapping| mapping.history().ok()?)
    }

    /// Sets a table's mapping. An empty mapping removes it.
    pub fn set(&mut self, table: &str, mapping: Mapping) {
        self.take(table);
        if mapping != Mapping::default() {
            self.0.insert(table.to_string(), mapping);
        }
    }

    /// Returns these mappings, and those of `others` for the tables that these do not name.
    #[must_use]
    pub fn over(&self, mut others: Mappings) -> Mappings {
        for (table, mapping) in self.iter() {
            others.set(table, mapping.clone());
        }
        others
    }

    /// Returns the mappings without their history tables and soft-delete tables.
    pub fn without_histories(&self) -> Mappings {
        let mut without = Mappings::default();
        for (table, mapping) in self.iter() {
            without.set(
                table,
                Mapping {
                    history: None,
                    soft_deletes: None,
                    history_values: None,
                    ..mapping.clone()
                },
            );
        }
        without
    }

    fn take(&mut self, table: &str) -> Option<Mapping> {
        let name = self
            .0
            .keys()
            .find(|name| name.eq_ignore_ascii_case(table))?
            .clone();
        self.0.remove(&name)
    }

    /// Returns the mappings under the new names of their tables, or `None` if no mapped table was
    /// renamed.
    pub(crate) fn renamed(&self, changes: &[TableChange]) -> Option<Mappings> {
        let mut renames: Vec<(&str, &str)> = Vec::new();
        for change in changes {
            if let (Some(before), Some(after)) = (&change.before, &change.after)
                && !before.is_spelled(&after.name)
                && self.get(before).is_some()
            {
                renames.push((before, &after.name));
            }
        }
        if renames.is_empty() {
            return None;
        }

        // All mappings are removed first, because tables may swap names.
        let mut mappings = self.clone();
        let mut moved = Vec::new();
        for (before, after) in renames {
            if let Some(mapping) = mappings.take(before) {
                moved.push((after, mapping));
            }
        }
        for (after, mapping) in moved {
            // A mapping that was already written for the new name takes precedence.
            if mappings.get(after).is_none() {
                mappings.set(after, mapping);
            }
        }
        Some(mappings)
    }
}

/// A map that preserves the order in which its entries were written.
#[derive(Clone, Debug, PartialEq)]
pub struct Pairs<T = String>(pub Vec<(String, T)>);

impl<T> Default for Pairs<T> {
    fn default() -> Pairs<T> {
        Pairs(Vec::new())
    }
}

impl<T> Pairs<T> {
    /// Returns true if there are no entries.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

impl Pairs {
    /// Returns the value for a name, ignoring ASCII case.
    pub fn get(&self, name: &str) -> Option<&str> {
        self.0
            .iter()
            .find(|(key, _)| key.eq_ignore_ascii_case(name))
            .map(|(_, text)| text.as_str())
    }
}

impl<T: JsonSchema> JsonSchema for Pairs<T> {
    fn schema_name() -> Cow<'static, str> {
        BTreeMap::<String, T>::schema_name()
    }

    fn json_schema(generator: &mut SchemaGenerator) -> Schema {
        BTreeMap::<String, T>::json_schema(generator)
    }
}

impl<T: Serialize> Serialize for Pairs<T> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_map(self.0.iter().map(|(name, text)| (name, text)))
    }
}

impl<'de, T: Deserialize<'de>> Deserialize<'de> for Pairs<T> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Pairs<T>, D::Error> {
        struct Entries<T>(PhantomData<T>);
        impl<'de, T: Deserialize<'de>> Visitor<'de> for Entries<T> {
            type Value = Pairs<T>;

            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str("names with a text each")
            }

            fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<Pairs<T>, A::Error> {
                let mut pairs = Vec::new();
                while let Some(pair) = map.next_entry()? {
                    pairs.push(pair);
                }
                Ok(Pairs(pairs))
            }
        }
        deserializer.deserialize_map(Entries(PhantomData))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::source::SourceTable;

    #[test]
    fn mappings_follow_their_tables() {
        let mapping = |target: &str| Mapping {
            target: Some(target.to_string()),
            ..Mapping::default()
        };
        let mut mappings = Mappings::default();
        mappings.set("a", mapping("x"));
        mappings.set("b", mapping("y"));
        let table = |name: &str| SourceTable {
            name: name.into(),
            columns: Vec::new(),
            key: Vec::new(),
            key_is_rowid: true,
            is_virtual: false,
            schema_rowid: 0,
        };
        let change = |before: &str, after: &str| TableChange {
            before: Some(before.into()),
            after: Some(table(after)),
        };

        // Two tables that swap their names keep their mappings.
        let swapped = mappings
            .renamed(&[change("a", "b"), change("b", "a")])
            .unwrap();
        assert_eq!(swapped.get("A"), Some(&mapping("y")));
        assert_eq!(swapped.get("b"), Some(&mapping("x")));

        // Nothing changes unless a table with a mapping gets another name.
        assert_eq!(
            mappings.renamed(&[change("a", "a"), change("c", "d")]),
            None
        );

        // A mapping takes the new spelling of its table's name.
        let respelled = mappings.renamed(&[change("a", "A")]).unwrap();
        assert_eq!(respelled.iter().next(), Some(("A", &mapping("x"))));

        // Setting the default mapping removes the table's entry.
        mappings.set("A", Mapping::default());
        assert_eq!(mappings.iter().count(), 1);
    }
}

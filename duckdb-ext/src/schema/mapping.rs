//! What a table becomes where a mirror shows it in another form: a mapping, as its user has written it. `projection` makes a
//! table of it.

use std::collections::BTreeMap;
use std::fmt;
use std::marker::PhantomData;

use serde::de::{MapAccess, Visitor};
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use super::selection::Selection;
use crate::source::TableChange;

/// A query over one table: some of its columns, and what expressions make of them, in the rows that meet a condition.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct Mapping {
    /// What the table is called in the mirror, if not as in the source.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub target: Option<String>,
    /// Another schema that shows the table too.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub schema: Option<String>,
    /// The columns to show, by names or patterns; none for all.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub columns: Vec<String>,
    /// The columns to leave out, in the same form.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub exclude: Vec<String>,
    /// An expression that is true for the rows to show.
    #[serde(rename = "where", skip_serializing_if = "Option::is_none")]
    pub condition: Option<String>,
    /// Columns of the mapped table, or parts of them, by which its rows lie in partitions.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub partition_by: Vec<String>,
    /// Columns of the mapped table, with `DESC` or without, in whose order its rows are written.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub sort_by: Vec<String>,
    /// The table that has each version of its rows.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub history: Option<String>,
    /// The table that has its rows, and those that were deleted.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub soft_deletes: Option<String>,
    /// Columns' names in the source, and in the mirror.
    #[serde(skip_serializing_if = "Pairs::is_empty")]
    pub rename: Pairs,
    /// Columns' names in the mirror, and the expressions that give their values.
    #[serde(skip_serializing_if = "Pairs::is_empty")]
    pub computed: Pairs,
}

impl Mapping {
    /// The source's columns that it shows, beside those of the key.
    pub fn chosen(&self) -> Selection {
        Selection { tables: self.columns.clone(), exclude: self.exclude.clone() }
    }

    pub fn has_history(&self) -> bool {
        self.history.is_some() || self.soft_deletes.is_some()
    }

    pub fn history(&self) -> Result<Option<History>, Complaint> {
        match (self.history.clone(), self.soft_deletes.clone()) {
            (Some(_), Some(_)) => {
                let message = "a history has the deleted rows too, where is_last is true: leave one of the two out";
                Err(Complaint::new("soft_deletes", message))
            }
            (Some(name), None) => Ok(Some(History { name, has_versions: true })),
            (None, name) => Ok(name.map(|name| History { name, has_versions: false })),
        }
    }

    /// Its expressions, with the keys that they are given by.
    pub fn expressions(&self) -> impl Iterator<Item = (String, &str)> {
        let computed =
            self.computed.0.iter().map(|(name, expression)| (format!("computed.{name}"), expression.as_str()));
        computed.chain(self.condition.as_deref().map(|condition| ("where".to_string(), condition)))
    }
}

/// A table beside a mapped one that keeps what its rows were.
#[derive(Clone, Debug, PartialEq)]
pub struct History {
    pub name: String,
    /// It has each version of a row, and not only the last one.
    pub has_versions: bool,
}

impl History {
    /// The key of the mapping that names it.
    pub fn key(&self) -> &'static str {
        if self.has_versions { "history" } else { "soft_deletes" }
    }
}

/// Why a mapping doesn't fit its table, and the key of the mapping that is to blame.
#[derive(Clone, Debug, PartialEq)]
pub struct Complaint {
    pub key: String,
    pub message: String,
}

impl Complaint {
    pub fn new(key: impl Into<String>, message: impl Into<String>) -> Complaint {
        Complaint { key: key.into(), message: message.into() }
    }
}

/// The mappings of a mirror, by the tables' names in the source. Tables without one are shown as they are.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Mappings(BTreeMap<String, Mapping>);

impl Mappings {
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub fn iter(&self) -> impl Iterator<Item = (&str, &Mapping)> {
        self.0.iter().map(|(table, mapping)| (table.as_str(), mapping))
    }

    pub fn get(&self, table: &str) -> Option<&Mapping> {
        self.iter().find(|(name, _)| name.eq_ignore_ascii_case(table)).map(|(_, mapping)| mapping)
    }

    /// Gives a table a mapping; an empty one shows it as it is.
    pub fn set(&mut self, table: &str, mapping: Mapping) {
        self.take(table);
        if mapping != Mapping::default() {
            self.0.insert(table.to_string(), mapping);
        }
    }

    pub fn without_histories(&self) -> Mappings {
        let mut without = Mappings::default();
        for (table, mapping) in self.iter() {
            without.set(table, Mapping { history: None, soft_deletes: None, ..mapping.clone() });
        }
        without
    }

    fn take(&mut self, table: &str) -> Option<Mapping> {
        let name = self.0.keys().find(|name| name.eq_ignore_ascii_case(table))?.clone();
        self.0.remove(&name)
    }

    /// Takes the mappings of tables that were renamed along; `None` if there are none.
    pub fn renamed(&self, changes: &[TableChange]) -> Option<Mappings> {
        let renamed = changes.iter().filter_map(|change| {
            let (before, after) = (change.before.as_deref()?, &change.after.as_ref()?.name);
            (before != after && self.get(before).is_some()).then_some((before, after))
        });
        let renamed: Vec<(&str, &String)> = renamed.collect();
        let mut mappings = self.clone();
        // All of them first: tables may change names with each other.
        let taken: Vec<Option<Mapping>> = renamed.iter().map(|(before, _)| mappings.take(before)).collect();
        for ((_, after), mapping) in renamed.iter().zip(taken) {
            if let Some(mapping) = mapping.filter(|_| mappings.get(after).is_none()) {
                mappings.set(after, mapping);
            }
        }
        (!renamed.is_empty()).then_some(mappings)
    }
}

/// Names with a text or something else each, in the order in which they were written.
#[derive(Clone, Debug, PartialEq)]
pub struct Pairs<T = String>(pub Vec<(String, T)>);

impl<T> Default for Pairs<T> {
    fn default() -> Pairs<T> {
        Pairs(Vec::new())
    }
}

impl<T> Pairs<T> {
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

impl Pairs {
    pub fn get(&self, name: &str) -> Option<&str> {
        self.0.iter().find(|(known, _)| known.eq_ignore_ascii_case(name)).map(|(_, text)| text.as_str())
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
        let mapping = |target: &str| Mapping { target: Some(target.to_string()), ..Mapping::default() };
        let mut mappings = Mappings::default();
        mappings.set("a", mapping("x"));
        mappings.set("b", mapping("y"));
        let table = |name: &str| SourceTable {
            name: name.to_string(),
            columns: Vec::new(),
            key: Vec::new(),
            key_is_rowid: true,
        };
        let change = |before: &str, after: &str| TableChange { before: Some(before.into()), after: Some(table(after)) };
        let swapped = mappings.renamed(&[change("a", "b"), change("b", "a")]).unwrap();
        assert_eq!((swapped.get("A"), swapped.get("b")), (Some(&mapping("y")), Some(&mapping("x"))));
        assert_eq!(mappings.renamed(&[change("a", "a"), change("c", "d")]), None);
        mappings.set("A", Mapping::default());
        assert_eq!(mappings.iter().count(), 1);
    }
}

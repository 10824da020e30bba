//! Locates the content of a virtual table, as opposed to the index that its module builds.
//!
//! A merge combines that content, because merging the shadow tables row by row would corrupt the
//! index.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::sync::Arc;

use maniac_sql::{Joined, Name, Sql, sql};
use maniac_sqlite_format::{ModuleCall, Schema, Table, TableKind, Token, quote_identifier, tokens};

use super::triggers::feeds;
use crate::conflict::{Conflict, Policy};
use crate::rules::{Rule, Rules};
use crate::trigger::Trigger;

/// The content of a virtual table.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Content {
    /// A document is a row of the shadow table `_content`: FTS5, FTS3 and FTS4.
    Documents { columns: Vec<String> },
    /// R-Tree: an entry is a leaf cell in the shadow table `_node`, with further columns in
    /// `_rowid`.
    Entries {
        columns: Vec<String>,
        coordinates: usize,
        integers: bool,
    },
    /// An index of another table's rows: FTS with the option `content`.
    External { table: Name, rowid: Option<Name> },
    /// The content is not stored, or its format is unknown.
    Opaque,
}

impl Content {
    /// Returns true if the two are equal, and also spell their names alike.
    pub(crate) fn is_spelled_like(&self, other: &Content) -> bool {
        match (self, other) {
            (
                Content::External { table, rowid },
                Content::External {
                    table: other_table,
                    rowid: other_rowid,
                },
            ) => table.is_spelled(other_table) && rowid.as_deref() == other_rowid.as_deref(),
            _ => self == other,
        }
    }
}

pub(crate) struct VirtualTable {
    pub table: Arc<Table>,
    pub content: Content,
    /// The shadow tables in which the module stores the virtual table's data.
    pub storage: Vec<Arc<Table>>,
    /// True if the module is known. Otherwise `storage` is guessed from the prefix of table names.
    pub known: bool,
}

/// The modules whose shadow tables are recognized.
const KNOWN_MODULES: [&str; 7] = [
    "fts3",
    "fts4",
    "fts5",
    "rtree",
    "rtree_i32",
    "geopoly",
    "vec0",
];

/// The possible numbers of coordinates in an R-Tree: two for each of one to five dimensions.
const RTREE_COORDINATES: RangeInclusive<usize> = 2..=10;

/// Virtual table modules that have no shadow tables. A table named `<virtual table>_...` is then an
/// ordinary table, despite its prefix.
const WITHOUT_STORAGE: [&str; 4] = ["fts5vocab", "fts4aux", "fts3tokenize", "csv"];

/// Returns the virtual tables of a schema by their names.
pub(crate) fn virtual_tables(schema: &Schema) -> BTreeMap<Name, VirtualTable> {
    let mut by_name = BTreeMap::new();
    for table in &schema.tables {
        let TableKind::Virtual { module } = &table.kind else {
            continue;
        };
        let module = module.to_ascii_lowercase();
        let known = KNOWN_MODULES.contains(&module.as_str());
        let prefix = format!("{}_", table.name);
        let belongs = |other: &&Arc<Table>| match &other.kind {
            TableKind::Shadow { of } => *of == table.name,
            TableKind::Ordinary if !known && !WITHOUT_STORAGE.contains(&&module[..]) => {
                other.name.has_prefix(&prefix)
            }
            _ => false,
        };
        let storage: Vec<_> = schema.tables.iter().filter(belongs).cloned().collect();
        let content = content(table, &storage).unwrap_or(Content::Opaque);
        let entry = VirtualTable {
            table: table.clone(),
            content,
            storage,
            known,
        };
        by_name.insert(table.name.clone(), entry);
    }
    by_name
}

/// Returns the virtual tables whose content can neither be read nor derived from their triggers.
pub(crate) fn unmergeable_tables(schema: &Schema) -> Vec<Name> {
    let is_derived = |table: &Table| {
        matches!(&table.kind, TableKind::Virtual { module } if module.eq_ignore_ascii_case("fts5"))
            && !Trigger::writers(schema, &table.name).is_empty()
    };
    let tables = virtual_tables(schema).into_values();
    // A virtual table without shadow tables stores nothing that could conflict.
    let opaque =
        tables.filter(|entry| entry.content == Content::Opaque && !entry.storage.is_empty());
    opaque
        .filter(|entry| !is_derived(&entry.table))
        .map(|entry| entry.table.name.clone())
        .collect()
}

/// Returns the external-content indexes that no trigger writes to.
pub(crate) fn unmaintained_indexes(schema: &Schema) -> Vec<Name> {
    let external = virtual_tables(schema)
        .into_values()
        .filter(|entry| matches!(entry.content, Content::External { .. }));
    external
        .map(|entry| entry.table.name.clone())
        .filter(|name| Trigger::writers(schema, name).is_empty())
        .collect()
}

/// Returns the full-text tables and R-Trees that neither a trigger nor a rule ties to a table. As
/// advice, each has the table whose name and columns are most like its own.
pub(crate) fn undeclared_indexes(schema: &Schema, rules: &Rules) -> Vec<(Name, Option<Name>)> {
    let mut undeclared = Vec::new();
    for (name, index) in virtual_tables(schema) {
        let (Content::Documents { columns } | Content::Entries { columns, .. }) = &index.content
        else {
            continue;
        };
        let tables = || {
            schema.tables.iter().filter(|table| {
                table.kind == TableKind::Ordinary && !table.name.starts_with("maniac_")
            })
        };
        if tables().any(|table| feeds(schema, rules, table, &name)) {
            continue;
        }

        // A table's name within the index's counts most, and then the number of shared columns.
        let likeness = |table: &&Arc<Table>| {
            let is_in_name = name.folded().contains(&table.name.folded()) && table.name.len() > 2;
            let shared = table.columns.iter().filter(|column| {
                !column.name.is_spelled("id") && columns.iter().any(|other| *other == column.name)
            });
            (is_in_name, shared.count())
        };
        // Suggest no table that has neither its name nor a column in common with the index.
        let likeliest = tables()
            .max_by_key(likeness)
            .filter(|table| likeness(table) > (false, 0));
        undeclared.push((
            index.table.name.clone(),
            likeliest.map(|table| table.name.clone()),
        ));
    }
    undeclared
}

/// Returns the conflict about one of the [`undeclared_indexes`].
pub(crate) fn undeclared_index((index, table): &(Name, Option<Name>), policy: Policy) -> Conflict {
    let reason = "no trigger or rule 'indexed by' says which rows it describes, so its entries may come to belong to \
                  other rows (a policy merges them as they are)";
    let conflict = Conflict::of_object("table", index, reason, policy);
    match table {
        Some(table) => conflict.advising(table, &Rule::IndexedBy(index.clone(), None)),
        None => conflict,
    }
}

/// Returns a query for the indexed columns of the content table, if `sql` creates an
/// external-content full-text table.
pub(crate) fn content_query(sql: &str) -> Option<Sql> {
    let call = ModuleCall::parse(sql)?;
    if !["fts4", "fts5"].contains(&call.module.as_str()) {
        return None;
    }
    let Content::External { table, rowid } = external_content(&call)? else {
        return None;
    };
    // FTS4 accepts `tokenize porter` without an equals sign, which would look like a column.
    let is_column = |text: &str| !text.to_ascii_lowercase().starts_with("tokenize");
    let columns = call
        .arguments
        .iter()
        .filter(|argument| argument.value.is_none() && is_column(&argument.text));
    // Columns are qualified, since SQLite reads an unknown bare "name" as a string literal.
    let rowid = rowid.map_or(Sql::new("rowid"), |name| quote_identifier(&name));
    let named = [rowid]
        .into_iter()
        .chain(columns.map(|argument| quote_identifier(&argument.name)));
    let named: Vec<Sql> = named.map(|name| sql!("content.{name}")).collect();
    Some(sql!(
        "SELECT {} FROM main.{} AS content",
        named.iter().joined(", "),
        quote_identifier(&table)
    ))
}

/// Returns `None` if the content is opaque.
fn content(table: &Table, storage: &[Arc<Table>]) -> Option<Content> {
    let call = ModuleCall::parse(&table.sql)?;
    match call.module.as_str() {
        "fts5" => fts5(table, &call, storage),
        "fts3" | "fts4" => fts4(table, &call, storage),
        "rtree" | "rtree_i32" => rtree(&call),
        _ => None,
    }
}

/// Returns `None` without the option `content`, and for a contentless index, where it is empty.
fn external_content(call: &ModuleCall) -> Option<Content> {
    let table = Name::from(call.option("content")?);
    let rowid = call.option("content_rowid").map(Name::from);
    (!table.is_empty()).then_some(Content::External { table, rowid })
}

fn fts5(table: &Table, call: &ModuleCall, storage: &[Arc<Table>]) -> Option<Content> {
    if call.option("content").is_some() {
        return external_content(call);
    }
    let columns = call
        .arguments
        .iter()
        .filter(|argument| argument.value.is_none());
    documents(
        table,
        columns.map(|argument| argument.name.clone()).collect(),
        storage,
    )
}

fn fts4(table: &Table, call: &ModuleCall, storage: &[Arc<Table>]) -> Option<Content> {
    // With these options, the content table does not simply hold the declared columns, so the
    // content counts as opaque.
    if ["compress", "uncompress", "languageid"]
        .into_iter()
        .any(|name| call.option(name).is_some())
    {
        return None;
    }
    if call.option("content").is_some() {
        return external_content(call);
    }
    // FTS3 and FTS4 accept `tokenize porter` without an equals sign, which is no column.
    let is_column = |text: &str| !text.to_ascii_lowercase().starts_with("tokenize");
    let columns = call
        .arguments
        .iter()
        .filter(|argument| argument.value.is_none() && is_column(&argument.text));
    let mut columns: Vec<_> = columns.map(|argument| argument.name.clone()).collect();
    // A table that declares no columns gets one of this name.
    if columns.is_empty() {
        columns.push("content".into());
    }
    documents(table, columns, storage)
}

/// Returns `None` unless the shadow table `_content` has exactly an id and these columns.
fn documents(table: &Table, columns: Vec<String>, storage: &[Arc<Table>]) -> Option<Content> {
    let stored = shadow(table, storage, "content")?;
    // Anything beyond the id and the columns, such as FTS5's locales, would be lost in a merge of
    // documents, so such a table counts as opaque.
    (stored.columns.len() == columns.len() + 1).then_some(Content::Documents { columns })
}

/// Returns `None` unless the arguments are those of a valid R-Tree.
fn rtree(call: &ModuleCall) -> Option<Content> {
    // The first argument is the id, and auxiliary columns begin with a plus sign.
    let auxiliary = |text: &str| text.starts_with('+');
    let coordinates = call
        .arguments
        .iter()
        .skip(1)
        .filter(|argument| !auxiliary(&argument.text))
        .count();
    let name = |text: &str| {
        tokens(text)
            .iter()
            .flatten()
            .find(|token| token.can_be_name())
            .map(Token::unquoted)
    };
    let columns = call
        .arguments
        .iter()
        .map(|argument| name(&argument.text))
        .collect::<Option<_>>()?;
    let integers = call.module == "rtree_i32";
    RTREE_COORDINATES
        .contains(&coordinates)
        .then_some(Content::Entries {
            columns,
            coordinates,
            integers,
        })
}

/// Returns the shadow table called `<table>_<suffix>`.
pub(crate) fn shadow<'t>(
    table: &Table,
    storage: &'t [Arc<Table>],
    suffix: &str,
) -> Option<&'t Arc<Table>> {
    let name = format!("{}_{suffix}", table.name);
    storage.iter().find(|table| table.name == name)
}

impl VirtualTable {
    /// Returns the shadow tables with a rowid that is not their key, and so is in no changeset. A
    /// module may rely on that rowid: sqlite-vec opens its blobs by it. SQLite's own modules do
    /// not.
    pub(crate) fn storage_with_hidden_rowids(&self) -> impl Iterator<Item = &Arc<Table>> {
        let is_fts = matches!(&self.table.kind, TableKind::Virtual { module } if module.to_ascii_lowercase().starts_with("fts"));
        self.storage.iter().filter(move |table| {
            !is_fts && !table.key.is_empty() && table.rowid_alias.is_none() && !table.without_rowid
        })
    }

    /// Returns true if the index refers to its content table by rowids that are neither a column
    /// nor the key. Changesets do not carry such rowids.
    pub(crate) fn has_loose_rowids(&self, schema: &Schema) -> bool {
        let Content::External { table, rowid } = &self.content else {
            return false;
        };
        schema.table(table).is_some_and(|table| {
            let is_column = |name: &Name| table.position(name).is_some();
            !table.key.is_empty()
                && table.rowid_alias.is_none()
                && !rowid.as_ref().is_some_and(is_column)
        })
    }

    pub(crate) fn shadow(&self, suffix: &str) -> Option<&Arc<Table>> {
        shadow(&self.table, &self.storage, suffix)
    }
}

//! Guesses from a column's name whether it is a counter, and which table's ids it holds.

use std::collections::HashMap;

use maniac_sql::Name;
use maniac_sqlite_format::{Schema, Table, TableKind};

use crate::bookkeeping::is_bookkeeping;
use crate::counters::Counters;

/// Returns the table, the index among its stored columns and the parent table of each column that
/// is named like a reference to an INTEGER PRIMARY KEY.
pub(crate) fn likely_references(schema: &Schema) -> Vec<(&Table, usize, &Table)> {
    let tables = Vec::from_iter(
        schema
            .tables
            .iter()
            .map(AsRef::as_ref)
            .filter(|table| is_application_table(table)),
    );
    let parents = Parents::new(&tables);
    // A count of posts may be called `posts`, and renumbering it would falsify it.
    let counters = Counters::of(schema);
    let mut references = Vec::new();
    for table in tables {
        for (field, (n, column)) in table.changeset_columns().enumerate() {
            if let Some(parent) = parents.guess(&table.name, &column.name)
                && let Some(id) = parent.rowid_alias
            {
                let is_the_id_itself = parent.name == table.name && id == n;
                if !is_the_id_itself && !counters.has(&table.name, &column.name) {
                    references.push((table, field, parent));
                }
            }
        }
    }
    references
}

/// Returns the table and the index among its stored columns of each column that is named like a
/// polymorphic reference, which holds the ids of several tables. Another column then names the
/// table: Django has `object_id` with `content_type_id`, and Rails `owner_id` with `owner_type`.
pub(crate) fn polymorphic_references(schema: &Schema) -> Vec<(&Table, usize)> {
    let mut references = Vec::new();
    for table in schema
        .tables
        .iter()
        .filter(|table| is_application_table(table))
    {
        for (field, (_, column)) in table.changeset_columns().enumerate() {
            let name = column.name.folded();
            let Some(stem) = name.strip_suffix("_id").or(name.strip_suffix("_pk")) else {
                continue;
            };
            let has_column = |name: &str| table.position(name).is_some();
            if has_column(&format!("{stem}_type"))
                || (stem == "object" && has_column("content_type_id"))
            {
                references.push((&**table, field));
            }
        }
    }
    references
}

/// Tables by their folded names, and by the possible singulars of those.
struct Parents<'s>(HashMap<String, &'s Table>);

impl<'s> Parents<'s> {
    fn new(tables: &[&'s Table]) -> Parents<'s> {
        // Later entries replace earlier ones, so that a table's exact name wins.
        let mut by_name = HashMap::new();
        for (plural, singular) in [("ies", "y"), ("es", ""), ("s", ""), ("", "")] {
            for &table in tables {
                if let Some(stem) = table.name.folded().strip_suffix(plural) {
                    by_name.insert(format!("{stem}{singular}"), table);
                }
            }
        }
        Parents(by_name)
    }

    /// Returns `albums` for `album`, `album_id`, `albumId`, `first_album_id`, `albums.parent_id`
    /// and `album_attributes.entity_id`.
    fn guess(&self, table: &Name, column: &Name) -> Option<&'s Table> {
        let table = table.folded();
        let column = column.folded();
        let find = |name: &str| self.0.get(name).copied();
        // Each arm looks for a table that is named like the column without its suffix "id".
        match column
            .strip_suffix("id")
            .map(|stem| stem.trim_end_matches('_'))
        {
            Some("parent") => find("parent").or_else(|| find(&table)),
            // Such a general name may mean the table whose name begins that of this table.
            Some(stem @ ("entity" | "object" | "owner")) => {
                find(stem).or_else(|| find(table.rsplit_once('_')?.0))
            }
            // A name such as `discogs_albumid` is that of another system's id, so only the whole
            // stem may match.
            Some(stem) if !column.ends_with("_id") => find(stem),
            // Drop the leading words one at a time, as from `first_album` to `album`.
            Some(stem) => find(stem).or_else(|| {
                stem.match_indices('_')
                    .find_map(|(at, _)| find(&stem[at + 1..]))
            }),
            None if column == "parent" => find(&column).or_else(|| find(&table)),
            // A column that is named like its own table is a value, and not a reference.
            None => find(&column).filter(|parent| parent.name != table),
        }
    }
}

/// Returns true for an ordinary table that belongs neither to SQLite, Maniac nor a migration tool.
pub(crate) fn is_application_table(table: &Table) -> bool {
    let is_internal = ["sqlite_", "maniac_"]
        .iter()
        .any(|prefix| table.name.starts_with(prefix));
    matches!(table.kind, TableKind::Ordinary) && !is_internal && !is_bookkeeping(table)
}

/// Returns true if the name of a column suggests that the application increments it.
pub(crate) fn is_named_as_counter(column: &str) -> bool {
    const WORDS: &str = "balance count counter hits likes qty quantity stock sum total views votes";
    column.ends_with("Count")
        || column.starts_with("num_")
        || column
            .split('_')
            .any(|part| WORDS.split(' ').any(|word| part.eq_ignore_ascii_case(word)))
}

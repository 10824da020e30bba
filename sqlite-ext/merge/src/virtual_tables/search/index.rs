//! Describes a full-text index whose documents belong to the rows of ordinary tables.
//!
//! A merge uses this description to give each merged row the documents that it needs, instead of
//! merging the index's shadow tables.

use std::collections::HashMap;
use std::rc::Rc;

use maniac_base::Value;
use maniac_sql::{Name, Sql};
use maniac_sqlite_host::Connection;

use crate::spool::Spool;
use crate::three_way::ThreeWay;

/// The name that stands for a rowid, and for its alias.
pub(crate) const ROWID: &str = "_rowid_";

/// A row of a full-text index, as the values of its columns. It describes a row of a table.
pub(crate) type Document = Vec<Value<'static>>;

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Storage {
    /// The index stores its documents.
    Own,
    /// The index reads its documents from the table.
    External,
    /// Only the triggers say what was indexed. `can_delete` is the option `contentless_delete`.
    Contentless { can_delete: bool },
}

impl Storage {
    /// Returns the suffix of the shadow table that has a row for each document.
    pub(crate) fn shadow(self) -> &'static str {
        if self == Storage::Own {
            "content"
        } else {
            "docsize"
        }
    }
}

/// The relation between the documents of an index and the rows of one table.
#[derive(Clone, Default)]
pub(crate) struct Link {
    pub table: Name,
    /// The unique column of the table that a document refers to, or [`ROWID`].
    pub key: Name,
    /// The column of the index that has the key, or `None` for its rowid.
    pub column: Option<usize>,
    /// If tables share the index: the column that distinguishes them, and this table's literal.
    pub kind: Option<(usize, Sql)>,
    /// For each column of the index, the SQL expression over the row `new` by which a trigger
    /// computes it, if one is known.
    pub formulas: Vec<Option<Sql>>,
    /// An expression that is true if the row `new` has a document.
    pub condition: Option<Sql>,
}

/// The indexed table as it is in the merge base, or on one side.
pub(crate) struct IndexedTable {
    pub db: Rc<Connection>,
    /// The name of the table there.
    pub table: Name,
}

/// An index, and one table that it describes.
pub(crate) struct SearchIndex {
    pub name: Name,
    pub columns: Vec<String>,
    pub storage: Storage,
    pub link: Link,
    /// The columns of the merged table.
    pub row_columns: Vec<Name>,
    /// The columns that identify a row in all versions. A hidden rowid does not.
    pub identity: Vec<Name>,
    /// The versions that have both the index and the table.
    pub versions: ThreeWay<Option<IndexedTable>>,
    /// Changes of the shadow table, whose documents are examined even if their rows are unchanged.
    pub changed_documents: Spool,
    /// The old keys of our renumbered rows, by their new ones.
    pub old_keys: HashMap<i64, i64>,
    /// True if all rows are examined, because the changed ones cannot be observed.
    pub examines_all: bool,
}

impl SearchIndex {
    /// Returns true if a row can have another key in each version.
    pub(crate) fn has_local_keys(&self) -> bool {
        self.identity != [self.link.key.as_str()]
    }
}

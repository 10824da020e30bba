//! The identity of a fork, and the names of its tables.

use maniac_model::sql::Name;

/// A frozen version of a mirror table, which the mirror of another branch reads.
///
/// The *base* mirror owns the forked table, and the *reader* is the mirror of the other branch. The
/// fork consists of a view of the unchanged rows, and of a [delta](crate::delta) with the *kept*
/// originals of those that have changed since. To *materialize* a fork is to replace its view with
/// a table.
///
/// The reader's table is an *overlay*: a view of the fork, and of a delta with that branch's own
/// changes.
#[derive(Clone, Debug, PartialEq)]
pub struct Fork {
    /// The schema of the mirror that owns the table.
    pub schema: String,
    /// An id that is never reused within a schema of that name.
    pub number: i64,
    /// The table's row count when it was forked.
    pub rows: u64,
}

impl Fork {
    /// Returns the name of the view of the base table. `kept` overrides its changed rows.
    pub(crate) fn unchanged(&self) -> String {
        format!("_maniac_fork_{}", self.number)
    }

    /// Returns the name of the delta, in the base schema, with the original versions of changed
    /// rows.
    pub(crate) fn kept(&self) -> String {
        format!("_maniac_kept_{}", self.number)
    }

    /// Returns the name of the delta, in the reader's schema, with the branch's own changes. The
    /// fork is in use while this table exists.
    pub(crate) fn own(&self) -> Name {
        format!("_maniac_own_{}_{}", self.number, self.schema).into()
    }
}

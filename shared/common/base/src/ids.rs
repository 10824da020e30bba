//! Newtypes for page numbers, versions and identifiers.

use std::fmt;

macro_rules! id {
    ($(#[$doc:meta])* $name:ident($inner:ty)) => {
        $(#[$doc])*
        #[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
        pub struct $name(pub $inner);

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                self.0.fmt(f)
            }
        }
    };
}

id! {
    /// A page of a SQLite database, counted from 1 as SQLite does.
    PageNo(u32)
}
id! {
    /// An entry's index in the log: one sequence for the whole store, starting at 1. 0 is the empty
    /// store.
    Version(u64)
}
id! {
    /// The id of a branch in the log. Renaming the branch does not change it.
    BranchId(u32)
}
id! {
    /// The Raft term that an entry was written in; 0 without a cluster.
    Term(u64)
}

impl Version {
    /// Returns the following version.
    pub fn next(self) -> Version {
        Version(self.0 + 1)
    }
}

impl BranchId {
    /// The id of the branch that every store starts with.
    pub const MAIN: BranchId = BranchId(0);
}

/// The random identity of a store.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct StoreId(pub u128);

impl StoreId {
    /// Returns the high and the low 64 bits.
    pub fn halves(self) -> [u64; 2] {
        [(self.0 >> 64) as u64, self.0 as u64]
    }
}

/// Whether the history of a branch contains a commit that a consumer has read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Presence {
    /// It contains the commit.
    Present,
    /// The entries that would tell have been pruned.
    Unknown,
    /// It lacks the commit, as after a restore.
    Absent {
        /// The last version that both histories are known to share.
        common: Version,
    },
}

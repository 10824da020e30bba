//! Describes each kind of target as data, so that other code need not know the kinds.

/// The properties of a kind of target. See [`Target::capabilities`](crate::Target::capabilities).
#[derive(Debug)]
pub struct Capabilities {
    /// The option of `maniac_attach` that names a database of this kind.
    pub option: &'static str,
    /// The estimated costs of applying changes and of reloading a table.
    pub costs: Costs,
    /// True if a table shows its old rows beside the new ones until the last piece of its changes.
    pub postpones_deletions: bool,
    /// True if tables can have indexes.
    pub has_indexes: bool,
    /// True if tables can declare partitions and a sort order. Otherwise rows stay in insertion
    /// order.
    pub has_layouts: bool,
    /// True if readers can follow a table's changes, which a dropped table would interrupt.
    pub has_change_feed: bool,
    /// True if each statement lists and opens files, which the target compacts itself. Otherwise
    /// the tables are DuckDB's own, in which small statements are fast.
    pub stores_files: bool,
    /// True if the rows are written to Parquet files, here or in a later tier. That restricts the
    /// columns' types, and allows partitions instead of indexes.
    pub ends_in_parquet: bool,
    /// True if other processes can read and change the database at any time.
    pub is_shared: bool,
    /// True if another target has all rows too, so that queries may read them from there.
    pub is_cache: bool,
}

/// Costs in nanoseconds, measured for docs/design/mirrors.md on a table with one
/// numeric and one text column. Only their ratios matter, because more columns raise all of them.
#[derive(Debug)]
pub struct Costs {
    /// Decoding one row change.
    pub decode: u64,
    /// Writing one net change.
    pub write: u64,
    /// Copying one row during a table load.
    pub copy: u64,
    /// Removing one of the former rows during a reload.
    pub clear: u64,
    /// The fixed overhead of a table load.
    pub table: u64,
}

/// Tables in a DuckDB database.
pub(crate) const NATIVE: Capabilities = Capabilities {
    option: "database",
    costs: Costs {
        decode: 1_000,
        write: 3_500,
        copy: 350,
        clear: 0,
        table: 10_000_000,
    },
    postpones_deletions: false,
    has_indexes: true,
    has_layouts: false,
    has_change_feed: false,
    stores_files: false,
    ends_in_parquet: false,
    is_shared: false,
    is_cache: false,
};

/// Tables in a DuckDB database, above a lake tier.
pub(crate) const HOT_TIER: Capabilities = Capabilities {
    ends_in_parquet: true,
    is_cache: true,
    ..NATIVE
};

/// Tables in a DuckLake.
pub(crate) const LAKE: Capabilities = Capabilities {
    option: "lake",
    costs: Costs {
        decode: 1_000,
        write: 4_500,
        copy: 300,
        clear: 700,
        table: 100_000_000,
    },
    postpones_deletions: true,
    has_indexes: false,
    has_layouts: true,
    has_change_feed: true,
    stores_files: true,
    ends_in_parquet: true,
    is_shared: true,
    is_cache: false,
};

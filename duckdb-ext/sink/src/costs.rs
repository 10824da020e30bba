//! The estimated costs of applying changes and of reloading a table.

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
pub(crate) const NATIVE: Costs = Costs {
    decode: 1_000,
    write: 3_500,
    copy: 350,
    clear: 0,
    table: 10_000_000,
};

/// Tables in a DuckLake.
pub(crate) const LAKE: Costs = Costs {
    decode: 1_000,
    write: 4_500,
    copy: 300,
    clear: 700,
    table: 100_000_000,
};

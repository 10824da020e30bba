//! Describes a sink as data, so that callers can plan without knowing its kind.
//!
//! A sink writes a mirror's tables to a DuckDB database or a DuckLake. A *net change* is the
//! combined effect of a batch's changes on one key.

/// The properties of a sink. They do not change after it is opened.
#[derive(Debug)]
pub struct Capabilities {
    /// The estimated costs of applying changes and of reloading a table.
    pub costs: &'static Costs,
    /// True if one transaction can alter a table and then rename it.
    pub renames_altered: bool,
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

//! Lists the faults of DuckDB and DuckLake that only some releases have.
//!
//! Each workaround asks [`Fault::is_present`] first. Most are in the module `workarounds` of the
//! sink. To end the support of a release, delete its variants here, and then the code that names
//! them. The scripts in `findings/` show the faults without Maniac.

use std::ops::Range;

use super::release::Release;

/// A fault for which the extension has a workaround.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Fault {
    /// A prepared query keeps the statistics of the time when it was prepared, and misses new rows
    /// (findings/duckdb-prepared-query-keeps-statistics.sh).
    StalePreparedStatistics,
    /// `DROP SCHEMA ... CASCADE` does not log the drop of an altered table, so the log cannot be
    /// replayed (findings/duckdb-alter-loses-its-schema.sh).
    AlterLosesSchema,
    /// A secondary index loses the changes that were replayed from the log, if its database closes
    /// before its table is used (findings/duckdb-index-after-recovery.sh).
    IndexLosesReplayedEntries,
    /// A lambda is serialized in a syntax that the same release deprecates.
    PrintsDeprecatedLambdas,
    /// A CROSS JOIN is printed as a comma (findings/duckdb-deserialize-cross-join.sh).
    PrintsCrossJoinAsComma,
    /// A lake reverses the columns of its tables if the global `default_order` is descending
    /// (findings/ducklake-default-order.sh).
    DefaultOrderReversesColumns,
    /// The scanner reads a catalog in SQLite outside its transaction
    /// (findings/ducklake-sqlite-scan-leaves-transaction.sh).
    SqliteScanLeavesTransaction,
    /// The cleanup of a catalog in SQLite compares times as text
    /// (findings/ducklake-sqlite-cleanup-ignores-time.sh).
    SqliteCleanupIgnoresTime,
    /// `sqlite_query` refuses a statement without a result, such as VACUUM.
    SqliteQueryNeedsRows,
    /// A lake expands placeholders such as `{DATA_PATH}` within the values that it commits.
    PlaceholdersInValues,
    /// An insert writes one file for each partition, whatever its size
    /// (findings/ducklake-partitions-ignore-file-size.sh).
    PartitionsIgnoreFileSize,
    /// A lake never subtracts the rows of a dropped file from a table's row count.
    RowCountsOnlyGrow,
    /// A lake's transaction does not own the cached schema to which it refers (DuckLake's issue
    /// 1248, docs/design/lakes.md#schema-pins).
    SchemaIsNotOwned,
    /// The rename of a lake's table loses the transaction's earlier alterations (DuckLake's issue
    /// 1332).
    RenameLosesAlterations,
    /// The shell frees its state before any exit hook runs, and each later statement of any
    /// connection then crashes (docs/design/jobs.md#exits).
    ShellFreesItsState,
}

impl Fault {
    /// Returns the releases that have the fault.
    fn releases(self) -> Range<Release> {
        const OLDEST: Release = Release(1, 5, 0);
        const NOT_FIXED: Release = Release(u32::MAX, 0, 0);
        match self {
            Fault::AlterLosesSchema => Release(1, 5, 5)..Release::DUCKDB_2,
            Fault::StalePreparedStatistics
            | Fault::IndexLosesReplayedEntries
            | Fault::PrintsDeprecatedLambdas
            | Fault::PrintsCrossJoinAsComma
            | Fault::DefaultOrderReversesColumns
            | Fault::SqliteScanLeavesTransaction
            | Fault::SqliteCleanupIgnoresTime
            | Fault::SqliteQueryNeedsRows
            | Fault::PlaceholdersInValues
            | Fault::PartitionsIgnoreFileSize
            | Fault::RowCountsOnlyGrow
            | Fault::SchemaIsNotOwned
            | Fault::RenameLosesAlterations => OLDEST..Release::DUCKDB_2,
            Fault::ShellFreesItsState => Release::DUCKDB_2..NOT_FIXED,
        }
    }

    /// Returns true if the host has the fault. A build without a version is assumed to have all.
    pub fn is_present(self) -> bool {
        self.is_in(Release::of_host())
    }

    fn is_in(self, release: Option<Release>) -> bool {
        release.is_none_or(|release| self.releases().contains(&release))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_fault_is_present_only_in_its_releases() {
        for (fault, version, expected) in [
            (Fault::AlterLosesSchema, "v1.5.4", false),
            (Fault::AlterLosesSchema, "v1.5.5", true),
            (Fault::AlterLosesSchema, "v1.5.6-dev12", true),
            (Fault::AlterLosesSchema, "v2.0.0", false),
            (Fault::AlterLosesSchema, "b390a7c376", true),
            (Fault::ShellFreesItsState, "v1.10.0", false),
            (Fault::ShellFreesItsState, "v2.0.1", true),
        ] {
            let is_present = fault.is_in(Release::parse(version));
            assert_eq!(is_present, expected, "{fault:?} in {version}");
        }
    }
}

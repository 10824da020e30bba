//! The known bugs of each DuckDB version and its DuckLake.

/// The first DuckDB version with the fixes listed in `ducklake/ducklake_1_5/mod.rs`.
const FIXED_IN: (u32, u32) = (2, 0);

/// The bugs that need workarounds. Unfixed bugs are assumed to affect every version.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Faults {
    /// A cached schema can be freed while a transaction still refers to it.
    pub frees_schemas: bool,
    /// A flush drops inlined data tables without incrementing the schema version.
    pub drops_read_tables: bool,
    /// Compactions corrupt data when their commit is retried, and cache wrong schema versions.
    pub unsafe_compactions: bool,
    /// A file without bounds erases a column's bounds, and the next insert sets them too narrowly.
    pub loses_bounds: bool,
    /// Inlining rounds floating-point numbers with many digits.
    pub rounds_fractions: bool,
    /// DuckLake substitutes its statement placeholders inside values too.
    pub replaces_placeholders: bool,
    /// Renaming a table loses earlier alterations from the same transaction.
    pub forgets_alterations: bool,
    /// A secondary index loses the changes that were replayed from the write-ahead log, if its
    /// database is closed before its table is used.
    pub loses_index_entries: bool,
}

impl Faults {
    /// Returns the bugs for a `version()` string. Development builds report a commit hash, and are
    /// assumed to have all bugs.
    pub fn of(duckdb: &str) -> Faults {
        let mut numbers = duckdb.trim_start_matches('v').split(['.', '-']).map(str::parse::<u32>);
        let fixed = matches!((numbers.next(), numbers.next()), (Some(Ok(major)), Some(Ok(minor))) if (major, minor) >= FIXED_IN);
        Faults {
            frees_schemas: !fixed,
            drops_read_tables: true,
            unsafe_compactions: true,
            loses_bounds: true,
            rounds_fractions: !fixed,
            replaces_placeholders: true,
            forgets_alterations: !fixed,
            loses_index_entries: !fixed,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fixed_bugs_get_no_workaround() {
        for (version, frees_schemas) in
            [("v1.5.5", true), ("v2.0.0", false), ("v2.1.0-dev3", false), ("b390a7c376", true)]
        {
            let faults = Faults::of(version);
            assert_eq!((faults.frees_schemas, faults.rounds_fractions), (frees_schemas, frees_schemas), "{version}");
            assert_eq!(faults.forgets_alterations, frees_schemas, "{version}");
            assert!(faults.drops_read_tables && faults.unsafe_compactions, "{version}");
        }
    }
}

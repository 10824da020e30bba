//! Which faults a DuckLake has.

/// The first DuckDB with the mends that `mod.rs` lists.
const MENDED: (u32, u32) = (2, 0);

/// What the DuckLake of a DuckDB needs. What was reported and is open counts for every version.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Faults {
    /// A transaction does not keep the schema that its tables refer to.
    pub frees_schemas: bool,
    /// A flush drops tables of inlined rows and leaves the schema's version as it is.
    pub drops_read_tables: bool,
    /// A compaction, a flush among them, does harm when DuckLake starts its commit over, and reads versions wrong.
    pub spoils_compactions: bool,
    /// The least and greatest values of a column are lost with a file that has none, and then taken from the next insert.
    pub loses_bounds: bool,
    /// Long fractions are rounded on their way into the catalog.
    pub rounds_fractions: bool,
    /// Placeholders of its statements are replaced in values too.
    pub replaces_placeholders: bool,
    /// A transaction that renames a table forgets how it has altered it before.
    pub forgets_alterations: bool,
}

impl Faults {
    /// Those of the version that `version()` tells. Development builds tell a hash, and may have them all.
    pub fn of(duckdb: &str) -> Faults {
        let mut numbers = duckdb.trim_start_matches('v').split(['.', '-']).map(str::parse::<u32>);
        let mended =
            matches!((numbers.next(), numbers.next()), (Some(Ok(major)), Some(Ok(minor))) if (major, minor) >= MENDED);
        Faults {
            frees_schemas: !mended,
            drops_read_tables: true,
            spoils_compactions: true,
            loses_bounds: true,
            rounds_fractions: !mended,
            replaces_placeholders: true,
            forgets_alterations: !mended,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_is_mended_is_not_worked_around() {
        for (version, frees_schemas) in
            [("v1.5.5", true), ("v2.0.0", false), ("v2.1.0-dev3", false), ("b390a7c376", true)]
        {
            let faults = Faults::of(version);
            assert_eq!((faults.frees_schemas, faults.rounds_fractions), (frees_schemas, frees_schemas), "{version}");
            assert_eq!(faults.forgets_alterations, frees_schemas, "{version}");
            assert!(faults.drops_read_tables && faults.spoils_compactions, "{version}");
        }
    }
}

//! Assigns unique names that DuckDB and DuckLake accept.
//!
//! A lake can store the rows of small tables in its catalog database, whose reserved column names
//! then apply too.

use std::collections::HashSet;

use crate::sql::Name;

/// The names in use in one schema or table.
#[derive(Clone, Debug, Default)]
pub struct Names {
    taken: HashSet<Name>,
    /// True for the columns of a DuckLake table.
    in_lake: bool,
}

/// Column names that a lake's inlined tables cannot have. DuckLake 1.0 reserves the first three,
/// SQLite the fourth, and PostgreSQL the rest. A mirror inlines nothing, but existing lakes have
/// the suffixed names, and other clients may copy a table into one that is inlined.
const NOT_INLINED: [&str; 10] = [
    "row_id",
    "begin_snapshot",
    "end_snapshot",
    "rowid",
    "ctid",
    "xmin",
    "xmax",
    "cmin",
    "cmax",
    "tableoid",
];
/// The prefix of DuckLake's internal columns.
const LAKE_PREFIX: &str = "_ducklake_";

impl Names {
    /// Creates an empty set for the columns of one table.
    pub fn of_columns(in_lake: bool) -> Names {
        Names {
            in_lake,
            ..Names::default()
        }
    }

    /// Claims and returns the name, with a numeric suffix if it is taken or reserved.
    pub fn claim(&mut self, name: &str) -> Name {
        // DuckDB has no empty identifiers, so an empty name becomes an underscore.
        let base = if name.is_empty() { "_" } else { name };
        // A suffix would not remove DuckLake's prefix, so remove its leading underscore instead.
        let base = if self.in_lake && Name::from(base).has_prefix(LAKE_PREFIX) {
            base.trim_start_matches('_')
        } else {
            base
        };
        let mut candidate = Name::from(base);
        let mut number = 2;
        while self.is_reserved(&candidate) || !self.taken.insert(candidate.clone()) {
            candidate = format!("{base}_{number}").into();
            number += 1;
        }
        candidate
    }

    /// Marks a name as taken.
    pub fn keep(&mut self, name: &str) {
        self.taken.insert(name.into());
    }

    /// Whether `claim` would give the name itself.
    pub fn is_free(&self, name: &str) -> bool {
        let name = Name::from(name);
        !name.is_empty() && !self.is_reserved(&name) && !self.taken.contains(&name)
    }

    /// Makes a name available again.
    pub fn release(&mut self, name: &str) {
        self.taken.remove(&name.into());
    }

    fn is_reserved(&self, name: &Name) -> bool {
        self.in_lake && NOT_INLINED.iter().any(|reserved| name == reserved)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn clashes_get_numbers() {
        let mut names = Names::default();
        assert_eq!(names.claim("State").as_str(), "State");
        assert_eq!(names.claim("state").as_str(), "state_2");
        assert_eq!(names.claim("STATE_2").as_str(), "STATE_2_2");
        assert_eq!(names.claim("").as_str(), "_");
        names.release("State");
        assert_eq!(names.claim("state").as_str(), "state");
    }

    #[test]
    fn columns_in_a_lake_leave_its_own_names_alone() {
        let mut names = Names::of_columns(true);
        assert_eq!(names.claim("Row_ID").as_str(), "Row_ID_2");
        assert_eq!(names.claim("row_id_2").as_str(), "row_id_2_2");
        assert_eq!(
            names.claim("_DuckLake_internal_row_id").as_str(),
            "DuckLake_internal_row_id"
        );
        assert_eq!(names.claim("_rowid_").as_str(), "_rowid_");
        assert_eq!(Names::of_columns(false).claim("row_id").as_str(), "row_id");
    }

    #[test]
    fn letters_beyond_ascii_have_a_case_that_counts() {
        let mut names = Names::default();

        assert_eq!(names.claim("Été").as_str(), "Été");
        assert_eq!(names.claim("été").as_str(), "été");
        assert_eq!(names.claim("ÉTÉ").as_str(), "ÉTÉ");
        assert_eq!(names.claim("ÉtÉ").as_str(), "ÉtÉ_2");
    }
}

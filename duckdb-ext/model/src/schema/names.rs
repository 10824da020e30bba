//! Assigns unique names that DuckDB and DuckLake accept.
//!
//! A lake can store the rows of small tables in its catalog database, whose reserved column names
//! then apply too.

use std::collections::HashSet;

/// The names in use in one schema or table. DuckDB, like SQLite, ignores the case of ASCII letters
/// only.
#[derive(Clone, Debug, Default)]
pub struct Names {
    taken: HashSet<String>,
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
    pub fn claim(&mut self, name: &str) -> String {
        // DuckDB has no empty identifiers, so an empty name becomes an underscore.
        let base = if name.is_empty() { "_" } else { name };
        // A suffix would not remove DuckLake's prefix, so remove its leading underscore instead.
        let base = if self.in_lake && has_lake_prefix(base) {
            base.trim_start_matches('_')
        } else {
            base
        };
        let mut candidate = base.to_string();
        let mut number = 2;
        while self.is_reserved(&candidate) || !self.taken.insert(candidate.to_ascii_lowercase()) {
            candidate = format!("{base}_{number}");
            number += 1;
        }
        candidate
    }

    /// Marks a name as taken.
    pub fn keep(&mut self, name: &str) {
        self.taken.insert(name.to_ascii_lowercase());
    }

    /// Whether `claim` would give the name itself.
    pub fn is_free(&self, name: &str) -> bool {
        !name.is_empty()
            && !self.is_reserved(name)
            && !self.taken.contains(&name.to_ascii_lowercase())
    }

    /// Makes a name available again.
    pub fn release(&mut self, name: &str) {
        self.taken.remove(&name.to_ascii_lowercase());
    }

    fn is_reserved(&self, name: &str) -> bool {
        self.in_lake
            && NOT_INLINED
                .iter()
                .any(|reserved| reserved.eq_ignore_ascii_case(name))
    }
}

fn has_lake_prefix(name: &str) -> bool {
    name.get(..LAKE_PREFIX.len())
        .is_some_and(|start| start.eq_ignore_ascii_case(LAKE_PREFIX))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn clashes_get_numbers() {
        let mut names = Names::default();
        assert_eq!(names.claim("State"), "State");
        assert_eq!(names.claim("state"), "state_2");
        assert_eq!(names.claim("STATE_2"), "STATE_2_2");
        assert_eq!(names.claim(""), "_");
        names.release("State");
        assert_eq!(names.claim("state"), "state");
    }

    #[test]
    fn columns_in_a_lake_leave_its_own_names_alone() {
        let mut names = Names::of_columns(true);
        assert_eq!(names.claim("Row_ID"), "Row_ID_2");
        assert_eq!(names.claim("row_id_2"), "row_id_2_2");
        assert_eq!(
            names.claim("_DuckLake_internal_row_id"),
            "DuckLake_internal_row_id"
        );
        assert_eq!(names.claim("_rowid_"), "_rowid_");
        assert_eq!(Names::of_columns(false).claim("row_id"), "row_id");
    }

    #[test]
    fn letters_beyond_ascii_have_a_case_that_counts() {
        let mut names = Names::default();

        assert_eq!(names.claim("Été"), "Été");
        assert_eq!(names.claim("été"), "été");
        assert_eq!(names.claim("ÉTÉ"), "ÉTÉ");
        assert_eq!(names.claim("ÉtÉ"), "ÉtÉ_2");
    }
}

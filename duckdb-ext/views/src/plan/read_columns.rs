//! Finds the columns of a table that a step reads, in the text of its expressions. The step can
//! ignore an update of the other columns.
//!
//! The planner has expanded every star and refused references to whole rows, so each column that is
//! read appears by name. A literal or a function of the same name only causes needless work.

use super::step_plan::{JoinedRows, Shape, StepPlan};

impl StepPlan {
    /// Returns false if the step's rows cannot depend on this column.
    pub(crate) fn reads_column(&self, table: &str, column: &str) -> bool {
        let computed = match &self.shape {
            // A step that runs in full has no list of expressions, so it may read any column.
            Shape::Whole => return self.reads(table),
            Shape::Groups {
                columns, clauses, ..
            } => columns.iter().chain([clauses]).collect(),
            _ => Vec::new(),
        };
        self.joined.iter().any(|joined| {
            joined.reads_column(table, column)
                || computed
                    .iter()
                    .any(|text| joined.names(text, table, column))
        })
    }
}

impl JoinedRows {
    /// Returns false if the joined rows cannot depend on this column.
    pub(crate) fn reads_column(&self, table: &str, column: &str) -> bool {
        self.matches_by(table, column)
            || self
                .row
                .iter()
                .chain(&self.filter)
                .any(|text| self.names(text, table, column))
    }

    /// Returns false if no condition in the FROM clause depends on this column.
    pub(crate) fn matches_by(&self, table: &str, column: &str) -> bool {
        // A NATURAL join compares columns without naming them.
        self.from.contains("NATURAL ") || self.names(&self.from, table, column)
    }

    fn names(&self, text: &str, table: &str, column: &str) -> bool {
        self.sources
            .iter()
            .any(|source| source.table == table && names(text, &source.alias, column))
    }
}

/// Returns true if `text` has `alias.column`, or `column` without a qualifier, as in USING.
fn names(text: &str, alias: &str, column: &str) -> bool {
    let normalize = |text: &str| text.replace('"', "").to_ascii_lowercase();
    let text = normalize(text);
    let alias = normalize(alias);
    let column = normalize(column);
    if column.is_empty() {
        // An empty name cannot be searched for, so it counts as read.
        return true;
    }

    let is_word = |letter: char| letter.is_alphanumeric() || letter == '_';
    text.char_indices().any(|(start, _)| {
        let (before, rest) = text.split_at(start);
        let Some(after) = rest.strip_prefix(&column) else {
            return false;
        };
        if after.starts_with(is_word) {
            return false;
        }
        match before.strip_suffix('.') {
            Some(qualifier) => qualifier.ends_with(&alias),
            None => !before.ends_with(is_word),
        }
    })
}

#[cfg(test)]
mod tests {
    use super::names;

    #[test]
    fn a_column_is_found_by_its_whole_name() {
        for text in [
            "d.seen",
            "(\"D\".\"Seen\" + 1)",
            "d.seen.field",
            "USING (id, seen)",
        ] {
            assert!(names(text, "d", "seen"), "{text}");
        }
        for text in ["r.seen", "d.seen_at", "d.last_seen"] {
            assert!(!names(text, "d", "seen"), "{text}");
        }
        assert!(names("d.\"a \"\"b\"\"\"", "d", "a \"b\""));
    }
}

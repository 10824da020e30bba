//! Selects tables or columns by name patterns.

use crate::sql::Name;

/// Patterns of table names, `*` for any characters and `?` for one; letters match without case, as
/// in SQLite. No pattern in `tables` means all tables.
#[derive(Clone, Debug, Default, PartialEq, serde::Deserialize)]
pub struct Selection {
    /// The patterns to include.
    pub tables: Vec<String>,
    /// The patterns to exclude, which take precedence.
    pub exclude: Vec<String>,
}

impl Selection {
    /// Returns true if the name is selected.
    pub fn has(&self, table: &str) -> bool {
        let is_included = self.tables.is_empty() || matches_any(&self.tables, table);
        is_included && !matches_any(&self.exclude, table)
    }

    /// Returns true if a table is selected. No pattern selects a virtual table, because a search
    /// table often copies text that the mirror conceals elsewhere.
    pub fn has_table(&self, table: &str, is_virtual: bool) -> bool {
        self.has(table) && (!is_virtual || self.includes_by_name(table))
    }

    /// Returns true if `tables` has this very name, and not only a pattern that matches it.
    pub(super) fn includes_by_name(&self, table: &str) -> bool {
        lists(&self.tables, table)
    }

    /// Returns true if `exclude` has this very name, and not only a pattern that matches it.
    pub fn excludes_by_name(&self, table: &str) -> bool {
        lists(&self.exclude, table)
    }

    /// Returns true if some name is not selected.
    pub(super) fn restricts(&self) -> bool {
        !self.exclude.is_empty() || !(self.tables.is_empty() || lists(&self.tables, "*"))
    }

    /// Returns true if the selection leaves some tables out, and takes others without naming them.
    pub(super) fn conceals_beside_patterns(&self) -> bool {
        let is_pattern = |name: &String| name.contains(['*', '?']);
        self.restricts() && (self.tables.is_empty() || self.tables.iter().any(is_pattern))
    }

    /// Returns true if there are no patterns.
    pub fn is_all(&self) -> bool {
        self.tables.is_empty() && self.exclude.is_empty()
    }

    /// Serializes the selection as JSON.
    pub fn to_text(&self) -> String {
        serde_json::json!({"tables": self.tables, "exclude": self.exclude}).to_string()
    }

    /// Parses the output of `to_text`.
    pub fn from_text(text: &str) -> Option<Selection> {
        serde_json::from_str(text).ok()
    }
}

fn lists(patterns: &[String], name: &str) -> bool {
    let name = Name::from(name);
    patterns.iter().any(|pattern| *pattern == name)
}

pub(super) fn matches_any(patterns: &[String], name: &str) -> bool {
    patterns.iter().any(|pattern| matches(pattern, name))
}

/// Matches a name against a glob pattern. It backtracks only to the last `*`, so it takes at most
/// pattern length times name length steps.
fn matches(pattern: &str, name: &str) -> bool {
    let pattern: Vec<char> = pattern.chars().collect();
    let name: Vec<char> = name.chars().collect();
    let mut in_pattern = 0;
    let mut in_name = 0;
    // The position of the last `*`, and the end of the part of the name that it has matched.
    let mut star: Option<(usize, usize)> = None;
    while in_name < name.len() {
        match pattern.get(in_pattern) {
            Some('*') => {
                star = Some((in_pattern, in_name));
                in_pattern += 1;
            }
            Some(c) if *c == '?' || c.eq_ignore_ascii_case(&name[in_name]) => {
                in_pattern += 1;
                in_name += 1;
            }
            _ => match &mut star {
                // Let the last `*` match one more character, and continue after it.
                Some((at, taken)) => {
                    *taken += 1;
                    in_pattern = *at + 1;
                    in_name = *taken;
                }
                None => return false,
            },
        }
    }
    // The name is used up, so the rest of the pattern must be able to match nothing.
    pattern[in_pattern..].iter().all(|c| *c == '*')
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn patterns_match_whole_names() {
        let matching = [
            ("items", "ITEMS"),
            ("*", ""),
            ("a*", "a"),
            ("*s", "items"),
            ("i?e*s", "items"),
            ("*a*b*", "xaybz"),
            ("größ?", "größe"),
        ];
        let not_matching = [
            ("item", "items"),
            ("?", ""),
            ("a*b", "abc"),
            ("*a*b*", "ba"),
            ("", "a"),
        ];

        for (pattern, name) in matching {
            assert!(matches(pattern, name), "{pattern} {name}");
        }
        for (pattern, name) in not_matching {
            assert!(!matches(pattern, name), "{pattern} {name}");
        }
    }

    #[test]
    fn exclusion_wins_and_nothing_means_all() {
        let list = |names: &[&str]| {
            names
                .iter()
                .map(|name| name.to_string())
                .collect::<Vec<_>>()
        };
        let selection = Selection {
            tables: list(&["log_*", "items"]),
            exclude: list(&["*_old"]),
        };

        assert!(selection.has("log_new"));
        assert!(selection.has("Items"));
        assert!(!selection.has("log_old"));
        assert!(!selection.has("other"));
        assert!(Selection::default().has("anything"));
        assert_eq!(Selection::from_text(&selection.to_text()), Some(selection));
    }
}

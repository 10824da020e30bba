//! Deprecated names of options.

use std::fmt::Display;

/// A deprecated option name that is still accepted.
///
/// Each kind of input has one table of aliases and resolves them first, so that all other code
/// sees only current names.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Alias {
    /// The deprecated name.
    pub old: &'static str,
    /// The current name.
    pub new: &'static str,
    /// The unit that the deprecated option implied, if it took a bare number.
    pub unit: Option<&'static str>,
}

impl Alias {
    /// Returns an alias that takes the same values as the current option.
    pub const fn new(old: &'static str, new: &'static str) -> Alias {
        Alias { old, new, unit: None }
    }

    /// Returns an alias that takes a bare number of `unit`s.
    pub const fn with_unit(old: &'static str, new: &'static str, unit: &'static str) -> Alias {
        Alias { old, new, unit: Some(unit) }
    }

    /// Returns the entry of `table` for the option `name`, or `None` if it is not deprecated.
    ///
    /// # Errors
    /// Fails with a message if `is_given` reports that the input has the current name too.
    pub fn find(table: &[Alias], name: &str, is_given: impl Fn(&str) -> bool) -> Result<Option<Alias>, String> {
        match table.iter().find(|alias| alias.old == name) {
            Some(Alias { old, new, .. }) if is_given(new) => {
                Err(format!("{old} is a deprecated name for {new}, and both are given: remove {old}"))
            }
            alias => Ok(alias.copied()),
        }
    }

    /// Returns `number` followed by the implied unit, or `None` if values need no conversion.
    pub fn convert(&self, number: impl Display) -> Option<String> {
        self.unit.map(|unit| format!("{number} {unit}"))
    }
}

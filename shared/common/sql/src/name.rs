//! Compares the names of SQL objects as both databases do.

use std::cmp::Ordering;
use std::convert::Infallible;
use std::fmt;
use std::hash::{Hash, Hasher};
use std::ops::Deref;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

/// The unquoted name of a table, a column or another SQL object.
///
/// SQLite and DuckDB both ignore the case of ASCII letters in a name, and of no other letters. So
/// do this type's equality, order and hash, also when the other side is a string. It is displayed
/// and serialized as it was spelled. Quote it with [`ident`](crate::ident).
///
/// ```
/// use maniac_sql::Name;
///
/// let name = Name::from("Orders");
/// assert_eq!(name, "ORDERS");
/// assert_eq!(name.to_string(), "Orders");
/// assert_ne!(Name::from("Ärzte"), "ärzte");
/// ```
#[derive(Clone, Default, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Name(String);

impl Name {
    /// Returns the name as it was spelled. Comparing the result distinguishes case.
    pub fn as_str(&self) -> &str {
        &self.0
    }

    /// Returns true if `other` is the same name in the same case.
    pub fn is_spelled(&self, other: &str) -> bool {
        self.0 == other
    }

    /// Returns true if the name begins with `prefix`, in any case.
    pub fn has_prefix(&self, prefix: &str) -> bool {
        self.0
            .get(..prefix.len())
            .is_some_and(|start| start.eq_ignore_ascii_case(prefix))
    }

    /// Returns the one spelling that all equal names share, for a stored key or a checksum.
    pub fn folded(&self) -> String {
        self.0.to_ascii_lowercase()
    }

    /// Returns the names with `separator` between them, for a message.
    pub fn join<'n>(names: impl IntoIterator<Item = &'n Name>, separator: &str) -> String {
        Vec::from_iter(names.into_iter().map(Name::as_str)).join(separator)
    }

    fn folded_bytes(&self) -> impl Iterator<Item = u8> {
        self.0.bytes().map(|byte| byte.to_ascii_lowercase())
    }
}

impl Deref for Name {
    type Target = str;

    fn deref(&self) -> &str {
        &self.0
    }
}

impl AsRef<str> for Name {
    fn as_ref(&self) -> &str {
        &self.0
    }
}

impl fmt::Display for Name {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(&self.0, f)
    }
}

impl fmt::Debug for Name {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(&self.0, f)
    }
}

impl From<String> for Name {
    fn from(spelling: String) -> Name {
        Name(spelling)
    }
}

impl<T: AsRef<str> + ?Sized> From<&T> for Name {
    fn from(spelling: &T) -> Name {
        Name(spelling.as_ref().to_owned())
    }
}

impl FromStr for Name {
    type Err = Infallible;

    fn from_str(spelling: &str) -> Result<Name, Infallible> {
        Ok(Name::from(spelling))
    }
}

impl From<Name> for String {
    fn from(name: Name) -> String {
        name.0
    }
}

impl PartialEq for Name {
    fn eq(&self, other: &Name) -> bool {
        self.0.eq_ignore_ascii_case(&other.0)
    }
}

impl Eq for Name {}

macro_rules! equals_text {
    ($($text:ty),*) => {$(
        impl PartialEq<$text> for Name {
            fn eq(&self, other: &$text) -> bool {
                self.0.eq_ignore_ascii_case(other)
            }
        }

        impl PartialEq<Name> for $text {
            fn eq(&self, other: &Name) -> bool {
                other == self
            }
        }
    )*};
}
equals_text!(str, &str, String);

impl Ord for Name {
    fn cmp(&self, other: &Name) -> Ordering {
        self.folded_bytes().cmp(other.folded_bytes())
    }
}

impl PartialOrd for Name {
    fn partial_cmp(&self, other: &Name) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl Hash for Name {
    fn hash<H: Hasher>(&self, state: &mut H) {
        for byte in self.folded_bytes() {
            state.write_u8(byte);
        }
        // No UTF-8 text has this byte, so it separates consecutive names.
        state.write_u8(0xff);
    }
}

#[cfg(test)]
mod tests {
    use std::collections::{BTreeSet, HashSet};

    use super::*;

    #[test]
    fn sets_ignore_the_case_of_ascii_letters_only() {
        let names = ["b", "A_", "a_", "Ab", "É", "é"].map(Name::from);

        let hashed: HashSet<&Name> = names.iter().collect();
        assert_eq!(hashed.len(), 5);

        let mut sorted = BTreeSet::new();
        for name in &names {
            sorted.insert(name);
        }
        let spellings: Vec<&str> = sorted.iter().map(|name| name.as_str()).collect();
        assert_eq!(spellings, ["A_", "Ab", "b", "É", "é"]);
    }

    #[test]
    fn a_prefix_may_end_inside_a_character() {
        assert!(Name::from("SQLite_stat1").has_prefix("sqlite_"));
        assert!(!Name::from("sqlite").has_prefix("sqlite_"));
        assert!(!Name::from("é").has_prefix("e"));
    }

    #[test]
    fn the_serialized_form_keeps_the_spelling() {
        let json = serde_json::to_string(&Name::from("Orders")).unwrap();
        assert_eq!(json, r#""Orders""#);
    }
}

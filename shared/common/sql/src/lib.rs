//! Typed SQL: a name or a value cannot reach a statement without being quoted.
//!
//! The statements for SQLite and for DuckDB are both built by [`sql!`], and are run as [`AsSql`].
//! The two dialects quote names and strings alike. Other values are left to the crates that know a
//! dialect. A [`Name`] holds an unquoted name, and compares as SQL does.
//!
//! ```
//! use maniac_sql::{Joined, ident, literal, sql};
//!
//! let columns = ["id", "first name"].into_iter().map(ident).joined(", ");
//! let query = sql!("SELECT {columns} FROM t WHERE city = {} LIMIT {}", literal("L'Aquila"), 5);
//! assert_eq!(query, r#"SELECT "id", "first name" FROM t WHERE city = 'L''Aquila' LIMIT 5"#);
//! ```
//!
//! A string that is only known at run time does not compile:
//!
//! ```compile_fail
//! let table = String::from("orders");
//! maniac_sql::sql!("DROP TABLE {table}");
//! ```
//!
//! ```compile_fail
//! let table = String::from("orders");
//! maniac_sql::sql!("DROP TABLE {}", table.as_str());
//! ```

#![warn(missing_docs)]

mod name;

use std::borrow::{Borrow, Cow};
use std::fmt::{self, Write};
use std::ops::Deref;

use serde::{Deserialize, Serialize};

pub use name::Name;

/// Builds [`Sql`] as `format!` builds a string. Every argument must be a [`SqlPart`].
#[macro_export]
macro_rules! sql {
    ($template:literal $(, $argument:expr)* $(,)?) => {
        $crate::Sql::unchecked($crate::checked_format!(
            ($crate::require_part) ($template) $(($argument))*
        ))
    };
}

#[doc(hidden)]
pub use maniac_sql_macro::checked_format;

#[doc(hidden)]
pub fn require_part<T: SqlPart>(part: &T) -> &T {
    part
}

/// A statement, or a fragment of one, in which all names and values are quoted.
///
/// It is serialized as a string. Deserialize it only from documents that the extension wrote.
#[derive(Clone, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Sql(Cow<'static, str>);

impl Sql {
    /// Wraps a constant without allocating.
    pub const fn new(constant: &'static str) -> Sql {
        Sql(Cow::Borrowed(constant))
    }

    /// Accepts text that is SQL already: the user wrote it as SQL, or a database returned it.
    ///
    /// Never pass a name or a value. Use [`ident`] or [`literal`] for those.
    pub fn unchecked(text: impl Into<String>) -> Sql {
        Sql(Cow::Owned(text.into()))
    }

    /// Returns the text.
    pub fn as_str(&self) -> &str {
        &self.0
    }

    /// Appends a fragment.
    pub fn push(&mut self, part: impl SqlPart) {
        write!(self.0.to_mut(), "{part}").expect("writing to a string cannot fail");
    }
}

impl Deref for Sql {
    type Target = str;

    fn deref(&self) -> &str {
        &self.0
    }
}

impl Borrow<str> for Sql {
    fn borrow(&self) -> &str {
        self
    }
}

impl fmt::Display for Sql {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self)
    }
}

impl fmt::Debug for Sql {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(self.as_str(), f)
    }
}

impl From<&'static str> for Sql {
    fn from(constant: &'static str) -> Sql {
        Sql::new(constant)
    }
}

impl From<Sql> for String {
    fn from(sql: Sql) -> String {
        sql.0.into_owned()
    }
}

impl PartialEq<str> for Sql {
    fn eq(&self, other: &str) -> bool {
        self.as_str() == other
    }
}

impl PartialEq<&str> for Sql {
    fn eq(&self, other: &&str) -> bool {
        self.as_str() == *other
    }
}

/// Concatenates fragments.
impl<T: SqlPart> FromIterator<T> for Sql {
    fn from_iter<I: IntoIterator<Item = T>>(parts: I) -> Sql {
        parts.into_iter().joined("")
    }
}

/// A type whose `Display` output is safe to include in SQL, whatever its value.
#[diagnostic::on_unimplemented(
    message = "`{Self}` is not SQL",
    note = "quote a name with `ident` and a value with `literal`"
)]
pub trait SqlPart: fmt::Display {}

impl<T: SqlPart> SqlPart for &T {}

macro_rules! sql_parts {
    ($($part:ty),*) => { $(impl SqlPart for $part {})* };
}
sql_parts!(
    Sql,
    Ident<'_>,
    &'static str,
    bool,
    f64,
    maniac_base::Version
);
sql_parts!(u8, u16, u32, u64, u128, usize, i32, i64, i128);

/// The text of a statement that may be run: [`Sql`] or a string constant.
pub trait AsSql: SqlPart + Copy {
    /// Returns the text.
    fn as_sql(&self) -> &str;
}

impl AsSql for &Sql {
    fn as_sql(&self) -> &str {
        self
    }
}

impl AsSql for &'static str {
    fn as_sql(&self) -> &str {
        self
    }
}

/// A borrowed name that is displayed as a quoted identifier. [`ident`] returns the owned form.
#[derive(Clone, Copy, Debug)]
pub struct Ident<'a>(pub &'a str);

impl fmt::Display for Ident<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // Quoting each piece doubles the quotes between the pieces.
        for piece in self.0.split('"') {
            write!(f, "\"{piece}\"")?;
        }
        Ok(())
    }
}

/// Returns `name` as a quoted identifier.
pub fn ident(name: &str) -> Sql {
    sql!("{}", Ident(name))
}

/// Returns `text` as a string literal.
pub fn literal(text: &str) -> Sql {
    Sql::unchecked(format!("'{}'", text.replace('\'', "''")))
}

/// Returns a comma-separated list of string literals, as `IN (...)` takes it.
pub fn literals(texts: impl IntoIterator<Item = impl AsRef<str>>) -> Sql {
    texts
        .into_iter()
        .map(|text| literal(text.as_ref()))
        .joined(", ")
}

/// Joins the fragments of an iterator.
pub trait Joined: Iterator + Sized {
    /// Returns the fragments with `separator` between them.
    fn joined(self, separator: &'static str) -> Sql
    where
        Self::Item: SqlPart,
    {
        let mut joined = Sql::default();
        for (index, part) in self.enumerate() {
            if index > 0 {
                joined.0.to_mut().push_str(separator);
            }
            joined.push(part);
        }
        joined
    }
}

impl<I: Iterator> Joined for I {}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quotes_are_doubled() {
        assert_eq!(ident("se\"lect"), "\"se\"\"lect\"");
        assert_eq!(ident("\""), "\"\"\"\"");
        assert_eq!(literal("it's"), "'it''s'");
        assert_eq!(literals(["a", "'"]), "'a', ''''");
    }

    #[test]
    fn macro_takes_the_arguments_of_format() {
        const KEYWORD: &str = "FROM";
        let table = ident("t");
        let count = 7;
        assert_eq!(
            sql!("{KEYWORD} {table}, {table} LIMIT {count:02}"),
            r#"FROM "t", "t" LIMIT 07"#
        );
        assert_eq!(
            sql!("{0} {1} {0} {sum}", 1.5, count == 7, sum = count + 1),
            "1.5 true 1.5 8"
        );
        assert_eq!(sql!("{{a: {count}}} {{{table}}}"), r#"{a: 7} {"t"}"#);
        assert_eq!(
            sql!("({})", (1..3).map(|n| sql!("c{n}")).joined(", ")),
            "(c1, c2)"
        );
    }

    #[test]
    fn serialized_form_is_a_string() {
        assert_eq!(serde_json::to_string(&literal("a")).unwrap(), r#""'a'""#);
        assert_eq!(
            serde_json::from_str::<Sql>(r#""'a'""#).unwrap(),
            literal("a")
        );
    }
}

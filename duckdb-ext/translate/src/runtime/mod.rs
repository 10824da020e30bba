//! The functions that a translation calls in DuckDB. The extension registers them.

pub mod json;
mod json_syntax;
pub mod number;
pub mod sum;
pub mod time;

/// A value, or the reason why SQLite must run the query.
pub type Checked<T> = Result<T, &'static str>;

/// The function that converts the ASCII letters of a text to lower case.
pub const LOWER: &str = "_maniac_lower";
/// The function that converts them to upper case.
pub const UPPER: &str = "_maniac_upper";

/// Returns true if the translation of a view calls one of these functions.
pub(crate) fn is_called_by(query: &str) -> bool {
    // All their names begin with this prefix. So do the aliases of tables, which no parenthesis
    // follows.
    let mut rests = query.split("_maniac_").skip(1);
    rests.any(|rest| {
        rest.trim_start_matches(|letter| matches!(letter, 'a'..='z' | '_'))
            .starts_with('(')
    })
}

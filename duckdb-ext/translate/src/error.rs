//! The error of a translation.

/// The reason why DuckDB might not return SQLite's result, as a clause: "it uses a row value".
#[derive(Clone, Debug, PartialEq, thiserror::Error)]
#[error("{0}")]
pub struct Untranslatable(pub String);

/// A translation, or the reason why there is none.
pub type Outcome<T> = Result<T, Untranslatable>;

impl From<&str> for Untranslatable {
    fn from(reason: &str) -> Untranslatable {
        Untranslatable(reason.into())
    }
}

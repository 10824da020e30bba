//! The error of parsing and planning.

use super::syntax::Location;
use maniac_model::error::Error;

pub(crate) type PlanResult<T> = std::result::Result<T, PlanError>;

/// The reason why a query cannot be maintained, and the byte offset of the cause.
#[derive(Clone, Debug, PartialEq)]
pub struct PlanError {
    pub reason: String,
    pub offset: Option<usize>,
    /// True if a periodic full refresh is not possible either.
    pub is_final: bool,
}

/// Fails with a reason why the query is not incremental, which has no position in its text.
pub(crate) fn refuse<T>(reason: impl Into<String>) -> PlanResult<T> {
    Err(PlanError {
        reason: reason.into(),
        offset: None,
        is_final: false,
    })
}

impl PlanError {
    /// The query cannot be maintained incrementally because of the node at `location`, but may be
    /// refreshed.
    pub(crate) fn not_incremental(reason: impl Into<String>, location: Location) -> PlanError {
        PlanError {
            reason: reason.into(),
            offset: location.offset(),
            is_final: false,
        }
    }

    /// The query is not a single step, and is handed to the decomposition. That reports the reason
    /// if it fails too.
    pub(crate) fn needs_steps() -> PlanError {
        PlanError::not_incremental(
            "a part of the query is not incremental",
            Location::default(),
        )
    }

    /// The query cannot be a view at all, because of the node at `location`.
    pub(crate) fn invalid(reason: impl Into<String>, location: Location) -> PlanError {
        PlanError {
            is_final: true,
            ..PlanError::not_incremental(reason, location)
        }
    }

    /// The query cannot be a view at all, for a reason that has no position in its text.
    pub fn fatal(reason: impl Into<String>) -> PlanError {
        PlanError::invalid(reason, Location::default())
    }

    /// Returns the reason with an excerpt of the query.
    pub fn message(&self, sql: &str) -> String {
        const EXCERPT_CHARS: usize = 30;
        let Some(offset) = self.offset else {
            return self.reason.clone();
        };
        // The offset may be outside the text, or within a character.
        let rest = sql.get(offset..).unwrap_or_default();
        if rest.is_empty() {
            return self.reason.clone();
        }

        let excerpt: String = rest.chars().take(EXCERPT_CHARS).collect();
        let ellipsis = if excerpt.len() < rest.len() {
            "..."
        } else {
            ""
        };
        let position = sql[..offset].chars().count() + 1;
        format!(
            "{} (at character {position}: {excerpt}{ellipsis})",
            self.reason
        )
    }
}

impl From<Error> for PlanError {
    fn from(error: Error) -> PlanError {
        PlanError::fatal(error.summary())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn message_quotes_the_query() {
        let sql = "SELECT 'é', row_number() OVER () FROM orders";
        let at = |offset| Location {
            offset: Some(offset),
            length: None,
        };
        let error = PlanError::not_incremental("a window function looks at other rows", at(13));
        assert_eq!(
            error.message(sql),
            "a window function looks at other rows (at character 13: row_number() OVER () FROM orde...)"
        );
        assert_eq!(
            PlanError::not_incremental("why", at(u64::MAX)).message(sql),
            "why"
        );
        assert_eq!(
            PlanError::not_incremental("why", at(9)).message(sql),
            "why",
            "within a letter"
        );
    }
}

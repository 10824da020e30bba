//! The error of parsing and planning.

use serde_json::Value as Json;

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
    /// The query cannot be maintained incrementally because of `node`, but may be refreshed.
    pub(crate) fn not_incremental(reason: impl Into<String>, node: &Json) -> PlanError {
        let offset = node
            .get("query_location")
            .and_then(Json::as_u64)
            .and_then(|offset| usize::try_from(offset).ok());
        PlanError {
            reason: reason.into(),
            offset,
            is_final: false,
        }
    }

    /// The query is not a single step. The decomposition reports the reason if it fails too.
    pub(crate) fn needs_steps() -> PlanError {
        PlanError::not_incremental("a part of the query is not incremental", &Json::Null)
    }

    /// The query cannot be a view at all, because of `node`.
    pub fn invalid(reason: impl Into<String>, node: &Json) -> PlanError {
        PlanError {
            is_final: true,
            ..PlanError::not_incremental(reason, node)
        }
    }

    /// The query cannot be a view at all, for a reason that has no position in its text.
    pub fn fatal(reason: impl Into<String>) -> PlanError {
        PlanError::invalid(reason, &Json::Null)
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
    use serde_json::json;

    use super::*;

    #[test]
    fn message_quotes_the_query() {
        let sql = "SELECT 'é', row_number() OVER () FROM orders";
        let node = json!({"query_location": 13});
        let error = PlanError::not_incremental("a window function looks at other rows", &node);
        assert_eq!(
            error.message(sql),
            "a window function looks at other rows (at character 13: row_number() OVER () FROM orde...)"
        );
        assert_eq!(
            PlanError::not_incremental("why", &json!({"query_location": u64::MAX})).message(sql),
            "why"
        );
        assert_eq!(
            PlanError::not_incremental("why", &json!({"query_location": 9})).message(sql),
            "why",
            "within a letter"
        );
    }
}

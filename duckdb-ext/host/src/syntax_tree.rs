//! Converts between queries and the JSON syntax trees of DuckDB's parser.
//!
//! Trees differ between versions of DuckDB, so they must not be stored.

use maniac_model::error::{Error, Result};
use maniac_model::sql::{Sql, literal, sql};
use serde_json::{Value as Json, json};

use crate::executor::Executor;

/// The reason why DuckDB has no syntax tree for a text.
#[derive(Debug, PartialEq)]
pub struct SyntaxError {
    /// The message of DuckDB.
    pub message: String,
    /// The position of the error in the text, if DuckDB reports one.
    pub offset: Option<usize>,
    /// True if the text is valid, but has a statement other than SELECT.
    pub is_not_a_query: bool,
}

/// Returns the tree of each statement in `text`, or the reason why DuckDB refuses the text.
///
/// # Errors
/// Fails if DuckDB cannot run its parser, or if a tree is nested too deeply to be read.
pub fn parse_queries(
    executor: &dyn Executor,
    text: &str,
) -> Result<std::result::Result<Vec<Json>, SyntaxError>> {
    let answer = executor.value(&sql!(
        "SELECT json_serialize_sql({})::VARCHAR",
        literal(text)
    ))?;
    let answer = serde_json::from_str(&answer.unwrap_or_default())
        .map_err(|error| Error::input(error.to_string()))?;
    Ok(statements_of(answer))
}

/// Returns the text of one statement's tree.
///
/// # Errors
/// Fails if the tree is invalid.
pub fn print_query(executor: &dyn Executor, statement: &Json) -> Result<Sql> {
    // DuckDB expects the same envelope that `json_serialize_sql` returns.
    let tree = json!({"error": false, "statements": [statement]}).to_string();
    let text = executor.value(&sql!(
        "SELECT json_deserialize_sql({}::JSON)",
        literal(&tree)
    ))?;
    // The text needs no quoting, because DuckDB has printed it as SQL.
    Ok(Sql::unchecked(text.unwrap_or_default()))
}

/// Takes the trees or the error from the result of `json_serialize_sql`.
fn statements_of(mut answer: Json) -> std::result::Result<Vec<Json>, SyntaxError> {
    if let Some(message) = answer["error_message"].as_str() {
        return Err(SyntaxError {
            message: message.to_string(),
            offset: answer["position"]
                .as_str()
                .and_then(|position| position.parse().ok()),
            is_not_a_query: message.starts_with("Only SELECT statements"),
        });
    }
    Ok(answer
        .get_mut("statements")
        .and_then(Json::as_array_mut)
        .map(std::mem::take)
        .unwrap_or_default())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_answers_of_the_parser_are_classified() {
        for (answer, expected) in [
            (json!({"error": false, "statements": []}), Ok(0)),
            (json!({"error": false, "statements": [{}, {}]}), Ok(2)),
            (
                json!({"error": true, "error_message": "syntax error", "position": "9"}),
                Err((Some(9), false)),
            ),
            (
                json!({"error": true, "error_message": "Only SELECT statements can be serialized"}),
                Err((None, true)),
            ),
        ] {
            let found = statements_of(answer).map(|statements| statements.len());
            assert_eq!(
                found.map_err(|error| (error.offset, error.is_not_a_query)),
                expected
            );
        }
    }
}

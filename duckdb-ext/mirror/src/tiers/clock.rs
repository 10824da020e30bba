//! Rewrites a condition so that it is evaluated at another time.
//!
//! A rule that keeps rows in the hot tier may take effect ahead of its season. Its condition is
//! then evaluated as of the season's start, with constants in place of `now()` and the like.

use maniac_duckdb_host::Session;
use maniac_model::error::Result;
use maniac_model::sql::Sql;
use maniac_views::row_expression::{Term, substitute};

/// The functions and keywords that read the clock, by their result type.
const CLOCKS: [(&str, &[&str]); 3] = [
    (
        "TIMESTAMPTZ",
        &[
            "now",
            "current_timestamp",
            "get_current_timestamp",
            "transaction_timestamp",
        ],
    ),
    ("TIMESTAMP", &["localtimestamp", "current_localtimestamp"]),
    ("DATE", &["today", "current_date"]),
];

/// Replaces each reading of the clock with a Unix time in milliseconds. A condition with a syntax
/// error is returned unchanged, so that its execution reports the error.
pub(crate) fn condition_at(session: &Session, condition: &str, time_ms: i64) -> Result<Sql> {
    let times = CLOCKS.map(|(data_type, _)| format!("epoch_ms({time_ms})::{data_type}"));
    let rewritten = substitute(session, condition, &times, clock_of)?;
    Ok(rewritten.unwrap_or_else(|| Sql::unchecked(condition)))
}

/// Returns the index in `CLOCKS`, if the term is a function or a keyword that reads the clock.
fn clock_of(term: Term<'_>) -> Option<usize> {
    let (Term::Call(name) | Term::Column(name)) = term;
    let name = name.to_ascii_lowercase();
    // `now` and `today` without parentheses are ordinary columns.
    if matches!(term, Term::Column(_)) && (name == "now" || name == "today") {
        return None;
    }
    CLOCKS
        .iter()
        .position(|(_, names)| names.contains(&name.as_str()))
}

//! Parses statements in SQLite's dialect, for merges and migrations.
//!
//! Table definitions have their own reader in `maniac-sqlite-format`, which a commit needs.

use maniac_sql::Name;
use maniac_sqlite_format::tokens;
use sqlite3_parser::FallibleIterator;
use sqlite3_parser::lexer::sql::Parser;
pub use sqlite3_parser::{Bump, ast};

/// Parses the first statement of `sql`. Returns `None` if there is none, or if it is an EXPLAIN.
///
/// # Errors
/// Returns the parser's message for a syntax error, which may be valid in the host's SQLite.
pub fn parse_statement<'a>(arena: &'a Bump, sql: &'a str) -> Result<Option<ast::Stmt<'a>>, String> {
    match Parser::new(arena, sql.as_bytes()).next() {
        Ok(Some(ast::Cmd::Stmt(parsed))) => Ok(Some(parsed)),
        Ok(_) => Ok(None),
        Err(error) => Err(format!("its syntax is not understood: {error}")),
    }
}

/// Returns the name that `text` stands for, without its quotes.
pub fn name_of(text: &str) -> Name {
    let tokens = tokens(text).unwrap_or_default();
    String::from_iter(tokens.iter().map(|token| token.unquoted())).into()
}

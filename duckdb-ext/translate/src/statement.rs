//! Parses statements.

use sqlite3_parser::ast::{Cmd, Stmt};
use sqlite3_parser::lexer::Scanner;
use sqlite3_parser::lexer::sql::{Parser, Tokenizer};
use sqlite3_parser::{Bump, FallibleIterator};

use crate::error::{Outcome, Untranslatable};
use crate::scope::{Relation, Role, Scope};

/// Translates the SELECT or CREATE VIEW statement of a new scope.
pub(crate) fn translate(scope: &Scope<'_>) -> Outcome<Relation> {
    let arena = Bump::new();
    let statement = &with_offsets(scope.statement)?;
    let scope = Scope {
        statement,
        ..*scope
    };
    let command = Parser::new(&arena, statement.as_bytes())
        .next()
        .map_err(|error| Untranslatable(error.to_string()))?;
    match command {
        // A view is read as a table, and its list of names replaces those of the query.
        Some(Cmd::Stmt(Stmt::CreateView {
            columns, select, ..
        })) => scope.query(select, Role::Table)?.renamed(columns),
        Some(Cmd::Stmt(Stmt::Select(select))) => scope.query(select, Role::Outermost),
        _ => Err("its statement is not a query".into()),
    }
}

/// Rewrites `LIMIT 3, 90` as `LIMIT 90 OFFSET 3`, because sqlite3-parser 0.17 exchanges the two.
/// Any other limit must be a single token, or a negative one that no comma follows.
fn with_offsets(statement: &str) -> Outcome<String> {
    let mut scanner = Scanner::new(Tokenizer::new());
    let mut tokens = Vec::new();
    while let Ok((start, Some(_), end)) = scanner.scan(statement.as_bytes()) {
        tokens.push(start..end);
    }

    // Work backwards, so that a replacement does not move the tokens that are still to come.
    let mut rewritten = statement.to_string();
    for window in tokens.windows(4).rev() {
        let [keyword, offset, comma, count] =
            [0, 1, 2, 3].map(|index| &statement[window[index].clone()]);
        if !keyword.eq_ignore_ascii_case("LIMIT") {
            continue;
        }
        match [offset, comma, count] {
            // A minus sign is a token of its own, so these four tokens are not the whole clause.
            ["-", _, ","] | [_, ",", "-"] => {
                return Err("its LIMIT or OFFSET is not a plain number".into());
            }
            [_, ",", _] => rewritten.replace_range(
                window[1].start..window[3].end,
                &format!("{count} OFFSET {offset}"),
            ),
            _ => {}
        }
    }
    Ok(rewritten)
}

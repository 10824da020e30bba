//! Extracts the expressions of indexes and generated columns from their CREATE statements.

use maniac_sql::Sql;
use maniac_sqlite_format::{Token, tokens};
use maniac_sqlite_host::syntax::ast::Stmt;
use maniac_sqlite_host::syntax::{Bump, parse_statement};

use crate::error::{MergeError, Result};

/// The SQL of an index's parts.
#[derive(Default)]
pub(crate) struct IndexExpressions {
    /// Each indexed column or expression.
    pub terms: Vec<Sql>,
    /// The condition of a partial index.
    pub filter: Option<Sql>,
}

impl IndexExpressions {
    /// Parses a CREATE INDEX statement.
    pub(crate) fn parse(sql: &str) -> Result<IndexExpressions> {
        let arena = Bump::new();
        let Ok(Some(Stmt::CreateIndex {
            columns,
            where_clause,
            ..
        })) = parse_statement(&arena, sql)
        else {
            return Err(MergeError::UnknownSyntax(sql.to_owned()));
        };
        Ok(IndexExpressions {
            terms: columns
                .iter()
                .map(|column| Sql::unchecked(column.expr.to_string()))
                .collect(),
            filter: where_clause.map(|filter| Sql::unchecked(filter.to_string())),
        })
    }
}

/// Returns the expression of the column with this index in a CREATE TABLE statement, in its
/// parentheses. Returns `None` unless the column is generated.
pub(crate) fn generated_expression(sql: &str, column: usize) -> Option<Sql> {
    let tokens = tokens(sql)?;
    let mut depth = 0;
    let mut current_column = 0;
    for (n, token) in tokens.iter().enumerate() {
        depth += i32::from(token.is_sign("(")) - i32::from(token.is_sign(")"));
        if depth == 1 && token.is_sign(",") {
            current_column += 1;
        }
        if depth == 1 && current_column == column && token.is("as") {
            let expression = &tokens[n + 1..];
            let closing = expression.get(parenthesized(expression).len())?;
            return Some(Sql::unchecked(&sql[expression[0].start..closing.end()]));
        }
    }
    None
}

/// Returns the tokens up to the parenthesis that closes the first token, if that opens one.
pub(crate) fn parenthesized<'l, 't>(tokens: &'l [Token<'t>]) -> &'l [Token<'t>] {
    let mut depth = 0;
    let end = tokens.iter().position(|token| {
        depth += i32::from(token.is_sign("(")) - i32::from(token.is_sign(")"));
        depth <= 0
    });
    &tokens[..end.unwrap_or(0)]
}

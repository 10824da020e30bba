//! Splits a CREATE TABLE statement into slices of its source text.

use super::create_table::TABLE_CONSTRAINTS;
use super::lexer::{Token, tokens};

/// The source text of each part of a CREATE TABLE statement.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TableText<'t> {
    /// The column definitions, in order.
    pub columns: Vec<ColumnText<'t>>,
    /// Constraints of the table.
    pub constraints: Vec<&'t str>,
    /// The text after the closing parenthesis, such as `WITHOUT ROWID`.
    pub options: &'t str,
}

/// The source text of a column definition.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ColumnText<'t> {
    /// The name, including any quotes.
    pub name: &'t str,
    /// The type and the column constraints.
    pub definition: &'t str,
}

impl<'t> TableText<'t> {
    /// Splits a statement. Returns `None` if it is not a well-formed CREATE TABLE.
    pub fn read(sql: &'t str) -> Option<TableText<'t>> {
        let tokens = tokens(sql)?;
        let open = tokens.iter().position(|token| token.is_sign("("))?;
        let head = &tokens[..open];
        // TABLE is the second word, or the third after TEMP or VIRTUAL.
        if !head.first()?.is("create") || !head.iter().take(3).any(|token| token.is("table")) {
            return None;
        }
        let mut table = TableText {
            columns: Vec::new(),
            constraints: Vec::new(),
            options: "",
        };

        // Split at the commas outside nested parentheses.
        let mut depth = 0usize;
        let mut first = open + 1;
        for (at, token) in tokens.iter().enumerate().skip(open + 1) {
            if token.is_sign("(") {
                depth += 1;
            } else if depth > 0 {
                if token.is_sign(")") {
                    depth -= 1;
                }
            } else if token.is_sign(",") || token.is_sign(")") {
                table.add(sql, &tokens[first..at]);
                first = at + 1;
                if token.is_sign(")") {
                    table.options = text(sql, &tokens[first..]);
                    return Some(table);
                }
            }
        }
        None
    }

    /// Adds one element of the list, which is a constraint or a column.
    fn add(&mut self, sql: &'t str, element: &[Token<'t>]) {
        match element {
            [] => {}
            [first, ..] if first.is_any(&TABLE_CONSTRAINTS) => {
                self.constraints.push(text(sql, element))
            }
            [name, rest @ ..] => self.columns.push(ColumnText {
                name: name.text,
                definition: text(sql, rest),
            }),
        }
    }
}

/// Returns the source text from the first token to the last.
pub(super) fn text<'t>(sql: &'t str, tokens: &[Token<'t>]) -> &'t str {
    match (tokens.first(), tokens.last()) {
        (Some(first), Some(last)) => &sql[first.start..last.end()],
        _ => "",
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn columns_constraints_and_options() {
        let sql = "create table \"t\" (id INTEGER PRIMARY KEY, -- the key\n [a b] DECIMAL(1, 2) DEFAULT (f(1,2)),\n c, \
                   UNIQUE(c, id), CHECK (c > 0)) STRICT";
        let table = TableText::read(sql).unwrap();
        let columns: Vec<_> = table
            .columns
            .iter()
            .map(|column| (column.name, column.definition))
            .collect();
        assert_eq!(
            columns,
            [
                ("id", "INTEGER PRIMARY KEY"),
                ("[a b]", "DECIMAL(1, 2) DEFAULT (f(1,2))"),
                ("c", "")
            ]
        );
        assert_eq!(table.constraints, ["UNIQUE(c, id)", "CHECK (c > 0)"]);
        assert_eq!(table.options, "STRICT");
    }

    #[test]
    fn other_statements_are_rejected() {
        assert!(TableText::read("CREATE VIEW v(a) AS SELECT 1").is_none());
        assert!(TableText::read("CREATE VIRTUAL TABLE v USING fts5(a").is_none());
        assert!(TableText::read("CREATE TABLE t(a, b").is_none());
    }
}

//! Parses a CREATE TABLE statement from `sqlite_schema`.
//!
//! SQLite has already validated the statement and may support newer syntax. The parser therefore
//! skips what does not affect storage or keys, such as checks, foreign keys and conflict clauses.
//! It reproduces the quirks of SQLite that do affect storage.

use super::affinity::{Affinity, affinity_of, declared_type};
use super::column::{Collation, Column, Generated, KeyPart};
use super::lexer::{Token, tokens};

/// A parsed statement, before collations, defaults and the record layout are resolved.
#[derive(Default)]
pub(super) struct Definition {
    pub columns: Vec<Column>,
    /// Declared primary key, in its order.
    pub key: Vec<KeyPart>,
    pub has_key: bool,
    /// The constraints that get an automatic index in a rowid table, in declaration order.
    pub unique: Vec<Vec<KeyPart>>,
    /// The column that aliases the rowid, unless the table is WITHOUT ROWID.
    pub rowid_alias: Option<usize>,
    pub without_rowid: bool,
    pub strict: bool,
}

/// Words that end a column's type, since SQLite doesn't take them as names.
const AFTER_TYPE: [&str; 10] = [
    "constraint",
    "default",
    "null",
    "not",
    "primary",
    "unique",
    "check",
    "references",
    "collate",
    "as",
];
pub(super) const TABLE_CONSTRAINTS: [&str; 5] =
    ["constraint", "primary", "unique", "check", "foreign"];

struct Parser<'t> {
    text: &'t str,
    /// `at` is the index of the next one.
    tokens: Vec<Token<'t>>,
    at: usize,
    definition: Definition,
}

/// Parses a CREATE TABLE statement.
pub(super) fn parse(text: &str) -> Result<Definition, String> {
    let tokens = tokens(text).ok_or("a quote is not closed")?;
    let definition = Definition::default();
    let mut parser = Parser {
        text,
        tokens,
        at: 0,
        definition,
    };
    parser.statement()?;
    Ok(parser.definition)
}

/// Returns the module name of a CREATE VIRTUAL TABLE statement.
pub(super) fn virtual_module(text: &str) -> Option<String> {
    let tokens = tokens(text)?;
    let is_virtual = tokens.first()?.is("create") && tokens.get(1)?.is("virtual");
    if !is_virtual {
        return None;
    }
    let using = tokens.iter().position(|token| token.is("using"))?;
    Some(tokens.get(using + 1)?.unquoted())
}

impl<'t> Parser<'t> {
    fn peek(&self) -> Option<Token<'t>> {
        self.tokens.get(self.at).copied()
    }

    /// Advances past the next token if it is this keyword, and returns true if it was.
    fn accept(&mut self, keyword: &str) -> bool {
        let is_next = self.peek().is_some_and(|token| token.is(keyword));
        if is_next {
            self.at += 1;
        }
        is_next
    }

    /// Like `accept`, for a punctuation character.
    fn accept_sign(&mut self, sign: &str) -> bool {
        let is_next = self.peek().is_some_and(|token| token.is_sign(sign));
        if is_next {
            self.at += 1;
        }
        is_next
    }

    fn name(&mut self) -> Result<Token<'t>, String> {
        let token = self
            .peek()
            .filter(Token::can_be_name)
            .ok_or("a name is missing")?;
        self.at += 1;
        Ok(token)
    }

    /// Advances past the parenthesis that closes the current one.
    fn skip_parentheses(&mut self) -> Result<(), String> {
        let mut depth = 0usize;
        while let Some(token) = self.peek() {
            self.at += 1;
            if token.is_sign("(") {
                depth += 1;
            } else if token.is_sign(")") {
                depth = depth
                    .checked_sub(1)
                    .ok_or("an unexpected closing parenthesis")?;
                if depth == 0 {
                    return Ok(());
                }
            }
        }
        Err("a parenthesis is not closed".into())
    }

    fn statement(&mut self) -> Result<(), String> {
        if !self.accept("create") {
            return Err("not a CREATE TABLE statement".into());
        }
        if !self.accept("temp") {
            self.accept("temporary");
        }
        if !self.accept("table") {
            return Err("not a CREATE TABLE statement".into());
        }
        if self.accept("if") {
            // Skip NOT EXISTS.
            self.at += 2;
        }
        self.name()?;
        // The first name was that of the database.
        if self.accept_sign(".") {
            self.name()?;
        }
        if !self.accept_sign("(") {
            return Err("the column list is missing".into());
        }
        self.elements()?;
        self.options();
        if self.definition.columns.is_empty() {
            return Err("no columns".into());
        }
        Ok(())
    }

    /// Parses the columns and table constraints, up to the closing parenthesis.
    fn elements(&mut self) -> Result<(), String> {
        loop {
            let token = self.peek().ok_or("the column list is not closed")?;
            if token.is_sign(")") {
                self.at += 1;
                return Ok(());
            }
            if token.is_sign(",") {
                self.at += 1;
            } else if token.is_any(&TABLE_CONSTRAINTS) {
                self.table_constraint()?;
            } else {
                self.column()?;
            }
        }
    }

    /// Parses the words after the column list.
    fn options(&mut self) {
        while let Some(token) = self.peek() {
            self.at += 1;
            if token.is("without") && self.accept("rowid") {
                self.definition.without_rowid = true;
            } else if token.is("strict") {
                self.definition.strict = true;
            }
        }
    }

    fn column(&mut self) -> Result<(), String> {
        let name = self.name()?.name();

        // The type is any number of names, and optionally arguments in parentheses.
        let start = self.peek().map_or(self.text.len(), |token| token.start);
        let mut end = start;
        while let Some(token) = self.peek()
            && token.can_be_name()
            && !token.is_any(&AFTER_TYPE)
        {
            self.at += 1;
            end = token.end();
        }
        if end > start && self.peek().is_some_and(|token| token.is_sign("(")) {
            self.skip_parentheses()?;
            end = self.tokens[self.at - 1].end();
        }
        let declared = declared_type(&self.text[start..end]);
        self.definition.columns.push(Column {
            name,
            affinity: affinity_of(&declared),
            declared_type: declared,
            not_null: false,
            default: None,
            default_sql: None,
            collation: Collation::Binary,
            generated: Generated::No,
        });
        self.column_constraints()
    }

    /// Parses the constraints of the last column, up to the end of its definition.
    fn column_constraints(&mut self) -> Result<(), String> {
        let index = self.definition.columns.len() - 1;
        while let Some(token) = self.peek() {
            if token.is_sign(",") || token.is_sign(")") {
                return Ok(());
            }
            // FOREIGN starts a table constraint, even without a preceding comma.
            if token.is("foreign") {
                return Ok(());
            }
            if token.is_sign("(") {
                self.skip_parentheses()?;
                continue;
            }
            self.at += 1;
            if token.is("constraint") {
                self.name()?;
            } else if token.is("set") {
                // Skip the NULL or DEFAULT of a foreign key's SET action.
                self.at += 1;
            } else if token.is("not") {
                if self.accept("null") {
                    self.definition.columns[index].not_null = true;
                }
            } else if token.is("default") {
                self.default_value(index)?;
            } else if token.is("collate") {
                self.definition.columns[index].collation =
                    Collation::named(&self.name()?.unquoted());
            } else if token.is("primary") && self.accept("key") {
                self.column_key(index);
            } else if token.is("unique") {
                let part = KeyPart {
                    column: index,
                    collation: Collation::Unset,
                    descending: false,
                };
                self.definition.unique.push(vec![part]);
            } else if token.is("as") {
                // The column is generated. Its expression does not affect storage.
                self.skip_parentheses()?;
                let stored = self.accept("stored");
                self.definition.columns[index].generated = if stored {
                    Generated::Stored
                } else {
                    Generated::Virtual
                };
            }
        }
        Err("the column list is not closed".into())
    }

    /// Parses the rest of a column's `PRIMARY KEY` constraint.
    fn column_key(&mut self, index: usize) {
        let descending = self.accept("desc");
        self.definition.has_key = true;
        // INTEGER PRIMARY KEY DESC is not a rowid alias: an early SQLite bug that is kept for
        // compatibility.
        if is_integer(&self.definition.columns[index]) && !descending {
            self.definition.rowid_alias = Some(index);
        }
        self.definition.key = vec![KeyPart {
            column: index,
            collation: Collation::Unset,
            descending,
        }];
        // Any key other than the rowid gets an automatic index.
        if self.definition.rowid_alias != Some(index) {
            self.definition.unique.push(self.definition.key.clone());
        }
    }

    /// Parses `DEFAULT (expression)`, `DEFAULT literal`, `DEFAULT -literal` or `DEFAULT word`.
    fn default_value(&mut self, column: usize) -> Result<(), String> {
        let first = self.at;
        if self.peek().is_some_and(|token| token.is_sign("(")) {
            self.skip_parentheses()?;
        } else {
            while self
                .peek()
                .is_some_and(|token| token.is_sign("-") || token.is_sign("+"))
            {
                self.at += 1;
            }
            self.at += 1;
        }
        let tokens = self
            .tokens
            .get(first..self.at)
            .ok_or("a default value is missing")?;
        let (Some(start), Some(end)) = (tokens.first(), tokens.last()) else {
            return Err("a default value is missing".into());
        };
        let definition = &mut self.definition.columns[column];
        definition.default_sql = Some(self.text[start.start..end.end()].to_string());
        Ok(())
    }

    /// Parses one table constraint, or only its `CONSTRAINT name` prefix.
    fn table_constraint(&mut self) -> Result<(), String> {
        if self.accept("constraint") {
            self.name()?;
            return Ok(());
        }
        let token = self.peek().ok_or("the column list is not closed")?;
        self.at += 1;
        if token.is("primary") && self.accept("key") {
            self.table_key()?;
        } else if token.is("unique") {
            let parts = self.key_parts()?;
            self.definition.unique.push(parts);
        }

        // Skip the rest of the constraint.
        while let Some(token) = self.peek() {
            if token.is_sign(",") || token.is_sign(")") || token.is_any(&TABLE_CONSTRAINTS) {
                break;
            }
            if token.is_sign("(") {
                self.skip_parentheses()?;
            } else {
                self.at += 1;
            }
        }
        Ok(())
    }

    /// Parses the columns of `PRIMARY KEY (...)`.
    fn table_key(&mut self) -> Result<(), String> {
        self.definition.has_key = true;
        self.definition.key = self.key_parts()?;
        // Unlike on a column, DESC makes no difference here.
        match &self.definition.key[..] {
            [only] if is_integer(&self.definition.columns[only.column]) => {
                self.definition.rowid_alias = Some(only.column);
            }
            key => self.definition.unique.push(key.to_vec()),
        }
        Ok(())
    }

    /// Parses the parenthesized column list of a key.
    fn key_parts(&mut self) -> Result<Vec<KeyPart>, String> {
        let open = self.at;
        self.skip_parentheses()?;
        let inside = self
            .tokens
            .get(open + 1..self.at - 1)
            .ok_or("a key has no columns")?
            .to_vec();
        let mut parts = Vec::new();
        for term in inside.split(|token| token.is_sign(",")) {
            // A name may stand in parentheses of its own, so ignore parentheses.
            let mut words = term
                .iter()
                .filter(|token| !token.is_sign("(") && !token.is_sign(")"));
            let Some(name) = words.next().filter(|token| token.can_be_name()) else {
                return Err("a key has an expression in it".into());
            };
            let name = name.unquoted();
            let column = self
                .definition
                .columns
                .iter()
                .position(|column| column.name == name);
            let column =
                column.ok_or_else(|| format!("the key names {name}, which is not a column"))?;
            let mut part = KeyPart {
                column,
                collation: Collation::Unset,
                descending: false,
            };
            while let Some(word) = words.next() {
                if word.is("collate") {
                    let collation = words.next().ok_or("a collation is missing")?;
                    part.collation = Collation::named(&collation.unquoted());
                } else if word.is("desc") {
                    part.descending = true;
                }
            }
            parts.push(part);
        }
        Ok(parts)
    }
}

/// Returns true if the type is exactly INTEGER. INT or BIGINT does not make a rowid alias.
fn is_integer(column: &Column) -> bool {
    column.declared_type.eq_ignore_ascii_case("integer")
}

/// Returns a column's affinity in a STRICT table, where ANY converts no value. Fails for a type
/// that SQLite does not allow there: Turso stores the values of its custom types encoded.
pub(super) fn strict_affinity(column: &Column) -> Result<Affinity, String> {
    match column.declared_type.to_ascii_lowercase().as_str() {
        "any" => Ok(Affinity::Blob),
        "" | "int" | "integer" | "real" | "text" | "blob" => Ok(column.affinity),
        _ => Err(format!(
            "column {} has the unknown STRICT type {}, whose stored values may be encoded; use one of SQLite's types, \
             or exclude the table",
            column.name, column.declared_type
        )),
    }
}

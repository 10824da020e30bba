//! Finds the assignments with which a trigger counts.

use maniac_sqlite_format::{Schema, SchemaRow, Table, TableKind, Token, TokenKind, tokens};

const AGGREGATES: [&str; 9] =
    ["count", "sum", "total", "avg", "min", "max", "group_concat", "json_group_array", "json_group_object"];

pub struct Trigger<'t> {
    /// The lower-case name of the table or view whose changes fire the trigger.
    pub table: String,
    /// The condition after `WHEN`, if there is one.
    pub when: Vec<Token<'t>>,
    statements: Vec<Vec<Token<'t>>>,
}

/// A write to one column in a trigger.
pub struct Assignment<'t> {
    trigger: &'t Trigger<'t>,
    pub statement: &'t [Token<'t>],
    pub table: &'t Table,
    /// The column's name in lower case.
    pub column: String,
    value: &'t [Token<'t>],
    /// The condition after `WHERE`, which may be empty. `None` unless this is a plain UPDATE.
    condition: Option<&'t [Token<'t>]>,
}

impl<'t> Trigger<'t> {
    pub fn parse(row: &'t SchemaRow) -> Option<Trigger<'t>> {
        let all = tokens(row.sql.as_deref().filter(|_| row.kind == "trigger")?)?;
        let verbs = ["insert", "update", "delete", "replace", "select", "with", "values"];
        let begin = all.windows(2).position(|pair| pair[0].is("begin") && pair[1].is_any(&verbs))?;
        Some(Trigger {
            table: row.table_name.to_ascii_lowercase(),
            when: split_once(&all[..begin], "when").1.to_vec(),
            statements: all[begin + 1..].split(|token| token.is_sign(";")).map(<[_]>::to_vec).collect(),
        })
    }

    /// Returns the assignments that compute a value from its old one, or aggregate other rows.
    pub fn counting(&'t self, schema: &'t Schema) -> impl Iterator<Item = Assignment<'t>> {
        self.statements
            .iter()
            .filter_map(|statement| self.assignments(statement, schema))
            .flatten()
            .filter(Assignment::counts)
    }

    fn assignments(&'t self, statement: &'t [Token<'t>], schema: &'t Schema) -> Option<Vec<Assignment<'t>>> {
        let is_update = statement.first()?.is("update");
        let (name, rest) = match statement {
            [_, or, _, rest @ ..] if is_update && or.is("or") => rest,
            [_, rest @ ..] if is_update => rest,
            _ => split_once(statement, "into").1,
        }
        .split_first()?;
        let table = schema.table(&name.unquoted()).filter(|table| table.kind == TableKind::Ordinary)?;
        let assign =
            |column, value, condition| Assignment { trigger: self, statement, table, column, value, condition };
        let (inserted, set) = split_once(rest, "set");
        if !is_update && statement.iter().take(3).any(|token| token.is("replace")) {
            let columns = table.changeset_columns().filter(|(n, _)| table.key_position(*n) == 0);
            let query = &inserted[inserted.iter().position(|token| token.is("select"))?..];
            return Some(columns.map(|(_, column)| assign(column.name.to_ascii_lowercase(), query, None)).collect());
        }
        let (set, condition) = split_once(set, "where");
        let (is_plain, mut found) = (is_update && split_once(set, "from").1.is_empty(), Vec::new());
        for part in split(set, |token| token.is_sign(",")) {
            let Some(at) = part.iter().position(|token| token.is_sign("=")) else { continue };
            // The value of an upsert may come from its query.
            let value = if is_aggregate(inserted) { rest } else { &part[at + 1..] };
            let condition = (is_plain && at == 1).then_some(condition);
            found.extend(names(&part[..at]).map(|column| assign(column, value, condition)));
        }
        Some(found)
    }
}

impl<'t> Assignment<'t> {
    fn counts(&self) -> bool {
        let is_arithmetic = self.value.iter().any(|token| matches!(token.text, "+" | "-" | "*"));
        match is_aggregate(self.value) {
            true => !self.writes_own_row(),
            false => is_arithmetic && self.is_read_by(self.value),
        }
    }

    /// Returns true if the statement only changes the row that has fired the trigger.
    pub fn writes_own_row(&self) -> bool {
        let same: Vec<String> = self.equalities().filter(|(own, row)| own == row).map(|(own, _)| own).collect();
        let mut key = self.table.key.iter().map(|part| self.table.columns[part.column].name.to_ascii_lowercase());
        self.table.name.eq_ignore_ascii_case(&self.trigger.table)
            && (same.iter().any(|name| ["rowid", "_rowid_", "oid"].contains(&name.as_str()))
                || !same.is_empty() && key.all(|name| same.contains(&name)))
    }

    /// Returns the columns of each `a = new.b` or `a = old.b` that the condition requires.
    fn equalities(&self) -> impl Iterator<Item = (String, String)> {
        split(self.condition.unwrap_or_default(), |token| token.is("and")).filter_map(|test| {
            let at = test.iter().position(|token| token.is_sign("=") || token.is("is"))?;
            let (left, right) = (&test[..at], &test[at + 1..]);
            let pair = |own, row: &[Token<'_>]| self.own_column(own).zip(row_column(row).filter(|_| row.len() == 3));
            pair(left, right).or_else(|| pair(right, left))
        })
    }

    /// Returns the lower-case name, if the tokens are one column of the written table.
    fn own_column(&self, tokens: &[Token<'_>]) -> Option<String> {
        let is_own = match tokens {
            [table, dot, _] => dot.is_sign(".") && table.unquoted().eq_ignore_ascii_case(&self.table.name),
            other => other.len() == 1,
        };
        names(tokens).last().filter(|_| is_own)
    }

    /// Returns true if the tokens mention the column, other than as that of another table's row.
    fn is_read_by(&self, tokens: &[Token<'_>]) -> bool {
        let is_foreign = |n: usize| n >= 2 && row_column(&tokens[n - 2..]).is_some() && !self.writes_own_row();
        (0..tokens.len()).any(|n| names(&tokens[n..=n]).any(|name| name == self.column) && !is_foreign(n))
    }
}

/// Returns true if the tokens have a query that aggregates rows.
fn is_aggregate(tokens: &[Token<'_>]) -> bool {
    let mut query = tokens.windows(2).skip_while(|pair| !pair[0].is("select"));
    query.any(|pair| pair[0].is_any(&AGGREGATES) && pair[1].is_sign("("))
}

/// Returns the words and the quoted names in lower case.
pub fn names(tokens: &[Token<'_>]) -> impl Iterator<Item = String> {
    let names = tokens.iter().filter(|token| matches!(token.kind, TokenKind::Word | TokenKind::Name));
    names.map(|token| token.unquoted().to_ascii_lowercase())
}

/// Returns the lower-case column, if the tokens start with `new.column` or `old.column`.
fn row_column(tokens: &[Token<'_>]) -> Option<String> {
    let [row, dot, column, ..] = tokens else { return None };
    let is_row = dot.is_sign(".") && matches!(row.unquoted().to_ascii_lowercase().as_str(), "new" | "old");
    is_row.then(|| column.unquoted().to_ascii_lowercase())
}

/// Splits the tokens at the separators that are outside parentheses.
fn split<'s, 't>(
    tokens: &'s [Token<'t>],
    is_separator: impl Fn(&Token<'_>) -> bool,
) -> impl Iterator<Item = &'s [Token<'t>]> {
    let mut depth = 0;
    tokens.split(move |token| {
        depth += i32::from(token.is_sign("(")) - i32::from(token.is_sign(")"));
        depth == 0 && is_separator(token)
    })
}

/// Returns the tokens before and after a keyword. Without the keyword, all come before it.
fn split_once<'s, 't>(tokens: &'s [Token<'t>], keyword: &str) -> (&'s [Token<'t>], &'s [Token<'t>]) {
    let before = split(tokens, |token| token.is(keyword)).next().unwrap_or_default();
    (before, tokens.get(before.len() + 1..).unwrap_or_default())
}

//! Reads from a table's triggers how they compute the documents of an index.

use maniac_sqlite_format::{Token, TokenKind, tokens};

use super::index::ROWID;

/// A statement in a trigger that inserts a document.
pub struct Insert {
    /// True if an INSERT fires the trigger.
    pub is_on_insert: bool,
    /// The trigger's WHEN clause.
    when: Option<String>,
    /// The columns that the statement names.
    targets: Vec<String>,
    /// The expression for each of them.
    values: Vec<String>,
    /// The clauses of a SELECT after its expressions.
    clauses: String,
}

/// Returns [`ROWID`] for any name of a rowid, and other names in lower case.
pub fn canonical(name: &str) -> String {
    let name = name.to_ascii_lowercase();
    if ["rowid", "oid"].contains(&&*name) { ROWID.to_owned() } else { name }
}

/// Returns the statements of a trigger that insert documents into `index`, which has `columns`.
pub fn inserts(sql: &str, index: &str, columns: &[String]) -> Vec<Insert> {
    let tokens = tokens(sql).unwrap_or_default();
    let begin = tokens.windows(2).position(|pair| !pair[0].is_sign(".") && pair[1].is("begin"));
    let Some((head, body)) = begin.map(|before| (&tokens[..=before], &tokens[before + 2..])) else { return Vec::new() };
    let event = head.iter().find(|token| token.is_any(&["insert", "update", "delete"]));
    let is_on_insert = event.is_some_and(|event| event.is("insert"));
    let when = head.iter().position(|token| token.is("when")).map(|at| text(sql, &head[at + 1..]));
    let parse = |statement: &[Token<'_>]| {
        let into = statement.iter().take(4).position(|token| token.is("into"))?;
        let (name, mut rest) = statement[into + 1..].split_first()?;
        let mut targets = Vec::from_iter(columns.iter().map(|name| canonical(name)));
        if rest.first()?.is_sign("(") {
            let (names, after) = list(&rest[1..]);
            let names = names.into_iter().flatten().map(|name| canonical(&name.unquoted()));
            let is_docid = |name: &String| name == "docid" && !targets.contains(name);
            targets = names.map(|name| if is_docid(&name) { ROWID.to_owned() } else { name }).collect();
            rest = after.get(1..)?;
        }
        let (values, clauses) = match rest {
            [verb, _, values @ .., _] if verb.is("values") => Some(list(values)).filter(|(_, rest)| rest.is_empty())?,
            [verb, values @ ..] if verb.is("select") => list(values),
            _ => return None,
        };
        let (values, clauses) = (Vec::from_iter(values.iter().map(|value| text(sql, value))), text(sql, clauses));
        // A value for the column that has the index's name is a command.
        let is_document = name.unquoted().eq_ignore_ascii_case(index) && !targets.contains(&canonical(index));
        (is_document && values.len() == targets.len()).then(|| Insert {
            is_on_insert,
            when: when.clone(),
            targets,
            values,
            clauses,
        })
    };
    body.split(|token| token.is_sign(";")).filter_map(parse).collect()
}

fn text(sql: &str, tokens: &[Token<'_>]) -> String {
    tokens.first().zip(tokens.last()).map_or("", |(first, last)| &sql[first.start..last.end()]).to_owned()
}

/// Splits a list at its commas. Also returns the tokens from the `)`, FROM or WHERE that ends it.
fn list<'l, 't>(tokens: &'l [Token<'t>]) -> (Vec<&'l [Token<'t>]>, &'l [Token<'t>]) {
    let (mut items, mut start, mut end, mut depth) = (Vec::new(), 0, tokens.len(), 0);
    for (at, token) in tokens.iter().enumerate() {
        depth += i32::from(token.is_sign("(")) - i32::from(token.is_sign(")"));
        if depth < 0 || depth == 0 && token.is_any(&["from", "where"]) {
            end = at;
            break;
        } else if depth == 0 && token.is_sign(",") {
            items.push(&tokens[start..at]);
            start = at + 1;
        }
    }
    items.push(&tokens[start..end]);
    (items, &tokens[end..])
}

impl Insert {
    /// Returns the expression that the statement gives for `target`.
    pub fn value(&self, target: &str) -> Option<&str> {
        self.targets.iter().position(|name| *name == canonical(target)).map(|at| &*self.values[at])
    }

    /// Returns the column of the new row that the statement copies to `target`.
    pub fn copied_column(&self, target: &str) -> Option<String> {
        match &tokens(self.value(target)?)?[..] {
            [row, dot, name] if canonical(&row.unquoted()) == "new" && dot.is_sign(".") => Some(name.unquoted()),
            _ => None,
        }
    }

    /// Returns the value of `target`, if it is a string or a number.
    pub fn literal(&self, target: &str) -> Option<&str> {
        self.value(target).filter(|value| {
            matches!(tokens(value).as_deref(), Some([Token { kind: TokenKind::String | TokenKind::Number, .. }]))
        })
    }

    /// Returns an expression for the value of `target`.
    pub fn formula(&self, target: &str) -> String {
        format!("(SELECT {} {})", self.value(target).unwrap_or("NULL"), self.clauses)
    }

    /// Returns an expression that is true if a new row gets a document.
    pub fn condition(&self) -> String {
        let when = self.when.as_deref().filter(|_| self.is_on_insert).unwrap_or("1");
        format!("({when}) AND EXISTS (SELECT 1 {})", self.clauses)
    }

    /// Returns true if both statements give a row's document the same values.
    pub fn has_values_of(&self, other: &Insert, columns: &[String]) -> bool {
        columns.iter().all(|column| {
            let [one, other] = [self, other].map(|insert| insert.value(column).map(str::to_ascii_lowercase));
            one == other
        })
    }
}

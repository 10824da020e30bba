//! Splits a migration script into statements, and recognizes the forms that work row by row.

use std::ffi::CString;

use maniac_sqlite_format::{Token, TokenKind, tokens};
use rusqlite::ffi;

use crate::errors::{VfsError, VfsResult};

/// Pragmas that only read, or that do not affect the result of one transaction.
const IGNORED_PRAGMAS: &[&str] = &[
    "busy_timeout",
    "cache_size",
    "defer_foreign_keys",
    "foreign_key_check",
    "integrity_check",
    "journal_mode",
    "optimize",
    "quick_check",
    "synchronous",
    "temp_store",
];
const APPLIED_PRAGMAS: &[&str] = &["application_id", "legacy_alter_table", "user_version"];
const ACROSS_ROWS: &[&str] = &["distinct", "except", "group", "having", "intersect", "join", "limit", "over", "union"];
const DATE_FUNCTIONS: &[&str] = &["date", "datetime", "julianday", "time", "unixepoch"];
pub const ROWID_NAMES: &[&str] = &["_rowid_", "rowid", "oid"];
const MAX_QUOTED_CHARS: usize = 200;

/// The effect of a statement on rows. All names are in lower case.
pub enum Action {
    /// It changes no table: it concerns a view, a trigger or a setting, or drops an index.
    Other,
    /// CREATE INDEX on this table.
    Index(String),
    /// CREATE TABLE, or ALTER TABLE without a new name.
    Define(String),
    Rename {
        from: String,
        to: String,
    },
    Drop(String),
    Update(String),
    Delete(String),
    /// INSERT with VALUES.
    Insert(String),
    Copy(Copy),
}

/// INSERT with SELECT, or CREATE TABLE with SELECT.
pub struct Copy {
    pub source: String,
    pub target: String,
    pub creates_target: bool,
    /// The target's columns, if they are listed.
    pub columns: Option<Vec<String>>,
    /// For each selected expression, the column that it consists of, possibly in a CAST. `*` is a
    /// name.
    pub selected: Vec<Option<String>>,
}

pub struct Statement {
    pub sql: String,
    /// Counted from 1, including the statements that are ignored.
    number: usize,
    pub action: Action,
    /// True if the script has enabled foreign keys for this statement.
    pub has_foreign_keys: bool,
    pub names_rowid: bool,
}

impl Statement {
    /// Returns the error for a statement whose result could differ from an offline migration.
    pub fn refuse(&self, reason: impl std::fmt::Display) -> VfsError {
        VfsError::input(format!("{} cannot run online: {reason}", self.describe()))
    }

    pub fn describe(&self) -> String {
        let text = self.sql.split_whitespace().collect::<Vec<_>>().join(" ");
        let end = text.char_indices().nth(MAX_QUOTED_CHARS);
        format!(
            "statement {} ({})",
            self.number,
            end.map_or_else(|| text.clone(), |(at, _)| format!("{}...", &text[..at]))
        )
    }

    /// Returns the tables that the statement reads, writes or defines.
    pub fn tables(&self) -> Vec<&String> {
        use Action::{Copy, Define, Delete, Drop, Index, Insert, Other, Rename, Update};
        match &self.action {
            Other | Index(_) => Vec::new(),
            Define(table) | Drop(table) | Update(table) | Delete(table) | Insert(table) => vec![table],
            Rename { from, to } => vec![from, to],
            Copy(copy) => vec![&copy.source, &copy.target],
        }
    }
}

/// Returns the statements to run. The script becomes one transaction, so its own BEGIN and COMMIT
/// are left out.
pub fn parse(script: &str) -> VfsResult<Vec<Statement>> {
    let all = tokens(script).ok_or_else(|| VfsError::input("the script has a quote that is not closed"))?;
    let (mut statements, mut is_in_transaction, mut has_foreign_keys) = (Vec::new(), false, false);
    for (index, tokens) in split(script, &all).into_iter().enumerate() {
        let (first, last) = (tokens[0], tokens[tokens.len() - 1]);
        let names_rowid =
            tokens.iter().any(|token| token.kind != TokenKind::String && ROWID_NAMES.contains(&&*name_of(token)));
        let sql = script[first.start..last.end()].to_owned();
        let mut statement = Statement { sql, number: index + 1, action: Action::Other, has_foreign_keys, names_rowid };
        if first.is_any(&["begin", "commit", "end"]) {
            is_in_transaction = first.is("begin");
        } else if first.is("pragma") {
            let (name, rest) = table_name(&tokens[1..]).unwrap_or_default();
            match name.as_str() {
                // SQLite ignores this pragma in a transaction.
                "foreign_keys" if !is_in_transaction && rest.len() > 1 => {
                    has_foreign_keys = !["0", "off", "no", "false"].contains(&&*name_of(&rest[1]));
                }
                name if name == "foreign_keys" || IGNORED_PRAGMAS.contains(&name) => {}
                name if APPLIED_PRAGMAS.contains(&name) => statements.push(statement),
                _ => return Err(statement.refuse("the effect of this pragma cannot be replayed")),
            }
        } else if !first.is_any(&["savepoint", "release"]) {
            statement.action = classify(tokens).map_err(|reason| statement.refuse(reason))?;
            statements.push(statement);
        }
    }
    if statements.is_empty() {
        Err(VfsError::input("the script has no statement that changes the database"))
    } else {
        Ok(statements)
    }
}

/// Returns the tokens of each statement, without its semicolon.
fn split<'t>(script: &str, tokens: &'t [Token<'t>]) -> Vec<&'t [Token<'t>]> {
    let (mut statements, mut start) = (Vec::new(), 0);
    for (n, token) in tokens.iter().enumerate() {
        if token.is_sign(";") && is_complete(&script[tokens[start].start..token.end()]) {
            statements.push(&tokens[start..n]);
            start = n + 1;
        }
    }
    statements.push(&tokens[start..]);
    statements.retain(|tokens| !tokens.is_empty());
    statements
}

/// Returns false for a semicolon inside a trigger.
#[allow(unsafe_code)]
fn is_complete(sql: &str) -> bool {
    // SAFETY: the argument is a C string.
    CString::new(sql).is_ok_and(|sql| unsafe { ffi::sqlite3_complete(sql.as_ptr()) } != 0)
}

type Reason = &'static str;
const MALFORMED: Reason = "its syntax is not understood";
const SUBQUERY: Reason = "it reads other rows than the one that it writes, through a subquery or a join. \
                          Run it after the cutover, in batches";

fn classify(tokens: &[Token<'_>]) -> Result<Action, Reason> {
    let rest = skip(&tokens[1..], &["temp", "temporary", "unique"]);
    let object = rest.first().map(name_of).unwrap_or_default();
    let table = || table_name(skip(rest.get(1..).unwrap_or_default(), &["if", "not", "exists"])).ok_or(MALFORMED);
    match (name_of(&tokens[0]).as_str(), object.as_str()) {
        ("create", "index") => {
            let on = rest.iter().position(|token| token.is("on")).ok_or(MALFORMED)?;
            Ok(Action::Index(table_name(&rest[on + 1..]).ok_or(MALFORMED)?.0))
        }
        ("create" | "drop", "index" | "view" | "trigger") | ("analyze" | "reindex", _) => Ok(Action::Other),
        ("drop", "table") => Ok(Action::Drop(table()?.0)),
        ("create", "table") => match table()? {
            (target, [word, query @ ..]) if word.is("as") => copy(target, None, true, query),
            (target, _) => Ok(Action::Define(target)),
        },
        ("alter", "table") => match table()? {
            (from, [rename, to, name]) if rename.is("rename") && to.is("to") => {
                Ok(Action::Rename { from, to: name_of(name) })
            }
            (name, _) => Ok(Action::Define(name)),
        },
        ("insert" | "replace", _) => insert(tokens),
        ("update", _) => {
            let (name, rest) = table_name(without_conflict_clause(&tokens[1..])?).ok_or(MALFORMED)?;
            check_one_row(rest).map(|()| Action::Update(name))
        }
        ("delete", "from") => {
            let (name, rest) = table_name(&rest[1..]).ok_or(MALFORMED)?;
            check_one_row(rest).map(|()| Action::Delete(name))
        }
        ("with", _) => Err(SUBQUERY),
        ("create", "virtual") => Err("the content of a virtual table cannot be replayed. Create it after the cutover"),
        _ => Err("a script can only have CREATE, ALTER, DROP, INSERT, UPDATE, DELETE and ANALYZE"),
    }
}

fn insert(tokens: &[Token<'_>]) -> Result<Action, Reason> {
    let into = tokens.iter().position(|token| token.is("into")).ok_or(MALFORMED)?;
    let (target, mut rest) = table_name(&tokens[into + 1..]).ok_or(MALFORMED)?;
    let mut columns = None;
    if rest.first().is_some_and(|token| token.is_sign("(")) {
        let end = rest.iter().position(|token| token.is_sign(")")).ok_or(MALFORMED)?;
        columns = Some(rest[1..end].iter().step_by(2).map(name_of).collect());
        rest = &rest[end + 1..];
    }
    if rest.first().is_some_and(|token| token.is_any(&["values", "default"])) {
        return if has_subquery(&rest[1..]) { Err(SUBQUERY) } else { Ok(Action::Insert(target)) };
    }
    if tokens[0].is("replace") || rest.iter().any(|token| token.is("conflict")) {
        return Err(RESOLVES_CONFLICTS);
    }
    without_conflict_clause(&tokens[1..])?;
    copy(target, columns, false, rest)
}

pub const RESOLVES_CONFLICTS: Reason =
    "with IGNORE, REPLACE or ON CONFLICT, the result for a row depends on other rows";

fn without_conflict_clause<'t>(tokens: &'t [Token<'t>]) -> Result<&'t [Token<'t>], Reason> {
    match tokens {
        [or, action, ..] if or.is("or") && action.is_any(&["ignore", "replace"]) => Err(RESOLVES_CONFLICTS),
        [or, _, rest @ ..] if or.is("or") => Ok(rest),
        _ => Ok(tokens),
    }
}

fn copy(
    target: String,
    columns: Option<Vec<String>>,
    creates_target: bool,
    query: &[Token<'_>],
) -> Result<Action, Reason> {
    let query = query.split_first().filter(|(first, _)| first.is("select")).ok_or(SUBQUERY)?.1;
    let Some(from) = (0..query.len()).find(|n| is_from(query, *n)) else {
        return if has_subquery(query) { Err(SUBQUERY) } else { Ok(Action::Insert(target)) };
    };
    check_one_row(&query[..from])?;
    let (source, rest) = table_name(&query[from + 1..]).ok_or(SUBQUERY)?;
    check_one_row(rest)?;
    let alias = rest.iter().take_while(|token| !token.is_any(&["where", "order"]));
    if source == target || alias.clone().any(|token| !token.can_be_name()) {
        return Err(SUBQUERY);
    }
    let mut depth = 0;
    let expressions = query[..from].split(|token| {
        depth += i32::from(token.is_sign("(")) - i32::from(token.is_sign(")"));
        depth == 0 && token.is_sign(",")
    });
    let selected = expressions.map(plain_column).collect();
    Ok(Action::Copy(Copy { source, target, creates_target, columns, selected }))
}

fn plain_column(expression: &[Token<'_>]) -> Option<String> {
    match expression {
        [inner @ .., word, _] if word.is("as") => plain_column(inner),
        [cast, open, inner @ .., close] if cast.is("cast") && open.is_sign("(") && close.is_sign(")") => {
            let (column, type_name) = inner.split_at(inner.iter().position(|token| token.is("as"))?);
            plain_column(column).filter(|_| type_name.iter().all(Token::can_be_name))
        }
        [_, dot, column] if dot.is_sign(".") => Some(name_of(column)),
        [column] if column.kind != TokenKind::String => Some(name_of(column)),
        _ => None,
    }
}

/// Checks that expressions depend on nothing but the current row.
fn check_one_row(tokens: &[Token<'_>]) -> Result<(), Reason> {
    let is_operator = |n: usize| tokens[n].is("distinct") && tokens.get(n + 1).is_some_and(|next| next.is("from"));
    let is_now = |call: &[Token<'_>]| call[0].is_any(DATE_FUNCTIONS) && call[1].is_sign("(") && call[2].is_sign(")");
    if has_subquery(tokens) || (0..tokens.len()).any(|n| is_from(tokens, n) || tokens[n].is("join")) {
        Err(SUBQUERY)
    } else if (0..tokens.len()).any(|n| tokens[n].is_any(ACROSS_ROWS) && !is_operator(n)) {
        Err("it combines or limits rows, so the result for a row depends on other rows")
    } else if tokens.windows(3).any(is_now) {
        Err(NOT_DETERMINISTIC)
    } else {
        Ok(())
    }
}

pub const NOT_DETERMINISTIC: Reason = "it uses the current time or a random value, which would differ at the cutover. \
                                       Use a constant, or fill the column after the cutover";

fn has_subquery(tokens: &[Token<'_>]) -> bool {
    let is_in_table = |pair: &[Token<'_>]| pair[0].is("in") && !pair[1].is_sign("(");
    tokens.iter().any(|token| token.is("select")) || tokens.windows(2).any(is_in_table)
}

/// Returns true for a FROM clause, as opposed to IS DISTINCT FROM.
fn is_from(tokens: &[Token<'_>], n: usize) -> bool {
    tokens[n].is("from") && !tokens[..n].last().is_some_and(|before| before.is("distinct"))
}

fn skip<'t>(tokens: &'t [Token<'t>], keywords: &[&str]) -> &'t [Token<'t>] {
    &tokens[tokens.iter().take_while(|token| token.is_any(keywords)).count()..]
}

fn name_of(token: &Token<'_>) -> String {
    token.unquoted().to_ascii_lowercase()
}

/// Returns a name without its schema, and the tokens after it.
fn table_name<'t>(tokens: &'t [Token<'t>]) -> Option<(String, &'t [Token<'t>])> {
    match tokens {
        [_, dot, name, rest @ ..] if dot.is_sign(".") => Some((name_of(name), rest)),
        [name, rest @ ..] if name.can_be_name() => Some((name_of(name), rest)),
        _ => None,
    }
}

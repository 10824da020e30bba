//! Splits a migration script into statements, and recognizes the forms that work row by row.

use std::ffi::CString;

use maniac_sqlite_format::{Token, TokenKind, tokens};
use rusqlite::ffi;
use sqlite3_parser::ast::{
    AlterTableBody, Cmd, CreateTableBody, Distinctness, Expr, Id, InsertBody, Name, OneSelect, PragmaBody, ResolveType,
    ResultColumn, Select, SelectTable, Stmt,
};
use sqlite3_parser::lexer::sql::Parser;
use sqlite3_parser::{Bump, FallibleIterator};

use crate::error::{MigrateError, Result};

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
    pub fn refuse(&self, reason: impl std::fmt::Display) -> MigrateError {
        MigrateError::Refused { statement: self.describe(), reason: reason.to_string() }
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
pub fn parse(script: &str) -> Result<Vec<Statement>> {
    let all = tokens(script).ok_or(MigrateError::BadScript("has a quote that is not closed"))?;
    let (mut statements, mut is_in_transaction, mut has_foreign_keys) = (Vec::new(), false, false);
    for (index, tokens) in split(script, &all).into_iter().enumerate() {
        let (first, last) = (tokens[0], tokens[tokens.len() - 1]);
        let names_rowid =
            tokens.iter().any(|token| token.kind != TokenKind::String && ROWID_NAMES.contains(&&*name_of(token.text)));
        let (sql, number, arena) = (&script[first.start..last.end()], index + 1, Bump::new());
        let statement = Statement { sql: sql.to_owned(), number, action: Action::Other, has_foreign_keys, names_rowid };
        let parsed = match Parser::new(&arena, sql.as_bytes()).next() {
            Ok(Some(Cmd::Stmt(parsed))) => parsed,
            Ok(_) => return Err(statement.refuse(UNSUPPORTED)),
            Err(error) => return Err(statement.refuse(format!("its syntax is not understood: {error}"))),
        };
        match &parsed {
            Stmt::Begin(..) => is_in_transaction = true,
            Stmt::Commit(_) => is_in_transaction = false,
            Stmt::Savepoint(_) | Stmt::Release(_) => {}
            Stmt::Pragma(pragma, body) => match (name_of(pragma.name.0).as_str(), body) {
                // SQLite ignores this pragma in a transaction.
                ("foreign_keys", Some(PragmaBody::Equals(value) | PragmaBody::Call(value))) if !is_in_transaction => {
                    has_foreign_keys = !["0", "off", "no", "false"].contains(&&*name_of(&value.to_string()));
                }
                (name, _) if name == "foreign_keys" || IGNORED_PRAGMAS.contains(&name) => {}
                (name, _) if APPLIED_PRAGMAS.contains(&name) => statements.push(statement),
                _ => return Err(statement.refuse("the effect of this pragma cannot be replayed")),
            },
            _ => {
                let action = classify(&parsed, tokens).map_err(|reason| statement.refuse(reason))?;
                statements.push(Statement { action, ..statement });
            }
        }
    }
    if statements.is_empty() {
        Err(MigrateError::BadScript("has no statement that changes the database"))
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
const UNSUPPORTED: Reason = "a script can only have CREATE, ALTER, DROP, INSERT, UPDATE, DELETE and ANALYZE";
const VIRTUAL_TABLE: Reason = "the content of a virtual table cannot be replayed. Create it after the cutover";
const COMBINES_ROWS: Reason = "it combines or limits rows, so the result for a row depends on other rows";
const SUBQUERY: Reason = "it reads other rows than the one that it writes, through a subquery or a join. \
                          Run it after the cutover, in batches";
pub const RESOLVES_CONFLICTS: Reason =
    "with IGNORE, REPLACE or ON CONFLICT, the result for a row depends on other rows";
pub const NOT_DETERMINISTIC: Reason = "it uses the current time or a random value, which would differ at the cutover. \
                                       Use a constant, or fill the column after the cutover";

fn classify(statement: &Stmt<'_>, tokens: &[Token<'_>]) -> Result<Action, Reason> {
    use ResolveType::{Ignore, Replace};
    use Stmt::*;
    let is_values = |body: &InsertBody<'_>| match body {
        InsertBody::Select(query, _) => query.with.is_none() && matches!(query.body.select, OneSelect::Values(_)),
        InsertBody::DefaultValues => true,
    };
    match statement {
        CreateIndex { tbl_name, .. } => Ok(Action::Index(name_of(tbl_name.0))),
        CreateView { .. } | CreateTrigger { .. } | Analyze(_) | Reindex { .. } => Ok(Action::Other),
        DropIndex { .. } | DropView { .. } | DropTrigger { .. } => Ok(Action::Other),
        DropTable { tbl_name, .. } => Ok(Action::Drop(name_of(tbl_name.name.0))),
        CreateTable { tbl_name, body: CreateTableBody::AsSelect(query), .. } => {
            copy(name_of(tbl_name.name.0), None, true, query, tokens)
        }
        AlterTable(from, AlterTableBody::RenameTo(to)) => {
            Ok(Action::Rename { from: name_of(from.name.0), to: name_of(to.0) })
        }
        CreateTable { tbl_name, .. } | AlterTable(tbl_name, _) => Ok(Action::Define(name_of(tbl_name.name.0))),
        CreateVirtualTable { .. } => Err(VIRTUAL_TABLE),
        Insert { with: Some(_), .. } | Update { with: Some(_), .. } | Delete { with: Some(_), .. } => Err(SUBQUERY),
        Insert { tbl_name, body, .. } if is_values(body) => {
            check_no_subquery(tokens, 0).map(|()| Action::Insert(name_of(tbl_name.name.0)))
        }
        Insert { or_conflict: Some(Ignore | Replace), .. }
        | Insert { body: InsertBody::Select(_, Some(_)), .. }
        | Update { or_conflict: Some(Ignore | Replace), .. } => Err(RESOLVES_CONFLICTS),
        Insert { tbl_name, columns, body: InsertBody::Select(query, None), .. } => {
            let columns = columns.as_ref().map(|names| names.iter().map(|name| name_of(name.0)).collect());
            copy(name_of(tbl_name.name.0), columns, false, query, tokens)
        }
        Update { from: Some(_), .. } => Err(SUBQUERY),
        Update { limit: Some(_), .. } | Delete { limit: Some(_), .. } => Err(COMBINES_ROWS),
        Update { tbl_name, .. } => check_one_row(tokens, 0).map(|()| Action::Update(name_of(tbl_name.name.0))),
        Delete { tbl_name, .. } => check_one_row(tokens, 0).map(|()| Action::Delete(name_of(tbl_name.name.0))),
        _ => Err(UNSUPPORTED),
    }
}

fn copy(
    target: String,
    columns: Option<Vec<String>>,
    creates_target: bool,
    query: &Select<'_>,
    tokens: &[Token<'_>],
) -> Result<Action, Reason> {
    let (None, OneSelect::Select { distinctness, columns: results, from, group_by, having, .. }) =
        (&query.with, &query.body.select)
    else {
        return Err(SUBQUERY);
    };
    let source = match from.as_ref().map(|from| (from.select, &from.joins)) {
        None => return check_no_subquery(tokens, 1).map(|()| Action::Insert(target)),
        Some((Some(SelectTable::Table(table, ..)), None)) if name_of(table.name.0) != target => name_of(table.name.0),
        Some(_) => return Err(SUBQUERY),
    };
    check_one_row(tokens, 1)?;
    let has_groups = *distinctness == Some(Distinctness::Distinct) || group_by.is_some() || having.is_some();
    if has_groups || query.body.compounds.is_some() || query.limit.is_some() {
        return Err(COMBINES_ROWS);
    }
    let selected = results.iter().map(|result| match result {
        ResultColumn::Expr(expression, _) => plain_column(expression),
        ResultColumn::Star | ResultColumn::TableStar(_) => Some("*".to_owned()),
    });
    Ok(Action::Copy(Copy { source, target, creates_target, columns, selected: selected.collect() }))
}

fn plain_column(expression: &Expr<'_>) -> Option<String> {
    match expression {
        Expr::Cast { expr, .. } => plain_column(expr),
        Expr::Id(Id(name)) | Expr::Qualified(_, Name(name)) => Some(name_of(name)),
        _ => None,
    }
}

/// Checks that expressions depend on nothing but the current row. The parser has no visitor, and
/// tokens show these forms at any depth.
fn check_one_row(tokens: &[Token<'_>], own_selects: usize) -> Result<(), Reason> {
    let is_now = |call: &[Token<'_>]| call[0].is_any(DATE_FUNCTIONS) && call[1].is_sign("(") && call[2].is_sign(")");
    check_no_subquery(tokens, own_selects)?;
    if tokens.windows(2).any(|pair| pair[0].is_sign(")") && pair[1].is("over")) {
        return Err(COMBINES_ROWS);
    }
    if tokens.windows(3).any(is_now) { Err(NOT_DETERMINISTIC) } else { Ok(()) }
}

fn check_no_subquery(tokens: &[Token<'_>], own_selects: usize) -> Result<(), Reason> {
    let is_in_table = |pair: &[Token<'_>]| pair[0].is("in") && !pair[1].is_sign("(");
    let selects = tokens.iter().filter(|token| token.is("select")).count();
    if selects > own_selects || tokens.windows(2).any(is_in_table) { Err(SUBQUERY) } else { Ok(()) }
}

/// Returns a name in lower case, without its quotes.
fn name_of(text: &str) -> String {
    tokens(text).iter().flatten().map(|token| token.unquoted().to_ascii_lowercase()).collect()
}

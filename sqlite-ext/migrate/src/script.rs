//! Splits a migration script into statements, and runs them.
//!
//! The migration tool that the script was written for, such as goose, may run it in a transaction,
//! in which `PRAGMA foreign_keys` has no effect.

use std::ffi::CString;

use maniac_sql::{Name, Sql};
use maniac_sqlite_format::{Token, tokens};
use maniac_sqlite_host::syntax::ast::{
    AlterTableBody, CreateTableBody, InsertBody, OneSelect, PragmaBody, SelectTable, Stmt,
};
use maniac_sqlite_host::syntax::{Bump, name_of, parse_statement};
use maniac_sqlite_host::{Connection, HostError};
use rusqlite::config::DbConfig::{SQLITE_DBCONFIG_ENABLE_FKEY, SQLITE_DBCONFIG_ENABLE_TRIGGER};
use rusqlite::ffi;

use crate::error::{MigrateError, Result};
use crate::sections::UpSection;

/// Pragmas that only read, or that do not affect the result of one transaction.
const IGNORED_PRAGMAS: &[&str] = &[
    "busy_timeout",
    "cache_size",
    "foreign_key_check",
    "integrity_check",
    "journal_mode",
    "optimize",
    "quick_check",
    "synchronous",
    "temp_store",
];
/// Pragmas that run as statements of the script.
const APPLIED_PRAGMAS: &[&str] = &[
    "application_id",
    "defer_foreign_keys",
    "legacy_alter_table",
    "user_version",
];
const UNSUPPORTED: &str =
    "a script can only have CREATE, ALTER, DROP, INSERT, UPDATE, DELETE and ANALYZE";
const MAX_QUOTED_CHARS: usize = 200;

/// The effect of a statement on rows.
pub(crate) enum Action {
    /// It changes no table: it concerns an index, a view, a trigger or a setting.
    Other,
    Create {
        table: Name,
        is_copy: bool,
    },
    CreateVirtual,
    /// ALTER TABLE without a new name.
    Alter {
        table: Name,
        /// A column that is renamed or dropped, and its new name.
        column: Option<(Name, Option<Name>)>,
    },
    Rename {
        from: Name,
        to: Name,
    },
    Drop(Name),
    Update(Name),
    Delete(Name),
    Insert(Name),
}

pub(crate) struct Statement {
    pub sql: Sql,
    /// Counted from 1, including the statements that are ignored.
    number: usize,
    pub action: Action,
    /// The table on whose number of rows the statement's time probably depends.
    pub scanned_table: Option<Name>,
    /// True if foreign keys are enforced for this statement.
    pub has_foreign_keys: bool,
    /// True if they would be outside the transaction of the script's tool.
    pub asks_for_foreign_keys: bool,
}

impl Statement {
    /// Returns the error for a statement whose result could differ from an offline migration.
    pub(crate) fn refuse(&self, reason: impl std::fmt::Display) -> MigrateError {
        MigrateError::Refused {
            statement: self.describe(),
            reason: reason.to_string(),
        }
    }

    /// Returns the statement's number and the start of its text, for a message.
    pub(crate) fn describe(&self) -> String {
        let mut text = self.sql.split_whitespace().collect::<Vec<_>>().join(" ");
        if let Some((end, _)) = text.char_indices().nth(MAX_QUOTED_CHARS) {
            text.truncate(end);
            text.push_str("...");
        }
        format!("statement {} ({text})", self.number)
    }

    /// Returns the table that the statement writes or defines.
    pub(crate) fn table(&self) -> Option<&Name> {
        use Action::{Alter, Create, CreateVirtual, Delete, Drop, Insert, Other, Rename, Update};
        match &self.action {
            Other | CreateVirtual => None,
            Create { table, .. } | Alter { table, .. } | Rename { from: table, .. } => Some(table),
            Drop(table) | Update(table) | Delete(table) | Insert(table) => Some(table),
        }
    }

    /// Runs the statement to its end.
    pub(crate) fn run(&self, db: &Connection) -> Result<()> {
        let run = || db.prepare(&self.sql)?.query_map([], |_| Ok(()))?.collect();
        with_actions(db, self.has_foreign_keys, run).map_err(|error| self.failure(error))
    }

    /// Names the statement in an error of SQLite.
    pub(crate) fn failure(&self, error: rusqlite::Error) -> MigrateError {
        HostError::from(error).context(self.describe()).into()
    }
}

/// Enables triggers, and possibly foreign keys, during `work`. Unlike the pragma, this has an
/// effect inside a transaction.
pub(crate) fn with_actions<T>(
    db: &Connection,
    has_foreign_keys: bool,
    work: impl FnOnce() -> rusqlite::Result<T>,
) -> rusqlite::Result<T> {
    db.set_db_config(SQLITE_DBCONFIG_ENABLE_TRIGGER, true)?;
    db.set_db_config(SQLITE_DBCONFIG_ENABLE_FKEY, has_foreign_keys)?;
    let outcome = work();
    // Turn both off even after an error, because the replay's own writes must not fire them.
    db.set_db_config(SQLITE_DBCONFIG_ENABLE_TRIGGER, false)?;
    db.set_db_config(SQLITE_DBCONFIG_ENABLE_FKEY, false)?;
    outcome
}

/// Returns the statements to run on a connection whose setting is `foreign_keys`. The script
/// becomes one transaction, so its own BEGIN and COMMIT are left out.
pub(crate) fn parse(file: &str, foreign_keys: bool) -> Result<Vec<Statement>> {
    // Take only the part of the file that migrates forwards.
    let up = UpSection::of(file)?;
    let all_tokens =
        tokens(&up.sql).ok_or(MigrateError::BadScript("has a quote that is not closed"))?;
    let mut statements = Vec::new();
    let mut is_in_transaction = false;
    let mut asks_for_foreign_keys = foreign_keys;
    for (index, tokens) in split(&up.sql, &all_tokens).into_iter().enumerate() {
        let sql = &up.sql[tokens[0].start..tokens[tokens.len() - 1].end()];
        let arena = Bump::new();
        let statement = Statement {
            sql: Sql::unchecked(sql),
            number: index + 1,
            action: Action::Other,
            scanned_table: None,
            // Inside the tool's transaction, the pragma cannot turn foreign keys on.
            has_foreign_keys: asks_for_foreign_keys && (foreign_keys || !up.is_in_transaction),
            asks_for_foreign_keys,
        };
        let parsed = parse_statement(&arena, sql).map_err(|reason| statement.refuse(reason))?;
        let parsed = parsed.ok_or_else(|| statement.refuse(UNSUPPORTED))?;
        match &parsed {
            Stmt::Begin(..) => is_in_transaction = true,
            Stmt::Commit(_) => is_in_transaction = false,
            Stmt::Savepoint(_) | Stmt::Release(_) => {}
            // A placeholder such as SELECT 1 has no effect.
            Stmt::Select(_)
                if !tokens
                    .iter()
                    .any(|token| token.is_sign("(") || token.is("from")) => {}
            Stmt::Pragma(pragma, body) => match (name_of(pragma.name.0).folded().as_str(), body) {
                // SQLite ignores this pragma in a transaction.
                ("foreign_keys", Some(PragmaBody::Equals(value) | PragmaBody::Call(value)))
                    if !is_in_transaction =>
                {
                    asks_for_foreign_keys = !["0", "off", "no", "false"]
                        .contains(&&*name_of(&value.to_string()).folded());
                }
                (name, _) if name == "foreign_keys" || IGNORED_PRAGMAS.contains(&name) => {}
                (name, _) if APPLIED_PRAGMAS.contains(&name) => statements.push(statement),
                _ => return Err(statement.refuse("the effect of this pragma cannot be replayed")),
            },
            _ => {
                let action = classify(&parsed).ok_or_else(|| statement.refuse(UNSUPPORTED))?;
                statements.push(Statement {
                    action,
                    scanned_table: scanned_table(&parsed),
                    ..statement
                });
            }
        }
    }
    Ok(statements)
}

/// Returns the tokens of each statement, without its semicolon.
fn split<'t>(script: &str, tokens: &'t [Token<'t>]) -> Vec<&'t [Token<'t>]> {
    let mut statements = Vec::new();
    let mut start = 0;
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

/// Returns `None` for a statement that a script may not have.
fn classify(statement: &Stmt<'_>) -> Option<Action> {
    use Stmt::*;
    Some(match statement {
        CreateIndex { .. }
        | CreateView { .. }
        | CreateTrigger { .. }
        | Analyze(_)
        | Reindex { .. } => Action::Other,
        DropIndex { .. } | DropView { .. } | DropTrigger { .. } => Action::Other,
        DropTable { tbl_name, .. } => Action::Drop(name_of(tbl_name.name.0)),
        CreateTable { tbl_name, body, .. } => Action::Create {
            table: name_of(tbl_name.name.0),
            is_copy: matches!(body, CreateTableBody::AsSelect(_)),
        },
        CreateVirtualTable { .. } => Action::CreateVirtual,
        AlterTable(from, AlterTableBody::RenameTo(to)) => Action::Rename {
            from: name_of(from.name.0),
            to: name_of(to.0),
        },
        AlterTable(table, body) => {
            let column = match body {
                AlterTableBody::RenameColumn { old, new } => {
                    Some((name_of(old.0), Some(name_of(new.0))))
                }
                AlterTableBody::DropColumn(old) => Some((name_of(old.0), None)),
                _ => None,
            };
            Action::Alter {
                table: name_of(table.name.0),
                column,
            }
        }
        Insert { tbl_name, .. } => Action::Insert(name_of(tbl_name.name.0)),
        Update { tbl_name, .. } => Action::Update(name_of(tbl_name.name.0)),
        Delete { tbl_name, .. } => Action::Delete(name_of(tbl_name.name.0)),
        _ => return None,
    })
}

/// Returns the table that a statement indexes, updates, deletes from or copies first. It serves
/// only to estimate the progress.
fn scanned_table(statement: &Stmt<'_>) -> Option<Name> {
    let select = match statement {
        Stmt::CreateIndex { tbl_name, .. } => return Some(name_of(tbl_name.0)),
        Stmt::Update { tbl_name, .. } | Stmt::Delete { tbl_name, .. } => {
            return Some(name_of(tbl_name.name.0));
        }
        Stmt::Insert {
            body: InsertBody::Select(select, _),
            ..
        } => select,
        Stmt::CreateTable {
            body: CreateTableBody::AsSelect(select),
            ..
        } => select,
        _ => return None,
    };
    let OneSelect::Select {
        from: Some(from), ..
    } = &select.body.select
    else {
        return None;
    };
    let SelectTable::Table(table, ..) = from.select? else {
        return None;
    };
    Some(name_of(table.name.0))
}

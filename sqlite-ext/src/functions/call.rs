//! Gives a function access to its arguments and to the calling connection's store and state.

use std::sync::Arc;
use std::time::Duration;

use maniac_base::{Kind, duration};
use maniac_history::relations::Point;
use maniac_sqlite_host::{Branch, Connection, Vfs};
use maniac_store::{Store, VersionRef};
use rusqlite::Error;
use rusqlite::functions::Context;
use rusqlite::types::{FromSql, Type, ValueRef};

use super::progress::ProgressDisplay;
use crate::connection::{StoreVfs, branch_of, check_not_temporary, schema_of, with_session};
use crate::errors::{VfsError, VfsResult};
use crate::vfs::Database;

/// One call of a scalar function.
pub(crate) struct Call<'c> {
    /// The function's name in SQL.
    pub name: &'static str,
    pub arguments: &'c Context<'c>,
    /// The calling connection.
    pub db: &'c Connection,
}

impl Call<'_> {
    /// Returns an argument as it is, or NULL if it is missing.
    pub(crate) fn raw(&self, index: usize) -> ValueRef<'_> {
        if index < self.arguments.len() {
            self.arguments.get_raw(index)
        } else {
            ValueRef::Null
        }
    }

    /// Reads a required argument.
    pub(crate) fn get<T: FromSql>(&self, index: usize) -> VfsResult<T> {
        self.arguments.get(index).map_err(|error| {
            let Error::InvalidFunctionParameterType(_, actual_type) = error else {
                return error.into();
            };
            let actual_type = match actual_type {
                Type::Null => "NULL",
                Type::Integer => "an integer",
                Type::Real => "a real number",
                Type::Text => "a text",
                Type::Blob => "a blob",
            };
            VfsError::input(format!(
                "argument {} of {} cannot be {actual_type}",
                index + 1,
                self.name
            ))
        })
    }

    /// Reads an optional text argument. Returns `None` if it is missing or NULL.
    pub(crate) fn optional(&self, index: usize) -> VfsResult<Option<String>> {
        if index < self.arguments.len() {
            self.get(index)
        } else {
            Ok(None)
        }
    }

    /// Returns true if the call has an argument at `index`, which can only be `word`.
    pub(crate) fn flag(&self, index: usize, word: &str) -> VfsResult<bool> {
        let is_given = index < self.arguments.len();
        if is_given && self.raw(index) != word.into() {
            return Err(VfsError::input(format!(
                "argument {} of {} can only be '{word}'",
                index + 1,
                self.name
            )));
        }
        Ok(is_given)
    }

    /// Parses a version, time or tag. Returns `None` if it is missing or NULL.
    pub(crate) fn version_ref(&self, index: usize) -> VfsResult<Option<VersionRef>> {
        let text = match self.raw(index) {
            ValueRef::Null => return Ok(None),
            ValueRef::Integer(version) => version.to_string(),
            ValueRef::Real(number) => number.to_string(),
            ValueRef::Text(text) | ValueRef::Blob(text) => {
                String::from_utf8_lossy(text).into_owned()
            }
        };
        Ok(Some(VersionRef::parse(&text)?))
    }

    /// Reads a version, time or tag that must not be NULL.
    pub(crate) fn point(&self, index: usize) -> VfsResult<Point> {
        match self.raw(index) {
            ValueRef::Integer(version) => Ok(Point::Version(version)),
            _ => self.get(index).map(Point::Text),
        }
    }

    /// Reads a timeout, which is unlimited if it is missing or NULL.
    pub(crate) fn timeout(&self, index: usize) -> VfsResult<Duration> {
        match self.raw(index) {
            ValueRef::Null => Ok(Duration::MAX),
            ValueRef::Text(_) => {
                duration::parse_option("timeout", &self.get::<String>(index)?, Duration::ZERO)
                    .map_err(VfsError::input)
            }
            _ => Err(VfsError::input(
                "timeout must be a duration with a unit, such as '5 seconds'",
            )),
        }
    }

    /// Runs `work` with the connection's view of its store.
    pub(crate) fn with_database<T>(
        &self,
        work: impl FnOnce(&mut Database) -> VfsResult<T>,
    ) -> VfsResult<T> {
        with_session(self.db, |session| work(&mut session.database))
    }

    /// Returns the connection's store.
    pub(crate) fn store(&self) -> VfsResult<Arc<Store>> {
        self.with_database(|database| Ok(database.store().clone()))
    }

    /// Returns the branch for a function that is a transaction of its own. The connection's `main`
    /// must be a store without an open transaction.
    pub(crate) fn branch(&self) -> VfsResult<Branch> {
        branch_of(self.db, self.name)
    }

    /// Returns true if the connection's store is an attached database, and not `main`.
    pub(crate) fn is_store_attached(&self) -> VfsResult<bool> {
        Ok(schema_of(self.db)? != "main")
    }

    /// Fails inside a transaction that has written, because the function would not see its changes.
    pub(crate) fn check_has_not_written(&self) -> VfsResult<()> {
        if self.with_database(|database| Ok(database.has_write_transaction()))? {
            let message = format!(
                "{} cannot run inside a transaction that has written; commit or roll back first",
                self.name
            );
            return Err(VfsError::input(message));
        }
        Ok(())
    }

    /// Fails unless the connection has a store open for writing.
    pub(crate) fn check_writable(&self) -> VfsResult<()> {
        let reason = self.with_database(|database| {
            let store = database.store();
            if !store.is_writable() {
                let path = store.path().display();
                Ok(Some(format!(
                    "this process has no permission to write to {path}"
                )))
            } else if database.connection.is_read_only() {
                Ok(Some(
                    "the store is open read-only (mode=ro or at=)".to_owned(),
                ))
            } else {
                Ok(None)
            }
        })?;
        self.refuse_if_read_only(reason.as_deref())
    }

    /// Fails if the connection is read-only, or on a temporary branch. It need not have a store.
    pub(crate) fn check_connection_writable(&self) -> VfsResult<()> {
        check_not_temporary(self.db)?;
        let is_read_only = self.db.is_readonly("main")?;
        self.refuse_if_read_only(is_read_only.then_some("the database is open read-only"))
    }

    /// Fails if the caller has found a `reason` not to write, or if `PRAGMA query_only` is on.
    fn refuse_if_read_only(&self, reason: Option<&str>) -> VfsResult<()> {
        let query_only: bool = self
            .db
            .pragma_query_value(None, "query_only", |row| row.get(0))?;
        let why = match reason {
            Some(reason) => reason,
            None if query_only => "PRAGMA query_only is on",
            None => return Ok(()),
        };
        let message = format!(
            "attempt to write a readonly database: {} is refused because {why}",
            self.name
        );
        Err(VfsError::new(Kind::ReadOnly, message))
    }

    /// Returns a closure that returns false once the calling statement is interrupted.
    pub(crate) fn should_continue(&self) -> impl Fn() -> bool {
        || !StoreVfs.is_interrupted(self.db)
    }

    /// Returns a closure that shows completed and total bytes, and returns false after an
    /// interrupt.
    pub(crate) fn progress(&self, verb: &'static str) -> impl Fn(u64, u64) -> bool {
        let should_continue = self.should_continue();
        let bar = ProgressDisplay::new(verb);
        move |done, total| {
            bar.report(done, total);
            should_continue()
        }
    }
}

//! Registers a scalar function, checks the caller's right to call it, and records its errors.
#![allow(unsafe_code)]

use std::ffi::c_int;
use std::ops::RangeInclusive;
use std::sync::Arc;

use maniac_history::relations::FunctionInfo;
use maniac_sqlite_host::Connection;
use rusqlite::functions::{Context, FunctionFlags};
use rusqlite::types::Value;
use rusqlite::{Error, Result};

use super::call::Call;
use crate::errors::{VfsError, VfsResult};
use crate::last_error::Registration;

/// Makes SQLite accept any number of arguments.
const ANY_COUNT: c_int = -1;

/// The declaration of a scalar function.
pub(crate) struct Function {
    pub name: &'static str,
    pub description: &'static str,
    /// The names of the parameters. Optional ones come last, in brackets.
    pub parameters: &'static [&'static str],
    pub access: Access,
    pub run: fn(&Call<'_>) -> VfsResult<Value>,
}

/// The effect of a function, which determines who may call it.
///
/// Only `Read` functions may be called from views and triggers, because a schema may be untrusted.
#[derive(Clone, Copy)]
pub(crate) enum Access {
    /// Changes nothing.
    Read,
    /// Needs no write access, but is not safe in an untrusted schema.
    DirectOnly,
    /// Needs a store that is open for writing.
    Write,
    /// Needs a store that is open for writing only if it is called with arguments.
    Setting,
    /// Changes the process or other files. Needs a writable connection, but no store.
    WriteExternal,
    /// Copies a store to other files. Needs a writable connection; an attached store may be
    /// read-only.
    Copy,
}

impl Function {
    /// Registers the function once, because every new connection pays for each registration.
    pub(crate) fn register(
        &'static self,
        connection: &Connection,
        registration: &Arc<Registration>,
    ) -> Result<()> {
        let flags = match self.access {
            Access::Read => FunctionFlags::SQLITE_INNOCUOUS,
            // SQLite 3.40 enforces DIRECTONLY in CHECK constraints only for deterministic
            // functions, so these are declared deterministic too.
            _ => FunctionFlags::SQLITE_DIRECTONLY | FunctionFlags::SQLITE_DETERMINISTIC,
        };
        let counts = self.argument_counts();
        let count = if counts.start() == counts.end() {
            *counts.start() as c_int
        } else {
            ANY_COUNT
        };
        let registration = registration.clone();
        let call = move |context: &Context<'_>| {
            // SAFETY: the reference ends with the call, and no function sends it to a thread.
            let db = unsafe { context.get_connection() }?;
            let call = Call {
                name: self.name,
                arguments: context,
                db: Connection::from_ref(&db),
            };
            self.check_and_run(&call).map_err(|error| {
                Error::UserFunctionError(registration.error_slot.record(error).into())
            })
        };
        connection.create_scalar_function(
            self.name,
            count,
            flags | FunctionFlags::SQLITE_UTF8,
            call,
        )
    }

    /// Returns the valid numbers of arguments.
    fn argument_counts(&self) -> RangeInclusive<usize> {
        let required = self.parameters.iter().filter(|name| !name.starts_with('['));
        required.count()..=self.parameters.len()
    }

    pub(crate) fn describe(&self) -> FunctionInfo {
        let parameters = self.parameters.iter().map(ToString::to_string).collect();
        FunctionInfo {
            name: self.name,
            description: self.description,
            parameters,
            ..FunctionInfo::default()
        }
    }

    fn check_and_run(&self, call: &Call<'_>) -> VfsResult<Value> {
        self.check_argument_count(call)?;
        self.check_access(call)?;
        (self.run)(call)
    }

    /// SQLite checks only a fixed number of arguments, so this does it for optional ones, in
    /// SQLite's words.
    fn check_argument_count(&self, call: &Call<'_>) -> VfsResult<()> {
        if self.argument_counts().contains(&call.arguments.len()) {
            return Ok(());
        }
        Err(VfsError::input(format!(
            "wrong number of arguments to function {}({})",
            self.name,
            self.parameters.join(", ")
        )))
    }

    fn check_access(&self, call: &Call<'_>) -> VfsResult<()> {
        match self.access {
            Access::Read | Access::DirectOnly => Ok(()),
            Access::Setting if call.arguments.is_empty() => Ok(()),
            Access::Write | Access::Setting => call.check_writable(),
            // The store is the main database, so the connection is writable only if the store is.
            Access::Copy if !call.is_store_attached()? => call.check_writable(),
            Access::WriteExternal | Access::Copy => call.check_connection_writable(),
        }
    }
}

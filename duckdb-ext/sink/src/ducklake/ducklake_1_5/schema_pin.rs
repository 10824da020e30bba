//! Keeps DuckLake's cached schema alive during a transaction.
//!
//! In DuckLake 1.5.5, a transaction that runs DDL refers to the cached schema without owning it.
//! The cache releases the schema after a concurrent load, a flush, or the expiry of a snapshot. The
//! commit then uses freed memory, and crashes or assigns a table to an invalid schema (design note
//! 024).
//!
//! As a workaround, a second connection binds a statement. That holds a reference to the schema
//! until the connection next runs a query. It binds before and after each DDL statement, so a
//! schema is lost only if it is both loaded and released in between.

use crate::ducklake::connection::LakeConnection;
use maniac_host::sessions::Lease;
use maniac_model::sql::{Sql, sql};

/// Holds references to the schemas that the current transaction uses.
#[derive(Default)]
pub struct SchemaPin(Option<Pin>);

impl SchemaPin {
    /// Pins the currently cached schema, in addition to those pinned earlier. Does nothing if no
    /// spare connection is available.
    pub fn hold(&mut self, lake: &LakeConnection) {
        if !lake.faults.frees_schemas {
            return;
        }
        if self.0.is_none() {
            let statement = sql!("FROM {}()", lake.connection.target.function("current_snapshot"));
            self.0 = lake.connection.session.another().map(|session| Pin { session, statement });
        }
        if let Some(Pin { session, statement }) = &self.0 {
            // If binding fails here, the transaction fails too and reports the error.
            drop(session.bind(statement));
        }
    }

    /// Releases the schemas at the end of the transaction.
    pub fn release(&mut self) {
        self.0 = None;
    }
}

struct Pin {
    session: Lease,
    statement: Sql,
}

impl Drop for Pin {
    fn drop(&mut self) {
        drop(self.session.run("SELECT 1"));
    }
}

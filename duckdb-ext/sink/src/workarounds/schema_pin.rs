//! Keeps DuckLake's cached schema alive during a transaction, or aborts the transaction.
//!
//! With [`Fault::SchemaIsNotOwned`], a transaction that runs DDL refers to the cached schema
//! without owning it. A second connection therefore binds a statement, which holds the schema until
//! that connection next runs a query.
//!
//! Each load of a schema has a new object id, and enters the cache once. If the id is the same
//! before the pin and after a DDL statement, both connections have used that one load.

use std::sync::Weak;

use maniac_base::Kind;
use maniac_duckdb_host::sessions::{Lease, Sessions};
use maniac_duckdb_host::{DdlGuard, Fault, Session};
use maniac_model::error::{DatabaseCause, Error, Result};
use maniac_model::schema::STATE_TABLE;
use maniac_model::sql::{Sql, literal, sql};

use crate::target::Target;

/// Holds the schemas that the DDL statements of one transaction have used.
///
/// To *pin* a load of a schema is to hold it on a second connection, the *holder*. The session
/// calls `before` and `after` around each DDL statement, and aborts the transaction if one of them
/// returns false.
pub struct SchemaPin {
    target: Target,
    pool: Weak<Sessions>,
    holder: Option<Lease>,
    /// The object id of the load that was pinned last.
    pinned: Option<String>,
}

impl SchemaPin {
    /// Guards the transaction that `session` has just begun, if the target needs that.
    pub fn install(session: &Lease, target: &Target) {
        if target.is_lake() && Fault::SchemaIsNotOwned.is_present() {
            let pin = SchemaPin {
                target: target.clone(),
                pool: session.pool(),
                holder: None,
                pinned: None,
            };
            session.guard_ddl(Box::new(pin));
        }
    }

    /// Returns the object id of the cached load. One schema is enough, because DuckLake loads all
    /// schemas together.
    fn cached_id(&self, session: &Session) -> Result<Option<String>> {
        let lake = literal(&self.target.catalog);
        let schema = literal(&self.target.schema);
        session.value(&sql!(
            "SELECT oid::VARCHAR FROM duckdb_schemas() WHERE database_name = {lake} \
             AND lower(schema_name) IN ('main', lower({schema})) ORDER BY schema_name <> 'main'"
        ))
    }
}

impl DdlGuard<Session> for SchemaPin {
    fn before(&mut self, session: &Session) -> Result<bool> {
        let id = self.cached_id(session)?;
        // An earlier statement of the transaction has already pinned this load.
        if id.is_some() && id == self.pinned {
            return Ok(true);
        }

        // The pool never waits for a connection, and has none to give if it is closed or exhausted.
        let holder = self
            .holder
            .take()
            .or_else(|| self.pool.upgrade()?.lease_for_mirror());
        let busy = || {
            Error::with_kind(
                Kind::Busy,
                "a schema change in a lake needs a second connection, and all are in use",
            )
        };
        let holder = self.holder.insert(holder.ok_or_else(busy)?);

        let snapshot = session.value(&sql!(
            "SELECT id::VARCHAR FROM {}()",
            self.target.function("current_snapshot")
        ))?;
        let table = self.target.table(STATE_TABLE);
        let snapshot = Sql::unchecked(snapshot.unwrap_or_default());
        // Binding any table at the transaction's snapshot makes the holder refer to the same load.
        let bound = holder.bind(&sql!("DESCRIBE FROM {table} AT (VERSION => {snapshot})"));
        let is_pinned = match bound {
            Ok(()) => true,
            // The schema is pinned even if it lacks the table. After another error, such as that of
            // an expired snapshot, it is not.
            Err(error) => error.database_cause() == Some(&DatabaseCause::MissingObject),
        };
        self.pinned = if is_pinned { id } else { None };
        Ok(self.pinned.is_some())
    }

    fn after(&mut self, session: &Session) -> Result<bool> {
        Ok(self.cached_id(session)? == self.pinned)
    }
}

impl Drop for SchemaPin {
    fn drop(&mut self) {
        // Any query makes the connection release the schema that it holds.
        if let Some(holder) = &self.holder {
            drop(holder.run("SELECT 1"));
        }
    }
}

//! Suspends the triggers that read a table while it is replaced.
//!
//! DuckDB 2.0 refuses to drop or alter a table that a trigger's body reads. Such triggers are
//! dropped and created again in the same transaction, so no other connection sees them missing.

use crate::Connection;
use maniac_duckdb_host::Session;
use maniac_model::error::{Error, Result};
use maniac_model::sql::{Sql, ident, literal, sql};

pub(crate) struct Triggers {
    /// DuckDB 1.5 has no triggers.
    are_supported: bool,
    /// The name, the schema and the statement of each trigger that the transaction has dropped.
    suspended: Vec<(String, Sql, Sql)>,
}

impl Triggers {
    pub(crate) fn new(session: &Session) -> Triggers {
        Triggers {
            are_supported: !session
                .catalog_value("SELECT version()")
                .is_ok_and(|version| version.is_some_and(|version| version.starts_with("v1."))),
            suspended: Vec::new(),
        }
    }

    /// Drops the triggers on other tables whose statements mention `table`.
    pub(crate) fn suspend(
        &mut self,
        Connection {
            session, target, ..
        }: &Connection,
        table: &str,
    ) -> Result<()> {
        if !self.are_supported {
            return Ok(());
        }
        let [catalog, schema, table] = [&target.catalog, &target.schema, table].map(literal);
        for row in session.query(&sql!(
            "SELECT trigger_name, schema_name, table_name, sql FROM duckdb_triggers() WHERE database_name = {catalog} \
             AND contains(lower(sql), lower({table})) AND lower(schema_name) <> lower({schema})"
        ))? {
            let Ok([Some(name), Some(schema), Some(on), Some(sql)]) = <[_; 4]>::try_from(row) else { continue };
            let schema = target.with_schema(&schema);
            session.run(&sql!("DROP TRIGGER {} ON {}", ident(&name), schema.table(&on)))?;
            self.suspended.push((name, schema.schema_name(), Sql::unchecked(sql)));
        }
        Ok(())
    }

    /// Ends the transaction. Before a commit, it creates the suspended triggers again.
    pub(crate) fn end(&mut self, connection: &Connection, commit: bool) -> Result<()> {
        let suspended = std::mem::take(&mut self.suspended);
        let session = &connection.session;
        if suspended.is_empty() || !commit {
            return connection.end(commit);
        }
        let restored = suspended.iter().try_for_each(|(name, schema, sql)| {
            // The statement has its names as they were written, perhaps without a schema.
            session.run(&sql!("USE {schema}")).and_then(|_| session.run(sql)).map(drop).map_err(|error| {
                Error::input(format!(
                    "the trigger {name} in {schema} does not fit the source's new schema; drop or change it: {error}"
                ))
            })
        });
        connection
            .end(restored.is_ok())
            .and(restored)
            .and(session.run("RESET search_path").map(drop))
    }
}

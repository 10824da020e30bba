//! Suspends the triggers that read a table while it is replaced.
//!
//! DuckDB 2.0 refuses to drop or alter a table that a trigger's body reads. Such triggers are
//! dropped and created again in the same transaction, so no other connection sees them missing.

use crate::{Connection, TransactionEnd};
use maniac_duckdb_host::{Release, Row, Session};
use maniac_model::error::{Error, Result};
use maniac_model::sql::{Sql, ident, literal, sql};

#[derive(Default)]
pub(crate) struct Triggers {
    /// The triggers that the transaction has dropped.
    suspended: Vec<SuspendedTrigger>,
}

struct SuspendedTrigger {
    name: String,
    /// The qualified name of the trigger's schema.
    schema: Sql,
    /// The statement that creates the trigger.
    statement: Sql,
}

impl SuspendedTrigger {
    fn create(&self, session: &Session) -> Result<()> {
        // The statement has its names as they were written, perhaps without a schema, so it runs
        // in the trigger's schema.
        session.run(&sql!("USE {}", self.schema))?;
        session.run(&self.statement)?;
        Ok(())
    }
}

/// Creates the triggers again, and stops at the first one that fails.
fn restore(session: &Session, triggers: &[SuspendedTrigger]) -> Result<()> {
    for trigger in triggers {
        if let Err(error) = trigger.create(session) {
            let SuspendedTrigger { name, schema, .. } = trigger;
            return Err(Error::input(format!(
                "the trigger {name} in {schema} does not fit the source's new schema; drop or change it: {error}"
            )));
        }
    }
    Ok(())
}

impl Triggers {
    /// Drops the triggers on other tables whose statements mention `table`.
    pub(crate) fn suspend(
        &mut self,
        Connection {
            session, target, ..
        }: &Connection,
        table: &str,
    ) -> Result<()> {
        // DuckDB 1.5 has no triggers.
        if !Release::DUCKDB_2.is_reached() {
            return Ok(());
        }
        let catalog = literal(&target.catalog);
        let schema = literal(&target.schema);
        let table = literal(table);
        // The search is by text, so it may find too many triggers, which are merely created again.
        let rows = session.query(&sql!(
            "SELECT trigger_name, schema_name, table_name, sql FROM duckdb_triggers() WHERE database_name = {catalog} \
             AND contains(lower(sql), lower({table})) AND lower(schema_name) <> lower({schema})"
))?;

        for mut row in rows.into_iter().map(Row::from) {
            let name: String = row.get()?;
            let schema = target.with_schema(&row.get::<String>()?);
            let on_table: String = row.get()?;
            let Some(statement) = row.optional::<String>()? else {
                continue;
            };
            session.run(&sql!(
                "DROP TRIGGER {} ON {}",
                ident(&name),
                schema.table(&on_table)
            ))?;
            self.suspended.push(SuspendedTrigger {
                name,
                schema: schema.schema_name(),
                statement: Sql::unchecked(statement),
            });
        }
        Ok(())
    }

    /// Ends the transaction. Before a commit, it creates the suspended triggers again.
    pub(crate) fn end(&mut self, connection: &Connection, end: TransactionEnd) -> Result<()> {
        let suspended = std::mem::take(&mut self.suspended);
        let session = &connection.session;
        if suspended.is_empty() || end == TransactionEnd::RollBack {
            return connection.end(end);
        }

        // All three steps run, whichever of them fails.
        let restored = restore(session, &suspended);
        let ended = connection.end(TransactionEnd::after(&restored));
        // Creating a trigger has changed the session's default schema.
        let reset = session.run("RESET search_path");
        ended?;
        restored?;
        reset?;
        Ok(())
    }
}

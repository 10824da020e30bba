//! Reads and writes the definition of a [set of tenants](crate::tenants::TenantSet), in the schema
//! that has the set's name.

use maniac_duckdb_host::Session;
use maniac_duckdb_host::sessions::Lease;
use maniac_model::config::TenantDefinition;
use maniac_model::error::{Error, Result};
use maniac_model::schema::TENANTS_TABLE;
use maniac_model::sql::{Name, literal, sql};
use maniac_sink::{SchemaPin, Target, state};
use parking_lot::Mutex;

use super::lookup::{Database, databases};

/// A schema that has the definition of a set of tenants.
pub struct StoredTenants {
    /// The database or lake.
    pub database: Database,
    /// The schema, which is the set's name.
    pub name: Name,
    /// The pattern and the options.
    pub definition: TenantDefinition,
}

impl StoredTenants {
    /// Returns the set in a schema, if there is one.
    pub(super) fn read(
        session: &Session,
        database: &Database,
        name: &str,
    ) -> Result<Option<StoredTenants>> {
        if !database.has_table(session, name, TENANTS_TABLE) {
            return Ok(None);
        }
        let table = database.schema(name).table(TENANTS_TABLE);
        let document = session.value(&sql!("SELECT document FROM {table}"))?;
        let definition = serde_json::from_str(&document.unwrap_or_default()).map_err(|error| {
            Error::input(format!(
                "{table} does not hold the options of a set of tenants ({error}): drop that table, and give all \
                 options again"
            ))
        })?;
        Ok(Some(StoredTenants {
            database: database.clone(),
            name: name.into(),
            definition,
        }))
    }
}

/// Returns true if an attached database or lake has a set with this name.
///
/// # Errors
/// Fails if the attached databases cannot be listed.
pub fn has_tenant_set(session: &Lease, name: &str) -> Result<bool> {
    let has_set = |database: &Database| {
        database.between_batches(session, || database.has_table(session, name, TENANTS_TABLE))
    };
    Ok(databases(session)?.iter().any(has_set))
}

/// Stores the definition of the set whose name is the target's schema, unless it is unchanged.
///
/// # Errors
/// Fails if DuckDB rejects a statement.
pub fn write_tenants(
    session: &Lease,
    target: &Target,
    definition: &TenantDefinition,
) -> Result<()> {
    let document = serde_json::to_string(definition).map_err(Error::source)?;
    let table = target.table(TENANTS_TABLE);
    let lake_lock = session
        .pool()
        .upgrade()
        .and_then(|sessions| target.lock(&sessions));
    let _lake = lake_lock.as_deref().map(Mutex::lock);

    if state::has_table(session, target, TENANTS_TABLE)? {
        let stored = session.value(&sql!("SELECT document FROM {table}"))?;
        if stored.as_ref() == Some(&document) {
            return Ok(());
        }
    }

    session.with_lakes_paused(|_| {
        session.run(&sql!(
            "CREATE SCHEMA IF NOT EXISTS {}",
            target.schema_name()
        ))?;
        session.in_transaction(|| {
            // In a lake, the pin keeps the cached schema alive while the DDL statement uses it
            // (docs/design/lakes.md#schema-pins).
            SchemaPin::install(session, target);
            session.run(&sql!(
                "CREATE OR REPLACE TABLE {table} AS SELECT {} AS document",
                literal(&document)
            ))
        })
    })?;
    Ok(())
}

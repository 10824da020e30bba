//! Has DuckLake read a lake's schema anew, under another number.
//!
//! DuckLake 1.5.5 keeps what it has read of a schema version for the whole process, with the names of the tables in the catalog
//! that hold a table's inlined rows. A flush drops those of a table's older shapes, under the same number. Of a transaction that
//! is open meanwhile and one that comes later, the one then gets what the other has read (design note 024):
//!
//! ```text
//!   version 7    an open transaction reads    data_1_5, data_1_7
//!                a flush drops                data_1_5
//!   version 7    the open one reads again     data_1_5, data_1_7    later ones: "data_1_5 does not exist"
//!     or         a later one reads            data_1_7              the open one: rows are missing
//! ```
//!
//! So both must not have the same number. To give a table the comment that it has makes a new one, and so does a snapshot that
//! is written into the catalog directly (`catalog_writer`), where that can be:
//!
//! - in the transaction of the flush, if it will drop something, and once more when it has, since that is a transaction of its own;
//! - after a change of the tables, since maintenance looks at the versions that changed tables, and at no others;
//! - when it happened nevertheless, by somebody else's flush or before this process knew: then the batch is tried again.

use std::collections::HashSet;

use maniac_base::Version;

use super::SchemaPin;
use crate::error::{Error, Result};
use crate::schema::{STATE_TABLE, quote, quote_text, quote_texts};
use crate::target::Connection;
use crate::target::lake::applied_version;
use crate::target::lake::connection::LakeConnection;

/// Whether a statement failed because a table of inlined rows, or of their deletions, is not there.
pub fn was_stale(lake: &LakeConnection, error: &Error) -> bool {
    lake.faults.drops_read_tables && is_stale(error)
}

/// Knows the words of DuckDB, PostgreSQL and SQLite.
fn is_stale(error: &Error) -> bool {
    let Error::Database { message, .. } = error else { return false };
    message.contains("ducklake_inlined_") && (message.contains("does not exist") || message.contains("no such table"))
}

/// Makes a new schema version of a lake, without any other change. `version` is the one that the mirror shows.
pub fn refresh_schema(lake: &mut LakeConnection, version: Version) -> Result<()> {
    lake.direct.forget();
    if !lake.faults.drops_read_tables {
        return Ok(());
    }
    let what = format!("schema version renewed at version {version}");
    if refresh_directly(lake, &what, version) {
        return Ok(());
    }
    let mut pin = SchemaPin::default();
    lake.transaction(|lake| {
        lake.check_owner()?;
        alter_nothing(lake, &mut pin)?;
        lake.mark(&what, Some(version))
    })?;
    if lake.applied.has_others() {
        lake.direct.give_way();
    }
    lake.applied.renewed();
    Ok(())
}

/// The same past DuckLake, if that can be done: right after the applier's own last snapshot.
fn refresh_directly(lake: &mut LakeConnection, what: &str, version: Version) -> bool {
    let ((message, extra), last) = (lake.labels(what, Some(version)), lake.applied.last());
    // Only the snapshots of batches are counted. Others are known by what they say.
    let Connection { session, target, .. } = &lake.connection;
    let Some(base) = last.or_else(|| applied_version::newest_if_marked(session, target, &extra)) else { return false };
    let renewed = lake.transaction(|lake| {
        let (session, target) = (&lake.connection.session, &lake.connection.target);
        lake.direct.renew(session, target, base, &message, &extra)
    });
    match renewed {
        Ok(true) if last.is_some() => lake.applied.added(base),
        Ok(_) => {}
        // Somebody else has made a snapshot meanwhile, or this one was made and its commit failed afterwards.
        Err(_) => lake.applied.lost_count(),
    }
    matches!(renewed, Ok(true))
}

/// Makes the transaction one that changes the schema.
pub fn alter_nothing(lake: &LakeConnection, pin: &mut SchemaPin) -> Result<()> {
    pin.hold(lake);
    // The mirror's own table, which has no comment.
    let table = lake.connection.target.table(STATE_TABLE);
    lake.connection.session.run(&format!("COMMENT ON TABLE {table} IS NULL"))?;
    pin.hold(lake);
    Ok(())
}

/// The tables that have changed since rows were inlined for them. A flush of such a table drops those rows' tables.
pub fn altered(lake: &LakeConnection) -> Result<HashSet<String>> {
    let (session, target) = (&lake.connection.session, &lake.connection.target);
    let Some(place) = applied_version::metadata(session, target).filter(|_| lake.faults.drops_read_tables) else {
        return Ok(HashSet::new());
    };
    let names = session.query(&format!(
        "SELECT t.table_name FROM {place}.ducklake_table AS t JOIN {place}.ducklake_schema AS s USING (schema_id) \
         JOIN {place}.ducklake_inlined_data_tables AS i USING (table_id) \
         WHERE t.end_snapshot IS NULL AND lower(s.schema_name) = lower({}) GROUP BY t.table_name HAVING count(*) > 1",
        quote_text(&target.schema)
    ))?;
    Ok(names.into_iter().flatten().flatten().collect())
}

/// Whether a flush of the tables will drop tables of inlined rows: those of their older shapes, and empty ones of others.
pub fn flush_drops(lake: &LakeConnection, tables: &[String]) -> Result<bool> {
    if !lake.faults.drops_read_tables {
        return Ok(false);
    }
    let (session, target) = (&lake.connection.session, &lake.connection.target);
    let Some(place) = applied_version::metadata(session, target) else { return Ok(true) };
    let superseded = session.query(&format!(
        "SELECT holder, (table_id IN (SELECT table_id FROM {place}.ducklake_table AS t \
         JOIN {place}.ducklake_schema AS s USING (schema_id) WHERE t.end_snapshot IS NULL AND t.table_name IN ({}) \
         AND lower(s.schema_name) = lower({})))::VARCHAR FROM (SELECT table_id, table_name AS holder, \
         schema_version < max(schema_version) OVER (PARTITION BY table_id) AS old \
         FROM {place}.ducklake_inlined_data_tables) WHERE old",
        quote_texts(tables),
        quote_text(&target.schema)
    ))?;
    if superseded.iter().any(|row| row.last().is_some_and(|own| own.as_deref() == Some("true"))) {
        return Ok(true);
    }
    for holder in superseded.iter().filter_map(|row| row.first()?.as_ref()) {
        let first = format!("SELECT 'a row' FROM {place}.{} LIMIT 1", quote(holder));
        if session.value(&first)?.is_none() {
            return Ok(true);
        }
    }
    Ok(false)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_words_of_three_catalogs() {
        let error = |message: &str| Error::Database { message: message.into(), statement: "SELECT".into() };
        for message in [
            "Catalog Error: Failed to read inlined data from DuckLake: Table with name ducklake_inlined_data_1_5 does not exist!",
            "ERROR:  relation \"public.ducklake_inlined_delete_3\" does not exist",
            "no such table: ducklake_inlined_data_1_5",
        ] {
            assert!(is_stale(&error(message)), "{message}");
        }
        assert!(!is_stale(&error("Catalog Error: Table with name t does not exist!")));
        assert!(!is_stale(&Error::source("ducklake_inlined_data_1_5 does not exist")));
    }
}

//! Reads a history table as of a version: later rows are omitted, and rows that ended later are
//! current.
//!
//! A soft-delete table has only the last version of a row, and so cannot be read in this way.

use maniac_base::Version;
use maniac_duckdb_host::Session;
use maniac_model::error::{Error, Result};
use maniac_model::schema::{History, HistoryKind, MirrorTable};
use maniac_model::sql::{Joined, Sql, ident, sql};
use maniac_sink::Target;

/// Returns a FROM clause for the history at `at`. `applied` is the mirror's current version.
pub(crate) fn rows_at(
    target: &Target,
    table: &MirrorTable,
    history: &History,
    at: Version,
    applied: Version,
) -> Result<Sql> {
    let name = &history.name;
    if history.kind == HistoryKind::SoftDeletes {
        return Err(Error::input(format!(
            "{name} has only the last version of each row, and none of version {at}: ask {}, or map it with history_table :=",
            table.name
        )));
    }
    if at > applied {
        return Err(Error::input(format!(
            "{name} is at version {applied} and has not reached {at}: call maniac_wait first"
        )));
    }
    let keys: Vec<Sql> = table
        .key_columns()
        .map(|column| ident(&column.name))
        .collect();
    Ok(sql!(
        "(SELECT * REPLACE (CASE WHEN to_version <= {at} THEN valid_to END AS valid_to, \
         CASE WHEN to_version <= {at} THEN to_version END AS to_version, \
         row_number() OVER (PARTITION BY {} ORDER BY from_version DESC, to_version DESC NULLS FIRST) = 1 AS is_last) \
         FROM {} WHERE from_version <= {at})",
        keys.iter().joined(", "),
        target.table(name)
    ))
}

/// Fails if `name` is a history whose table or mapping is gone, because its key is then unknown.
pub(crate) fn refuse_ended(session: &Session, target: &Target, name: &str) -> Result<()> {
    let columns = target.columns(session, name).unwrap_or_default();
    let has = |names: [&str; 2]| {
        names
            .iter()
            .all(|name| columns.iter().any(|(column, _)| column == name))
    };
    // A history table or a soft-delete table is recognized by its extra columns.
    if has(["to_version", "is_last"]) || has(["deleted_at", "deleted_version"]) {
        return Err(Error::input(format!(
            "{name} is no longer kept by a mapping: query it as it is, by its versions"
        )));
    }
    Ok(())
}

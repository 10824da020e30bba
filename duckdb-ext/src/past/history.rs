//! The history of a mapped table as it was at a version: without the rows that came later, and with those open that ended later.

use maniac_base::Version;

use crate::error::{Error, Result};
use crate::host::{Session, columns};
use crate::schema::{History, MirrorTable, quote};
use crate::target::Target;

/// What to select that from. `shown` is the version that the mirror has come to.
pub fn rows_at(target: &Target, table: &MirrorTable, history: &History, at: Version, shown: Version) -> Result<String> {
    let name = &history.name;
    if !history.has_versions {
        return Err(Error::input(format!(
            "{name} has only the last version of each row, and none of version {at}: ask {}, or map it with history :=",
            table.name
        )));
    }
    if at > shown {
        return Err(Error::input(format!(
            "{name} has come to version {shown}, and not yet {at}: call maniac_wait first"
        )));
    }
    let keys: Vec<String> = table.key_columns().map(|column| quote(&column.name)).collect();
    Ok(format!(
        "(SELECT * REPLACE (CASE WHEN to_version <= {at} THEN valid_to END AS valid_to, \
         CASE WHEN to_version <= {at} THEN to_version END AS to_version, \
         row_number() OVER (PARTITION BY {} ORDER BY from_version DESC, to_version DESC NULLS FIRST) = 1 AS is_last) \
         FROM {} WHERE from_version <= {at})",
        keys.join(", "),
        target.table(name)
    ))
}

/// Fails if a table of the mirror's schema is a history that has outlived its table or mapping: its key is not known.
pub fn refuse_ended(session: &Session, target: &Target, name: &str) -> Result<()> {
    let found = columns(session, &target.catalog, &target.schema, name).unwrap_or_default();
    let has = |names: [&str; 2]| names.iter().all(|name| found.iter().any(|(column, _)| column == name));
    if has(["to_version", "is_last"]) || has(["deleted_at", "deleted_version"]) {
        return Err(Error::input(format!("{name} is no longer kept by a mapping: query it as it is, by its versions")));
    }
    Ok(())
}

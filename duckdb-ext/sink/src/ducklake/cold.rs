//! Moves a data file to [cold storage](crate::tiered) by copying it and updating its path in the
//! catalog.
//!
//! The file keeps its id, so row ids, deletions and snapshots remain valid. An interrupted move
//! leaves an unreferenced copy. The `clean` step later deletes the original.

use super::metadata::MetadataWriter;
use crate::Connection;
use crate::tiered::DataFile;
use maniac_model::error::{Error, Result};
use maniac_model::source::now_ms;
use maniac_model::sql::{literal, sql};

/// Moves one of the files of `table` into `directory`. Does nothing if the lake no longer has it.
pub(crate) fn move_file(
    Connection {
        session, target, ..
    }: &Connection,
    table: &str,
    file: &DataFile,
    directory: &str,
) -> Result<()> {
    let name = file.path.rsplit('/').next().unwrap_or_default();
    // The catalog's path may be relative, so ask DuckLake for the full one.
    let old = session.value(&sql!(
        "SELECT data_file FROM ducklake_list_files({}, {}, schema => {}) WHERE ends_with(data_file, {})",
        literal(&target.catalog),
        literal(table),
        literal(&target.schema),
        literal(name)
    ))?;
    // If the lake no longer lists the file, another client has compacted it meanwhile.
    let Some(old) = old.as_deref().map(literal) else {
        return Ok(());
    };

    // The timestamp keeps the new path distinct from earlier ones, which will be deleted. The
    // directory alone does not ensure that, because it may be the same one spelled differently.
    let original_name = name.find("ducklake-").map_or(name, |start| &name[start..]);
    let new = format!("{directory}/{}-{original_name}", now_ms());
    if !directory.contains("://") {
        std::fs::create_dir_all(directory)
            .map_err(|error| Error::input(format!("{directory}: {error}")))?;
    }

    let copy = literal(&new);
    let mut content = sql!("SELECT content FROM read_blob({old})");
    if old.to_ascii_lowercase().contains("/content=") {
        // A Hive partition named `content` would shadow the bytes that `read_blob` returns. Adding
        // an unpartitioned file to the list turns partition detection off.
        session.run(&sql!("COPY (SELECT ''::BLOB) TO {copy} (FORMAT blob)"))?;
        content = sql!("SELECT content FROM read_blob([{old}, {copy}]) WHERE filename = {old}");
    }
    session.run(&sql!("COPY ({content}) TO {copy} (FORMAT blob)"))?;

    // The original will be deleted, so the copy must be complete before the catalog names it.
    let bytes = session.value(&sql!("SELECT size::VARCHAR FROM read_blob({copy})"))?;
    if bytes != Some(file.bytes.to_string()) {
        return Err(Error::input(format!(
            "the cold storage copy {new} does not have the expected size of {} bytes",
            file.bytes
        )));
    }
    let writer = MetadataWriter::open(session, &target.metadata())?;
    session.in_transaction(|| writer.move_file(file.id, &file.path, &old, &copy))
}

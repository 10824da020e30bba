//! Moves a file of a tiered mirror to cold storage: its bytes are copied, and then the catalog names the copy.
//!
//! Its id stays, and with it the rows' ids, their deletions and every snapshot. A move that is interrupted leaves a copy that nothing
//! names. The old file is deleted as any that nothing needs, by the step `clean`.

use super::connection::LakeConnection;
use super::files::place_of;
use crate::error::{Error, Result};
use crate::schema::quote_text;
use crate::source::now_ms;
use crate::target::Connection;
use crate::target::tiering::File;

/// DuckLake forgets all deletions of an id when it has done one, and the copy may be next. So the old file has this much more.
const OTHER_ID: i64 = 1 << 62;

pub fn move_file(lake: &mut LakeConnection, table: &str, file: &File, directory: &str) -> Result<()> {
    let Connection { session, target, .. } = &lake.connection;
    let (place, id) = (place_of(session, target)?, file.id);
    let name = file.path.rsplit('/').next().unwrap_or_default();
    let old = session.value(&format!(
        "SELECT data_file FROM ducklake_list_files({}, {}, schema => {}) WHERE ends_with(data_file, {})",
        quote_text(&target.catalog),
        quote_text(table),
        quote_text(&target.schema),
        quote_text(name)
    ))?;
    // Another client has compacted it meanwhile.
    let Some(old) = old.as_deref().map(quote_text) else { return Ok(()) };
    // Never a path that the file has had, which is going to be deleted: the same directory may be spelled in another way.
    let own_name = name.find("ducklake-").map_or(name, |place| &name[place..]);
    let new = format!("{directory}/{}-{own_name}", now_ms());
    if !directory.contains("://") {
        std::fs::create_dir_all(directory).map_err(|error| Error::input(format!("{directory}: {error}")))?;
    }
    let copy = quote_text(&new);
    let mut content = format!("SELECT content FROM read_blob({old})");
    if old.to_ascii_lowercase().contains("/content=") {
        // `read_blob` would give the partition of that name in place of the bytes, unless one of its files has none.
        session.run(&format!("COPY (SELECT ''::BLOB) TO {copy} (FORMAT blob)"))?;
        content = format!("SELECT content FROM read_blob([{old}, {copy}]) WHERE filename = {old}");
    }
    session.run(&format!("COPY ({content}) TO {copy} (FORMAT blob)"))?;
    let bytes = session.value(&format!("SELECT size::VARCHAR FROM read_blob({copy})"))?;
    if bytes != Some(file.bytes.to_string()) {
        return Err(Error::input(format!("{new} does not have the {} bytes that were written there", file.bytes)));
    }
    lake.transaction(|lake| {
        let session = &lake.connection.session;
        let moved = session.run(&format!(
            "UPDATE {place}.ducklake_data_file SET path = {copy}, path_is_relative = false \
             WHERE data_file_id = {id} AND path = {}",
            quote_text(&file.path)
        ))?;
        if moved > 0 {
            let list = format!("{place}.ducklake_files_scheduled_for_deletion");
            session.run(&format!("INSERT INTO {list} VALUES ({}, {old}, false, now())", id + OTHER_ID))?;
        }
        Ok(())
    })
}

//! Implements the functions that maintain a store. `catalog` describes each of them.

use std::path::Path;

use maniac_base::size;
use maniac_store::{Compression, KeyChoice, Retention, SizeLimits, Store, StoreError};
use rusqlite::types::ValueRef;
use serde_json::json;

use super::call::Call;
use crate::errors::{VfsError, VfsResult};

/// Writes a checkpoint, and returns its version, or NULL if none was needed.
pub(crate) fn checkpoint(call: &Call<'_>) -> VfsResult<Option<i64>> {
    let should_continue = call.should_continue();
    let store = &call.store()?;
    let checkpoint = store.checkpointer().run_blocking(&should_continue)?;
    // Finish any change of the key, by rewriting the files that still use an older one.
    store.key_rotation().reencrypt()?;
    store.checkpointer().compress_history(&should_continue)?;
    Ok(checkpoint.map(|checkpoint| checkpoint.version.0 as i64))
}

/// Accepts a path, because SQLite cannot open a store in which a page of the schema is corrupt.
pub(crate) fn rebuild(call: &Call<'_>) -> VfsResult<i64> {
    let store = if let Some(path) = call.optional(0)? {
        call.check_connection_writable()?;
        let options = maniac_remote::open_options();
        Store::open_with(Path::new(&path), options, &KeyChoice::Ambient)?
    } else {
        call.check_writable()?;
        call.store()?
    };
    Ok(store.rebuilder().rebuild()? as i64)
}

pub(crate) fn gc(call: &Call<'_>) -> VfsResult<String> {
    let dry_run = call.flag(0, "dry run")?;
    let store = call.store()?;
    let garbage = if dry_run {
        store.garbage_collector().dry_run()?
    } else {
        store.garbage_collector().collect()?
    };
    let files: Vec<_> = garbage
        .files
        .iter()
        .map(|file| file.to_string_lossy())
        .collect();
    Ok(json!({"bytes": garbage.bytes, "files": files}).to_string())
}

/// Sets the retention and the size limits that are given, and describes those now in effect.
pub(crate) fn retain(call: &Call<'_>) -> VfsResult<String> {
    let retention = text_argument(call, 0)?
        .map(|text| Retention::parse(&text))
        .transpose()?;
    let max_size = size_argument(call, 1, "max_size")?;
    let min_free = size_argument(call, 2, "min_free")?;

    let store = &call.store()?;
    let settings = store.settings();
    let before = settings.size_limits()?;
    let limits = SizeLimits {
        max_bytes: max_size.unwrap_or(before.max_bytes),
        min_free_bytes: min_free.unwrap_or(before.min_free_bytes),
    };
    if limits != before {
        settings.set_size_limits(limits)?;
    }
    if let Some(retention) = retention {
        settings.set_retention(retention)?;
    }

    // Describe the settings that now apply.
    let mut description = store.retention()?.to_string();
    if let Some(bytes) = limits.max_bytes {
        description += &format!(", at most {}", size::format(bytes));
    }
    if let Some(bytes) = limits.min_free_bytes {
        description += &format!(", {} free", size::format(bytes));
    }
    Ok(description)
}

/// Returns an argument as text, or `None` if it is absent or NULL.
fn text_argument(call: &Call<'_>, index: usize) -> VfsResult<Option<String>> {
    match call.raw(index) {
        ValueRef::Null => Ok(None),
        ValueRef::Integer(number) => Ok(Some(number.to_string())),
        _ => call.get(index),
    }
}

/// Parses a size limit. The outer `None` keeps the current limit, and the inner one selects the
/// default.
fn size_argument(call: &Call<'_>, index: usize, name: &str) -> VfsResult<Option<Option<u64>>> {
    let Some(text) = text_argument(call, index)? else {
        return Ok(None);
    };
    if text.trim().eq_ignore_ascii_case("default") {
        return Ok(Some(None));
    }
    let bytes = size::parse(&text)
        .map_err(|reason| VfsError::input(format!("maniac_retain: {name}: {reason}")))?;
    Ok(Some(Some(bytes)))
}

/// Sets the compression if arguments are given, and returns the one in effect.
pub(crate) fn compress(call: &Call<'_>) -> VfsResult<String> {
    let compression = match call.arguments.len() {
        0 => None,
        arguments => {
            let method: String = call.get(0)?;
            let level: Option<i64> = if arguments > 1 { call.get(1)? } else { None };
            let level = level.map(|level| level.to_string());
            let parsed = Compression::parse(&method, level.as_deref());
            Some(parsed.map_err(|reason| StoreError::BadCompression { reason })?)
        }
    };

    let store = &call.store()?;
    if let Some(compression) = compression {
        store.settings().set_compression(compression)?;
    }
    Ok(store.settings().compression()?.to_string())
}

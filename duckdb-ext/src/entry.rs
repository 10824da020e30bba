//! `maniac_init_c_api`, which DuckDB calls once per database instance.

#![allow(unsafe_code)]

use std::sync::Arc;

use libduckdb_sys as ffi;
use maniac_duckdb_host::sessions::{MIRROR_LIMIT, OWN_SESSIONS};
use maniac_duckdb_host::{HandleRegistry, Session, fix_settings};
use maniac_model::error::{Error, Result};

use crate::functions;
use crate::instance::Instance;

/// Loads the extension into one database instance.
///
/// # Safety
/// Only DuckDB's extension loader may call this, with the arguments of its C extension API.
#[unsafe(no_mangle)]
pub(crate) unsafe extern "C" fn maniac_init_c_api(
    info: ffi::duckdb_extension_info,
    access: *const ffi::duckdb_extension_access,
) -> bool {
    // SAFETY: guaranteed by the caller. The extension can open connections only while it loads, so
    // it opens all that it will need.
    unsafe { maniac_duckdb_host::load(info, access, MIRROR_LIMIT + OWN_SESSIONS, start) }
}

/// Sets up the instance with the connections that were opened for it, and registers the SQL
/// functions.
fn start(mut sessions: Vec<Session>, handles: Arc<HandleRegistry>) -> Result<()> {
    maniac_logging::init();
    fix_settings(&mut sessions)?;

    let registrar = sessions
        .pop()
        .ok_or_else(|| Error::input("no connection to register functions with"))?;
    let instance = Instance::start(sessions, handles)?;
    functions::register_all(&registrar, &instance)?;
    instance.sessions.keep(registrar);
    Ok(())
}

//! `maniac_init_c_api`, which DuckDB calls once per database instance.

#![allow(unsafe_code)]

use std::sync::Arc;

use libduckdb_sys as ffi;

use crate::error::{Error, Result};
use crate::functions;
use crate::host::{self, Loans, Session};
use crate::instance::Instance;
use crate::sessions::{MIRROR_LIMIT, OWN_SESSIONS};

/// Loads the extension into one database instance.
///
/// # Safety
/// To be called by DuckDB's extension loader alone, with the arguments that its C extension API promises.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn maniac_init_c_api(
    info: ffi::duckdb_extension_info,
    access: *const ffi::duckdb_extension_access,
) -> bool {
    // SAFETY: by the caller.
    unsafe { host::load(info, access, MIRROR_LIMIT + OWN_SESSIONS, start) }
}

/// DuckDB's defaults, and UTC.
const FIXED_SETTINGS: [&str; 5] = [
    "TimeZone = 'UTC'",
    "Calendar = 'gregorian'",
    "default_collation = ''",
    "integer_division = false",
    "ieee_floating_point_ops = true",
];

fn start(mut sessions: Vec<Session>, loans: Arc<Loans>) -> Result<()> {
    for session in &sessions {
        // What mappings and views make of a row must not depend on where and when that is done. Without DuckDB's ICU there are no
        // other time zones and calendars.
        for setting in FIXED_SETTINGS {
            let _ = session.run(&format!("SET SESSION {setting}"));
        }
        // DuckDB 1.5 prints the lambdas of a view's query in a form that it warns of.
        let _ = session.run("SET SESSION lambda_syntax = 'ENABLE_SINGLE_ARROW'");
    }
    let registrar = sessions.pop().ok_or_else(|| Error::input("no connection to register functions with"))?;
    crate::shutdown::on_load(&registrar)?;
    let instance = Instance::start(sessions, loans)?;
    functions::register_all(&registrar, &instance)?;
    instance.sessions.keep(registrar);
    Ok(())
}

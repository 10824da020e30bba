//! `maniac_init_c_api`, which DuckDB calls once per database instance.

#![allow(unsafe_code)]

use std::sync::Arc;

use libduckdb_sys as ffi;
use maniac_duckdb_host::sessions::{MIRROR_LIMIT, OWN_SESSIONS};
use maniac_duckdb_host::{Fault, HandleRegistry, Session};
use maniac_model::error::{Error, Result};
use maniac_model::sql::sql;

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

/// The settings of the extension's own connections. The results of mappings and views must not
/// depend on the user's settings.
const FIXED_SETTINGS: [&str; 9] = [
    // These two exist only if ICU is loaded.
    "TimeZone = 'UTC'",
    "Calendar = 'gregorian'",
    "default_collation = ''",
    "default_order = 'ASC'",
    "default_null_order = 'NULLS_LAST'",
    "scalar_subquery_error_on_multiple_rows = true",
    "integer_division = false",
    "ieee_floating_point_ops = true",
    // A view that no longer binds must not abort the mirror's transaction. Before DuckDB 2.0, this
    // is the default and there is no such setting.
    "default_transaction_invalidation_policy = 'SYNTACTIC_ERRORS_DO_NOT_INVALIDATE'",
];

/// DuckDB 1.5 serializes lambdas in a syntax that it deprecates. DuckDB 2.0 deprecates the setting.
const LAMBDA_SETTING: &str = "lambda_syntax = 'ENABLE_SINGLE_ARROW'";

/// Sets up the instance with the connections that were opened for it, and registers the SQL
/// functions.
fn start(mut sessions: Vec<Session>, handles: Arc<HandleRegistry>) -> Result<()> {
    maniac_logging::init();
    apply_fixed_settings(&sessions)?;

    let registrar = sessions
        .pop()
        .ok_or_else(|| Error::input("no connection to register functions with"))?;
    let instance = Instance::start(sessions, handles)?;
    functions::register_all(&registrar, &instance)?;
    instance.sessions.keep(registrar);
    Ok(())
}

/// Applies the settings now, because `lock_configuration` may forbid it by a session's first use.
fn apply_fixed_settings(sessions: &[Session]) -> Result<()> {
    let mut settings = FIXED_SETTINGS.to_vec();
    if Fault::PrintsDeprecatedLambdas.is_present() {
        settings.push(LAMBDA_SETTING);
    }

    for setting in settings {
        let statement = sql!("SET SESSION {setting}");
        for session in sessions {
            // A setting may not exist in this build of DuckDB, so a failure is no error.
            if let Err(error) = session.run(&statement) {
                tracing::debug!(setting, kind = ?error.kind(), "cannot apply a session setting");
                // Skip the other sessions: each failure makes DuckDB search for similar names.
                break;
            }
        }
    }
    Ok(())
}

//! Gives the extension's connections settings that do not depend on the user's.
//!
//! A SET takes half a millisecond, and most connections are never used. Those get the settings that
//! already have the right value only at their first use.

use std::collections::HashMap;
use std::sync::Arc;

use maniac_model::error::{DatabaseCause, Error, Result};
use maniac_model::sql::{literals, sql};

use crate::faults::Fault;
use crate::session::{FixedSetting, Session};

/// The names and values. The results of mappings and views must not depend on the user's settings.
const SETTINGS: [(&str, &str); 9] = [
    // These two exist only if ICU is loaded.
    ("TimeZone", "'UTC'"),
    ("Calendar", "'gregorian'"),
    ("default_collation", "''"),
    ("default_order", "'ASCENDING'"),
    ("default_null_order", "'NULLS_LAST'"),
    ("scalar_subquery_error_on_multiple_rows", "true"),
    ("integer_division", "false"),
    ("ieee_floating_point_ops", "true"),
    // A view that no longer binds must not abort the mirror's transaction. Before DuckDB 2.0, this
    // is the default and there is no such setting.
    (
        "default_transaction_invalidation_policy",
        "'SYNTACTIC_ERRORS_DO_NOT_INVALIDATE'",
    ),
];
/// DuckDB 1.5 serializes lambdas in a syntax that it deprecates. DuckDB 2.0 deprecates the setting.
const LAMBDA_SETTING: (&str, &str) = ("lambda_syntax", "'ENABLE_SINGLE_ARROW'");
/// The connections that get all settings at once. They suffice for one mirror, even if the user then
/// changes a setting and locks the configuration.
const PREPARED_SESSIONS: usize = 6;

/// Applies the settings, or leaves them for [`apply_pending`]. The last sessions are used first.
///
/// # Errors
/// Fails if the settings cannot be read.
pub fn fix_settings(sessions: &mut [Session]) -> Result<()> {
    let Some((last, others)) = sessions.split_last_mut() else {
        return Ok(());
    };
    let mut settings = SETTINGS.to_vec();
    if Fault::PrintsDeprecatedLambdas.is_present() {
        settings.push(LAMBDA_SETTING);
    }
    let names = Vec::from_iter(settings.iter().map(|(name, _)| *name));
    let before = current_values(last, &names)?;
    let mut applied = Vec::new();
    for (name, value) in settings {
        let statement = sql!("SET SESSION {name} = {value}");
        match last.run(&statement) {
            Ok(_) => applied.push((name, statement)),
            // A setting may not exist in this build of DuckDB.
            Err(error) => tracing::debug!(name, kind = ?error.kind(), "cannot apply a setting"),
        }
    }

    let after = current_values(last, &names)?;
    let applied = applied.into_iter().map(|(name, statement)| FixedSetting {
        name,
        statement,
        shown: after.get(name).cloned(),
    });
    let (unchanged, changed): (Vec<_>, Vec<_>) =
        applied.partition(|setting| before.get(setting.name) == setting.shown.as_ref());
    let unchanged: Arc<[FixedSetting]> = unchanged.into();
    for (number, session) in (1..).zip(others.iter_mut().rev()) {
        for setting in &changed {
            session.run(&setting.statement)?;
        }
        session.pending_settings = Some(unchanged.clone());
        if number < PREPARED_SESSIONS {
            apply_pending(session)?;
        }
    }
    Ok(())
}

/// Applies the settings that a session still lacks. A locked one must have kept its value.
pub(crate) fn apply_pending(session: &mut Session) -> Result<()> {
    for setting in session.pending_settings.iter().flat_map(|all| all.iter()) {
        let Err(error) = session.run(&setting.statement) else {
            continue;
        };
        if error.database_cause() != Some(&DatabaseCause::ConfigurationLocked) {
            return Err(error);
        }
        let name = setting.name;
        if current_values(session, &[name])?.get(name) != setting.shown.as_ref() {
            return Err(Error::input(format!(
                "maniac needs another connection, on which lock_configuration keeps it from \
                 resetting {name}: change that setting before LOAD, or list it in allowed_configs"
            )));
        }
    }
    session.pending_settings = None;
    Ok(())
}

fn current_values(session: &Session, names: &[&str]) -> Result<HashMap<String, String>> {
    let rows = session.query(&sql!(
        "SELECT name, value FROM system.main.duckdb_settings() WHERE name IN ({})",
        literals(names.iter().copied())
    ))?;
    let pairs = rows.into_iter().filter_map(|row| match row.as_slice() {
        [Some(name), Some(value)] => Some((name.clone(), value.clone())),
        _ => None,
    });
    Ok(pairs.collect())
}

//! Detects a caller that is in an explicit transaction.
//!
//! DuckDB's C API does not report that. The extension therefore reads the connection's auto-commit
//! flag, a byte in DuckDB's memory that is 0 after BEGIN. It finds that byte once, by an experiment
//! on a connection of its own.

use std::sync::OnceLock;

use maniac_duckdb_host::{Caller, Field, Function, Kind, Row};
use maniac_model::error::Result;

use crate::instance::Instance;

pub(crate) static FLAGS: Function<Instance> = Function {
    name: "_maniac_flags",
    description: "Lists the bytes of the caller's connection that may be its auto-commit flag.",
    parameters: &[],
    columns: &[("byte", Kind::Integer), ("is_set", Kind::Boolean)],
    is_long: |_, _| false,
    start: |_, args| {
        let Some(caller) = args.caller else {
            return Ok(Box::new(std::iter::empty()));
        };
        let flags = caller.flag_offsets().filter_map(move |offset| {
            let byte = caller.byte_at(offset)?;
            let is_boolean = byte <= 1;
            is_boolean.then_some((offset, byte))
        });
        Ok(Box::new(flags.map(|(offset, flag)| {
            Ok(vec![
                Field::Integer(offset as i64),
                Field::Boolean(flag == 1),
            ])
        })))
    },
};

/// Returns true if the caller is known to have run BEGIN.
pub(crate) fn is_open(instance: &Instance, caller: Caller) -> Result<bool> {
    static AUTO_COMMIT: OnceLock<Option<usize>> = OnceLock::new();
    let offset = match AUTO_COMMIT.get() {
        Some(offset) => *offset,
        None => {
            let offset = locate_flag(instance)?;
            *AUTO_COMMIT.get_or_init(|| offset)
        }
    };
    // If the flag was not found, no transaction is reported.
    Ok(offset.is_some_and(|offset| caller.byte_at(offset) == Some(0)))
}

/// Finds the only flag that BEGIN clears. Returns its offset, or `None` if there is none or there
/// are several.
fn locate_flag(instance: &Instance) -> Result<Option<usize>> {
    let session = instance.sessions.lease()?;
    let mut flags = session.query("SELECT byte::VARCHAR FROM _maniac_flags() WHERE is_set")?;
    session.run("BEGIN")?;
    let cleared = session.query("SELECT byte::VARCHAR FROM _maniac_flags() WHERE NOT is_set");
    session.run("ROLLBACK")?;
    let cleared = cleared?;

    flags.retain(|flag| cleared.contains(flag));
    match flags.as_slice() {
        [flag] => Row::from(flag.clone()).optional(),
        _ => Ok(None),
    }
}

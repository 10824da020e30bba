//! Reports each repair of a mirror, before it is made.
//!
//! A repaired table equals its source again, so a comparison cannot show that anything was wrong.
//! The tests therefore read these reports (docs/design/testing.md#repairs).

use std::fs::OpenOptions;
use std::io::{self, Write};
use std::path::Path;

use crate::Target;

/// The environment variable that names a file to which each repair is appended.
const REPAIR_LOG: &str = "MANIAC_REPAIR_LOG";

/// Reports that the table or view `name` of a mirror is about to be repaired. `reason` must not
/// quote the values of rows.
pub fn report(target: &Target, name: &str, reason: &'static str) {
    tracing::warn!(table = name, reason, "repairing the mirror");

    let Some(path) = std::env::var_os(REPAIR_LOG) else {
        return;
    };
    let line = format!("{}.{name}: {reason}\n", target.display_name());
    if let Err(error) = append(Path::new(&path), &line) {
        tracing::error!(%error, "cannot write to {REPAIR_LOG}");
    }
}

/// Appends with a single write, so that the lines of several processes do not interleave.
fn append(path: &Path, line: &str) -> io::Result<()> {
    let mut file = OpenOptions::new().create(true).append(true).open(path)?;
    file.write_all(line.as_bytes())
}

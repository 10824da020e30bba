//! Reads the repairs that mirrors have reported (docs/design/testing.md#repairs).

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

/// The environment variable that names the file to which mirrors append their repairs.
pub(crate) const REPAIR_LOG: &str = "MANIAC_REPAIR_LOG";

/// Empties a log, and returns the qualified names of the tables and views that it listed.
pub(crate) fn take_from(log: &Path) -> BTreeSet<String> {
    let text = std::fs::read_to_string(log).expect("the log of repairs is readable");
    std::fs::write(log, "").expect("the log of repairs is writable");

    let mut names = BTreeSet::new();
    for line in text.lines() {
        let (name, _reason) = line.rsplit_once(": ").expect("each repair has a reason");
        names.insert(name.to_string());
    }
    names
}

/// Announces that exactly these tables and views were repaired since the previous call. A name has
/// the form `database.schema.table`.
#[track_caller]
pub fn assert_repaired(names: &[&str]) {
    let repaired = take();
    let expected: BTreeSet<String> = names.iter().map(ToString::to_string).collect();
    assert_eq!(repaired, expected, "the repaired tables");
}

/// Like [`assert_repaired`], for a random input that causes some of these repairs or none.
#[track_caller]
pub fn allow_repairs(names: &[&str]) {
    let mut unexpected = take();
    unexpected.retain(|name| !names.contains(&name.as_str()));
    assert!(unexpected.is_empty(), "also repaired: {unexpected:?}");
}

fn take() -> BTreeSet<String> {
    let log = std::env::var_os(REPAIR_LOG).expect("Cargo runs tests in tools/forbid_repairs.sh");
    take_from(&PathBuf::from(log))
}

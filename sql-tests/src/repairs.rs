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

/// Announces the repairs that follow from keys that SQLite distinguishes and a mirror does not. All
/// other repairs stay in the log.
pub fn allow_key_clashes() {
    let text = std::fs::read_to_string(log_path()).expect("the log of repairs is readable");
    let others: String = text
        .split_inclusive('\n')
        .filter(|line| !line.ends_with(": a batch has found several rows with one key\n"))
        .collect();
    std::fs::write(log_path(), others).expect("the log of repairs is writable");
}

fn take() -> BTreeSet<String> {
    take_from(&log_path())
}

fn log_path() -> PathBuf {
    let log = std::env::var_os(REPAIR_LOG).expect("Cargo runs tests in tools/forbid_repairs.sh");
    PathBuf::from(log)
}

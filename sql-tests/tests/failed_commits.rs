//! Commits over several databases that fail, and what SQLite's rollback leaves of each. The cases are in `hosts/failed_commits.py`.

use std::process::Command;

use maniac_sql_tests::Tools;
use maniac_sql_tests::tools::{python, workspace_root};

#[test]
fn each_database_is_as_it_was() {
    let cases =
        ["store_is_full", "store_is_full_beside_a_file", "file_is_full", "file_is_full_after_a_store_has_shrunk"];
    let failure = |case: &str| {
        let directory = tempfile::tempdir().unwrap();
        let mut python = Command::new(python());
        python.arg(workspace_root().join("sql-tests/hosts/failed_commits.py"));
        let output = python.arg(Tools::find().dist.join("maniac")).arg(case).current_dir(&directory).output().unwrap();
        (!output.status.success()).then(|| format!("{case}: {}", String::from_utf8_lossy(&output.stderr)))
    };
    let failures: String = cases.into_iter().filter_map(failure).collect();
    assert!(failures.is_empty(), "{failures}");
}

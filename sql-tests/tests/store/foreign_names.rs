//! Hosts may call `xOpen` with names of their own. The cases are in `foreign_names.py`.

use maniac_sql_tests::python::run_cases_in;
use maniac_sql_tests::tools::workspace_root;

#[test]
fn nothing_around_a_name_is_read() {
    run_cases_in(
        &workspace_root().join(".venv/bin/python"),
        "store/foreign_names.py",
        &["bare_names", "shim"],
        &[],
    );
}

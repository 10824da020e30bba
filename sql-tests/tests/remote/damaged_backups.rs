//! A backup repairs itself beside its application. The cases are in `damaged_backups.py`.

use maniac_sql_tests::python::run_cases;

#[test]
fn a_damaged_pack_or_key_file_loses_no_row() {
    run_cases("remote/damaged_backups.py", &["sample"]);
}

#[test]
#[ignore = "takes minutes; make torture runs this"]
fn each_kind_of_file_and_object_is_repaired() {
    run_cases("remote/damaged_backups.py", &["matrix"]);
}

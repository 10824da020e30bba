//! Values stay in their columns through random renames and merges. The histories are made by
//! `hosts/renamed_columns.py`.

use maniac_sql_tests::python::run_cases;

#[test]
fn no_value_comes_into_another_column() {
    run_cases("renamed_columns.py", &["1-300"]);
}

//! Values stay in their columns through random renames and merges. The histories are made by
//! `renamed_columns.py`.

use maniac_sql_tests::number;
use maniac_sql_tests::python::run_cases;

#[test]
fn no_value_comes_into_another_column() {
    let first = number("MANIAC_SEED", 1);
    let last = first + number("MANIAC_CASES", 60) - 1;
    run_cases("merge/renamed_columns.py", &[&format!("{first}-{last}")]);
}

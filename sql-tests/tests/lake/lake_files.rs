//! A lake's files have the right size and layout. The cases are in `lake_files.py`.

use maniac_sql_tests::python::run_cases;

const PROGRAM: &str = "lake/lake_files.py";

#[test]
fn new_files_have_the_default_size_or_the_users() {
    run_cases(
        PROGRAM,
        &[
            "default_size",
            "sizes_of_the_user",
            "small_size_ends_the_merges",
            "large_file_of_a_partition",
        ],
    );
}

#[test]
fn smoke_a_later_mapping_has_its_layout() {
    run_cases(PROGRAM, &["layout_of_a_later_mapping"]);
}

#[test]
fn a_lake_that_an_earlier_release_has_maintained_continues() {
    run_cases(PROGRAM, &["lake_that_ducklake_has_compacted"]);
}

//! Reads of a store that is not in the page cache. The cases are in `cold_reads.py`.

use maniac_sql_tests::python::run_cases;

#[test]
fn a_lookup_reads_what_it_needs_and_a_scan_reads_ahead() {
    run_cases(
        "store/cold_reads.py",
        &["a_lookup_reads_few_pages", "a_scan_reads_ahead"],
    );
}

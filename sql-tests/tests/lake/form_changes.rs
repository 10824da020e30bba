//! A mirror keeps its definition through changes of its form. See `form_changes.py`.

use maniac_sql_tests::python::run_cases;

const PROGRAM: &str = "lake/form_changes.py";

#[test]
fn smoke_a_sample() {
    run_cases(PROGRAM, &["sample"]);
}

#[test]
fn all_pairs_part_1() {
    run_cases(PROGRAM, &["pairs:1/4"]);
}

#[test]
#[ignore = "slow"]
fn all_pairs_part_2() {
    run_cases(PROGRAM, &["pairs:2/4"]);
}

#[test]
#[ignore = "slow"]
fn all_pairs_part_3() {
    run_cases(PROGRAM, &["pairs:3/4"]);
}

#[test]
#[ignore = "slow"]
fn all_pairs_part_4() {
    run_cases(PROGRAM, &["pairs:4/4"]);
}

#[test]
#[ignore = "random, and slow"]
fn random_triples() {
    run_cases(PROGRAM, &["triples"]);
}

//! Mirrors equal SQLite under combinations of their options. See `combinations.py`.

use maniac_sql_tests::lakes::s3;
use maniac_sql_tests::python::{run_cases, run_cases_with};

const PROGRAM: &str = "lake/combinations.py";

fn run_with_servers(selection: &str) {
    let (address, _bucket) = s3().unwrap();
    run_cases_with(PROGRAM, &[selection], &[("S3_ADDRESS", address.as_ref())]);
}

#[test]
fn smoke_every_option_is_a_factor_or_excused() {
    run_cases(PROGRAM, &["options"]);
}

#[test]
fn smoke_a_sample() {
    run_cases(PROGRAM, &["sample"]);
}

#[test]
fn all_pairs_part_1() {
    run_with_servers("pairs:1/8");
}

#[test]
#[ignore = "slow"]
fn all_pairs_part_2() {
    run_with_servers("pairs:2/8");
}

#[test]
#[ignore = "slow"]
fn all_pairs_part_3() {
    run_with_servers("pairs:3/8");
}

#[test]
#[ignore = "slow"]
fn all_pairs_part_4() {
    run_with_servers("pairs:4/8");
}

#[test]
#[ignore = "slow"]
fn all_pairs_part_5() {
    run_with_servers("pairs:5/8");
}

#[test]
#[ignore = "slow"]
fn all_pairs_part_6() {
    run_with_servers("pairs:6/8");
}

#[test]
#[ignore = "slow"]
fn all_pairs_part_7() {
    run_with_servers("pairs:7/8");
}

#[test]
#[ignore = "slow"]
fn all_pairs_part_8() {
    run_with_servers("pairs:8/8");
}

#[test]
#[ignore = "random, and slow"]
fn random_triples() {
    run_with_servers("triples");
}

//! The code of `docs/guides/frameworks.md` works as it is. The cases are in `frameworks.py`.

use maniac_sql_tests::python::run_cases;

const PROGRAM: &str = "languages/frameworks.py";

#[test]
fn rails_opens_a_branch() {
    run_cases(PROGRAM, &["rails"]);
}

#[test]
fn laravel_opens_a_branch() {
    run_cases(PROGRAM, &["laravel"]);
}

#[test]
fn go_opens_a_branch() {
    run_cases(PROGRAM, &["go"]);
}

#[test]
fn java_opens_a_branch() {
    run_cases(PROGRAM, &["java"]);
}

#[test]
fn node_opens_a_branch() {
    run_cases(PROGRAM, &["node"]);
}

#[test]
fn deno_opens_a_branch() {
    run_cases(PROGRAM, &["deno"]);
}

#[test]
fn bun_opens_a_branch() {
    run_cases(PROGRAM, &["bun"]);
}

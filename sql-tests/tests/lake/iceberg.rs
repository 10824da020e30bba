//! Publishing to Iceberg from lakes on servers. The other cases are in `iceberg_*.py`.

use maniac_sql_tests::lakes::{Lake, s3};
use maniac_sql_tests::python::run_case;
use maniac_sql_tests::{Tools, workspace_root};

/// Runs the case `maintenance` in this kind of lake, whose files may be at an S3 `endpoint`.
fn maintain_in(lake: Lake, endpoint: Option<&str>) {
    let attach = lake.attach(&Tools::find(), Lake::next()).unwrap();
    let mut environment = vec![("MANIAC_LAKE", attach.as_ref())];
    if let Some(endpoint) = endpoint {
        environment.push(("MANIAC_S3", endpoint.as_ref()));
    }
    let python = workspace_root().join(".venv/bin/python");
    run_case(
        &python,
        "lake/iceberg_lifecycle.py",
        "maintenance",
        &environment,
    );
}

#[test]
fn maintenance_keeps_published_files_in_s3() {
    maintain_in(Lake::S3, Some(s3().unwrap().0));
}

#[test]
#[ignore = "it repeats a test in another configuration; `make torture` runs it"]
fn maintenance_keeps_published_files_with_other_catalogs() {
    maintain_in(Lake::Sqlite, None);
    maintain_in(Lake::Postgres, None);
}

//! A view of SQLite gives SQLite's answer in every supported DuckDB, or is not available.

use maniac_sql_tests::python::{Host, VERSIONS, prints};

#[test]
fn views_agree_with_sqlite() {
    for version in VERSIONS {
        prints(
            &Host::new().python(version, include_str!("translated_views.py")),
            "compared",
        );
    }
}

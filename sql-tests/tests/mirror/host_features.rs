//! Mirrors beside the transactions and triggers of their host.

use maniac_sql_tests::dice::sample;
use maniac_sql_tests::python::{Host, VERSIONS, prints, run_case, sampled_versions};
use maniac_sql_tests::tools::python;
use maniac_sql_tests::tools::workspace_root;

#[test]
fn a_wait_fails_inside_a_transaction() {
    let script = r#"
con = connect(':memory:')
con.execute("CALL maniac_attach('shop.maniac'); PREPARE early AS FROM maniac_wait('shop')")
for wait in ["CALL maniac_wait('shop')", "EXECUTE early"]:
    con.begin()
    try:
        con.execute(wait).fetchall()
    except duckdb.Error as error:
        print('inside a transaction' in str(error))
    con.rollback()
    con.execute(wait).fetchall()
con.sql("FROM maniac_wait('shop')").fetchall()
"#;
    for version in VERSIONS {
        prints(&Host::new().python(version, script), "True\nTrue");
    }
}

#[test]
fn a_trigger_that_reads_a_mirror_survives_a_recopy() {
    let script = r#"
con = connect('olap.db')
con.execute("""CALL maniac_attach('shop.maniac'); CALL maniac_view('shop', 'ids', 'SELECT id FROM t');
    CREATE SCHEMA own; USE own; CREATE TABLE runs(i INT); CREATE TABLE totals(n BIGINT);
    CREATE TRIGGER note AFTER INSERT ON runs FOR EACH STATEMENT
    INSERT INTO totals SELECT count(*) FROM shop.t JOIN shop.ids USING (id)""")
for change in ["INSERT INTO t SELECT value, 'x' FROM generate_series(1001, 300000)", "ALTER TABLE t DROP v"]:
    write(change)
    con.execute("CALL maniac_wait('shop'); INSERT INTO runs VALUES (1)")
print(con.execute("FROM totals").fetchall())
"#;
    prints(
        &Host::new().python(VERSIONS[2], script),
        "[(300000,), (300000,)]",
    );
}

#[test]
fn secondary_indexes_serve_lookups_beside_old_readers_and_after_crashes() {
    for version in sampled_versions() {
        let host = workspace_root().join(".venv/hosts").join(version);
        let count = if version == VERSIONS[0] { 3 } else { 2 };
        let cases = ["schema_changes", "readers_without_a_mirror", "evolutions"];
        for case in sample(count, cases) {
            let environment = [("PYTHONPATH", host.as_os_str())];
            run_case(&python(), "mirror/indexes.py", case, &environment);
        }
    }
}

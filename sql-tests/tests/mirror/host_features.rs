//! Mirrors beside the transactions and triggers of their host.

use maniac_sql_tests::python::{Host, VERSIONS, prints};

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

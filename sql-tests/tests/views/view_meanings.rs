//! A view's query means what it means to DuckDB. The extension takes a query apart and has to find
//! out by itself what its names stand for, so `maniac_view_check`, which runs what the extension
//! has understood, is no oracle here: the query itself is.

use maniac_sql_tests::{Kind, Session, Tools};

const TABLES: &str = r#"PRAGMA synchronous = OFF;
    CREATE TABLE t(id INTEGER PRIMARY KEY, k INT, x INT, y INT, j TEXT); CREATE TABLE u(id INTEGER PRIMARY KEY, k INT, z INT);
    INSERT INTO t VALUES (1, 1, 5, 0, '{"a":1}'), (2, 1, -1, 3, '{"a":2}'), (3, 2, -4, 1, NULL), (4, 3, NULL, 3, '[]'), (5, NULL, 2, 2, '{}');
    INSERT INTO u VALUES (1, 1, 10), (2, 1, -20), (3, 3, NULL), (4, 7, 4);"#;

const CHANGES: [&str; 5] = [
    "SELECT 1",
    r#"INSERT INTO t VALUES (6, 2, 7, 1, '{"a":3}')"#,
    "UPDATE u SET z = z + 1, k = 2 WHERE id = 1",
    "DELETE FROM t WHERE id = 1",
    "BEGIN; UPDATE t SET x = x + 1, k = (k + 1) % 4; UPDATE u SET z = -z; INSERT INTO u VALUES (8, 1, 1), (9, 2, 2); COMMIT",
];

const FOLLOWED: [&str; 27] = [
    // In a HAVING, a column that GROUP BY names comes before what the SELECT calls so, in whichever
    // case.
    "SELECT k AS g, sum(x) AS k FROM t GROUP BY k HAVING K > 1",
    "SELECT T.K AS g, median(x) AS k FROM t GROUP BY 1 HAVING k > 1",
    "SELECT k, sum(x) AS s FROM t GROUP BY K",
    // An ON looks at the tables of its own join first.
    "SELECT a.id AS i, b.id AS j, u.id AS l FROM t a, t b JOIN u ON x = z + 1 WHERE a.id < 3",
    "SELECT a.id AS i, b.id AS j, u.id AS l FROM t a, t b LEFT JOIN u ON x = z + 1 WHERE a.id < 3",
    // Numbers keep their types.
    "SELECT id, x * 100. // 3 AS a, typeof(00.10) AS b, typeof(.5) AS c FROM t",
    // Of two columns with one name the last has it. Only the letters of ASCII have no case.
    "SELECT id, k FROM u UNION ALL SELECT x AS a, y AS a FROM t WHERE a > 1",
    r#"SELECT k AS "Ä", y AS "ä" FROM t WHERE "ä" > 1"#,
    // Within lambdas, and before the arrow of JSON.
    "SELECT j::JSON AS d, d -> 'a' AS b FROM t",
    "SELECT id, x + 1 AS r0, [e + r0 + y FOR e IN [1, 2]] AS b FROM t",
    "SELECT id, x + 1 AS a, [x + a FOR x IN [1, 2] IF x > y] AS b FROM t",
    "SELECT k, median(x) AS m FROM t GROUP BY k HAVING len(list_filter([1, 2], lambda e: e < m)) > 0",
    "SELECT id, [t + 1 FOR t IN [x, y]] AS r FROM t",
    "SELECT t.id, z FROM t LEFT JOIN u ON [u + 1 FOR u IN [t.k]][1] = u.k AND t.id = u.id",
    // Before the dot of a call.
    "SELECT k, y.abs() AS a, median(x) AS m FROM t GROUP BY ALL",
    "SELECT x + 1 AS a, a.abs() AS b FROM t WHERE a.abs() > 1",
    "SELECT t.x.abs() AS a, count(*) AS n FROM t GROUP BY ALL",
    "SELECT t.k, sum(z) AS s FROM t LEFT JOIN u USING (k) WHERE z.abs() > 5 GROUP BY 1",
    "SELECT id, [x, y] AS l, l.list_transform(lambda e: e + k) AS m, main.abs(x) AS a FROM t",
    // What looks at more than a value.
    "SELECT k, struct_pack(k)::VARCHAR AS a, count(*) AS n FROM t GROUP BY 1",
    "SELECT k, sum(x) EXPORT_STATE IS NULL AS a FROM t GROUP BY k",
    // Constants as keys.
    "SELECT 1 AS a, median(x) AS m FROM t GROUP BY 1",
    "SELECT 1 AS a, median(x) AS m FROM t WHERE x > 6 GROUP BY a",
    // Queries that need a hidden step.
    "SELECT 5 AS a, count(*) AS n FROM t GROUP BY 0.1",
    "SELECT [e FOR e IN [1]] AS a, count(*) AS n FROM t GROUP BY ALL",
    "SELECT id, [t + x FOR t IN [1]] AS r FROM t",
    "SELECT k, grouping(k) AS g FROM t GROUP BY k",
];

const REFUSED: [(&str, &str); 5] = [
    (
        "SELECT k % 2 AS g, count(*) AS n FROM t GROUP BY ALL HAVING k % 2 >= 0",
        "a column in HAVING has to be among",
    ),
    (
        "SELECT id, [rowid FOR e IN [1]] AS r FROM t",
        "there is no column rowid",
    ),
    (
        "SELECT id, rowid.abs() AS r FROM t",
        "there is no column rowid",
    ),
    ("SELECT unnest({'a': x}) FROM t", "makes columns of its own"),
    (
        "SELECT DISTINCT unnest({'a': x}) FROM t",
        "makes columns of its own",
    ),
];

#[test]
fn a_query_means_what_it_means_to_duckdb() {
    let directory = tempfile::tempdir().unwrap();
    let tools = Tools::find();
    let mut writer = Session::new(Kind::Sqlite, &tools, directory.path());
    writer.open("file:shop.maniac?vfs=maniac").unwrap();
    writer.run(TABLES).unwrap();
    let mut duckdb = Session::new(Kind::Duckdb, &tools, directory.path());
    duckdb.open("olap.db").unwrap();
    duckdb
        .run("CALL maniac_attach('shop.maniac', mode := 'streaming'); USE shop")
        .unwrap();

    // Unsupported queries are refused with their reasons, and the others become views.
    let mut faults = Vec::new();
    for (query, why) in REFUSED {
        let outcome = duckdb.run(&format!("CALL maniac_view('shop', 'refused', $${query}$$)"));
        if !outcome
            .as_ref()
            .is_err_and(|error| error.to_string().contains(why))
        {
            faults.push(format!("{query}: {outcome:?}"));
        }
    }
    for (number, query) in FOLLOWED.iter().enumerate() {
        let outcome = duckdb.run(&format!(
            "CALL maniac_view('shop', 'v{number}', $${query}$$)"
        ));
        if let Err(error) = outcome {
            faults.push(format!("{query}: {error}"));
        }
    }

    // After each change, each view equals its query.
    for change in CHANGES {
        writer.run(change).unwrap();
        duckdb.run("CALL maniac_wait('shop')").unwrap();
        for (number, query) in FOLLOWED.iter().enumerate() {
            let mut result_of = |rows: &str| {
                let sorted = format!("SELECT COLUMNS(*)::VARCHAR FROM ({rows}) ORDER BY ALL");
                format!("{:?}", duckdb.run(&sorted))
            };
            let shown = result_of(&format!("FROM v{number}"));
            let computed = result_of(query);
            if shown != computed {
                faults.push(format!(
                    "{query}, after {change}: {shown} instead of {computed}"
                ));
            }
        }
    }

    assert!(faults.is_empty(), "{}", faults.join("\n"));
    // A statement that fails has its view recomputed, which hides the failure.
    assert_eq!(
        duckdb
            .run("SELECT repaired_tables + errors FROM maniac_status()")
            .unwrap()[0][0]
            .to_string(),
        "0"
    );

    duckdb.exit().unwrap();
    writer.exit().unwrap();
}

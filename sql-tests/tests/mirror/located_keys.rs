//! Rows with text, blob and composite keys are found while DuckDB renumbers them.
//!
//! `MANIAC_SEED` selects the changes, and `MANIAC_STEPS` sets their number.

use maniac_sql_tests::number;
use maniac_sql_tests::python::{Host, VERSIONS, prints};

/// Table `filtered` has a row filter, so the mirror cannot notice a missed row by its count.
const SCRIPT: &str = r#"
import random
random.seed(SEED)
con = connect('olap.db')
rows = lambda first, count: f'FROM generate_series({first}, {first + count - 1})'
KEYS = {
    'uuids': ('a TEXT PRIMARY KEY, b', '', "printf('%08x', value * 2654435761 % 4294967296), 0"),
    'filtered': ('a BLOB, b INT', ', PRIMARY KEY (a, b)', "CAST(value % 997 AS BLOB), value / 997"),
}
for table, (columns, key, values) in KEYS.items():
    write(f"""CREATE TABLE {table}({columns}, n INT, v INT{key}); CREATE INDEX {table}_n ON {table}(n);
        INSERT INTO {table} SELECT {values}, value, 0 {rows(0, ROWS)}""")
con.execute(ATTACH)
con.execute("CALL maniac_map('shop', 'filtered', filter := 'v % 7 < 6')")
end = ROWS
for step in range(STEPS):
    first, count = random.choice([(random.randrange(end), 1), (end - 300, 300), (random.randrange(end), 1500)])
    if step % 5 == 2:
        first, count = random.randrange(end), ROWS // 5
    for table, (_, _, values) in KEYS.items():
        within = f'n BETWEEN {first} AND {first + count}'
        write(f"""BEGIN; {f'DELETE FROM {table}' if step % 5 == 2 else f'UPDATE {table} SET v = v + 1'} WHERE {within};
            UPDATE {table} SET v = v + 3 WHERE n % 5003 = {random.randrange(5003)};
            INSERT INTO {table} SELECT {values}, value, 0 {rows(end, 100)}; COMMIT""")
    end += 100
    con.execute("CALL maniac_wait('shop')")
    if random.random() < 0.7:
        try:
            con.execute(COMPACT)
        except duckdb.TransactionException:
            pass
for table, condition in [('uuids', 'true'), ('filtered', 'v % 7 < 6')]:
    ours, theirs = f'FROM {SCHEMA}.{table}', f"FROM maniac_scan('shop.maniac', '{table}') WHERE {condition}"
    print(con.execute(f'SELECT count(*) FROM (({ours} EXCEPT ALL {theirs}) UNION ALL ({theirs} EXCEPT ALL {ours}))').fetchone())
print(con.execute('SELECT errors, repaired_tables FROM maniac_status()').fetchone())
"#;

/// Runs the script after `settings`, and requires that no row differs and nothing was repaired.
fn run(version: &str, settings: &str) {
    let seed = number("MANIAC_SEED", 1);
    let steps = number("MANIAC_STEPS", 6);
    println!("located_keys: MANIAC_SEED={seed} MANIAC_STEPS={steps} in DuckDB {version}");
    let script = format!("SEED, STEPS = {seed}, {steps}\n{settings}\n{SCRIPT}");
    prints(&Host::new().python(version, &script), "(0,)\n(0,)\n(0, 0)");
}

/// Small row groups make checkpoints merge them, and so renumber their rows.
#[test]
fn in_native_tables() {
    let settings = r#"
ROWS, SCHEMA, COMPACT = 40_000, 'small.shop', 'CHECKPOINT small'
ATTACH = """ATTACH 'small.db' (ROW_GROUP_SIZE 2048, STORAGE_VERSION 'latest'); CALL maniac_attach('shop.maniac', database := 'small')""""#;
    for version in [VERSIONS[0], VERSIONS[2]] {
        run(version, settings);
    }
}

#[test]
fn in_a_lake() {
    let settings = r#"
ROWS, SCHEMA, COMPACT = 20_000, 'lake.shop', "CALL maniac_maintain('shop')"
ATTACH = f"""LOAD '{os.environ['DUCKLAKE']}'; ATTACH 'ducklake:lake.ducklake' AS lake (DATA_PATH 'files');
    CALL maniac_attach('shop.maniac', lake := 'lake')""""#;
    run(VERSIONS[0], settings);
}

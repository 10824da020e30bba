//! The data: the Star Schema Benchmark's tables with HATtrick's additions, made in SQL and the same
//! at every run. Money is in cents, so that every system gives the same answers.

use maniac_sql_tests::dice::Dice;
use rusqlite::Connection;
use rusqlite::functions::FunctionFlags;

use crate::Outcome;

/// How many rows the tables begin with.
#[derive(Clone, Copy)]
pub struct Size {
    pub orders: u64,
    pub customers: u64,
    pub suppliers: u64,
    pub parts: u64,
}

impl Size {
    /// The benchmark's proportions. Scale factor 1 has 1.5 million orders, of four lines on
    /// average.
    pub fn of(orders: u64) -> Self {
        let part = |at_one: u64| (at_one * orders / 1_500_000).max(100);
        Self { orders, customers: part(30_000), suppliers: part(2_000), parts: part(200_000) }
    }
}

/// Clients that write. Each keeps the number of its last transaction in `freshness`.
pub const WRITERS: usize = 2;

const TABLES: &str = "
    CREATE TABLE dates(d_datekey INTEGER PRIMARY KEY, d_date TEXT UNIQUE, d_year INTEGER, d_yearmonthnum INTEGER,
        d_yearmonth TEXT, d_weeknuminyear INTEGER);
    CREATE TABLE part(p_partkey INTEGER PRIMARY KEY, p_name TEXT, p_mfgr TEXT, p_category TEXT, p_brand1 TEXT, p_size INTEGER,
        p_container TEXT, p_price INTEGER);
    CREATE TABLE customer(c_custkey INTEGER PRIMARY KEY, c_name TEXT UNIQUE, c_address TEXT, c_city TEXT, c_nation TEXT,
        c_region TEXT, c_phone TEXT, c_mktsegment TEXT, c_paymentcnt INTEGER);
    CREATE TABLE supplier(s_suppkey INTEGER PRIMARY KEY, s_name TEXT UNIQUE, s_address TEXT, s_city TEXT, s_nation TEXT,
        s_region TEXT, s_phone TEXT, s_ytd INTEGER);
    CREATE TABLE lineorder(lo_orderkey INTEGER, lo_linenumber INTEGER, lo_custkey INTEGER, lo_partkey INTEGER,
        lo_suppkey INTEGER, lo_orderdate INTEGER, lo_ordpriority TEXT, lo_shippriority INTEGER, lo_quantity INTEGER,
        lo_extendedprice INTEGER, lo_discount INTEGER, lo_revenue INTEGER, lo_supplycost INTEGER, lo_tax INTEGER,
        lo_commitdate INTEGER, lo_shipmode TEXT, PRIMARY KEY (lo_orderkey, lo_linenumber));
    CREATE TABLE history(h_orderkey INTEGER, h_custkey INTEGER, h_amount INTEGER);
    CREATE TABLE freshness(client INTEGER PRIMARY KEY, txn INTEGER);
    CREATE TEMP TABLE nations(number INTEGER PRIMARY KEY, nation TEXT, region TEXT);";

/// `any(n, row, column)` is a number from 0 to n - 1.
const ROWS: &str = "
    INSERT INTO dates
        WITH RECURSIVE days(day) AS (SELECT '1992-01-01' UNION ALL SELECT date(day, '+1 day') FROM days WHERE day < '1998-12-31')
        SELECT strftime('%Y%m%d', day), day, strftime('%Y', day), strftime('%Y%m', day),
            substr('JanFebMarAprMayJunJulAugSepOctNovDec', 3 * strftime('%m', day) - 2, 3) || strftime('%Y', day),
            (strftime('%j', day) - 1) / 7 + 1 FROM days;
    INSERT INTO part
        WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < :parts),
            kinds AS (SELECT i, 1 + any(5, i, 0) AS mfgr, 1 + any(5, i, 1) AS category, 1 + any(40, i, 2) AS brand FROM n)
        SELECT i, 'part ' || i, 'MFGR#' || mfgr, 'MFGR#' || mfgr || category, 'MFGR#' || mfgr || category || brand,
            1 + any(50, i, 3), 'container ' || any(40, i, 4), 90000 + any(20000, i, 5) FROM kinds;
    INSERT INTO customer
        WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < :customers)
        SELECT i, printf('Customer#%09d', i), 'address ' || any(1000000, i, 6), printf('%-9.9s%d', nation, any(10, i, 7)), nation,
            region, printf('%010d', any(1000000000, i, 8)), 'segment ' || any(5, i, 9), 0
        FROM n JOIN nations ON number = any(25, i, 10);
    INSERT INTO supplier
        WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < :suppliers)
        SELECT i, printf('Supplier#%09d', i), 'address ' || any(1000000, i, 11), printf('%-9.9s%d', nation, any(10, i, 12)), nation,
            region, printf('%010d', any(1000000000, i, 13)), 0
        FROM n JOIN nations ON number = any(25, i, 14);
    INSERT INTO lineorder
        WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < :orders),
            lines AS (SELECT i, column1 AS line, 7 * i + column1 AS at FROM n, (VALUES (1), (2), (3), (4), (5), (6), (7))
                WHERE column1 <= 1 + any(7, i, 15)),
            sold AS (SELECT i, line, at, 1 + any(:parts, at, 16) AS part, 1 + any(50, at, 17) AS quantity, any(11, at, 18) AS discount,
                19920101 + 10000 * any(7, i, 25) + 100 * any(12, i, 26) + any(28, i, 27) AS date FROM lines)
        SELECT i, line, 1 + any(:customers, i, 19), part, 1 + any(:suppliers, at, 20), date, 'priority ' || any(5, i, 21), 0,
            quantity, quantity * p_price, discount, quantity * p_price * (100 - discount) / 100, 100 + any(100000, at, 22),
            any(9, at, 23), date, 'mode ' || any(7, at, 24)
        FROM sold JOIN part ON p_partkey = part;
    CREATE INDEX lineorder_customer ON lineorder(lo_custkey);";

/// The five regions with their nations, as TPC-H has them.
const NATIONS: [(&str, [&str; 5]); 5] = [
    ("AFRICA", ["ALGERIA", "ETHIOPIA", "KENYA", "MOROCCO", "MOZAMBIQUE"]),
    ("AMERICA", ["ARGENTINA", "BRAZIL", "CANADA", "PERU", "UNITED STATES"]),
    ("ASIA", ["INDIA", "INDONESIA", "JAPAN", "CHINA", "VIETNAM"]),
    ("EUROPE", ["FRANCE", "GERMANY", "ROMANIA", "RUSSIA", "UNITED KINGDOM"]),
    ("MIDDLE EAST", ["EGYPT", "IRAN", "IRAQ", "JORDAN", "SAUDI ARABIA"]),
];

pub fn fill(connection: &Connection, size: Size) -> Outcome<()> {
    connection.create_scalar_function("any", 3, FunctionFlags::SQLITE_DETERMINISTIC, |arguments| {
        let [limit, row, column]: [i64; 3] = [arguments.get(0)?, arguments.get(1)?, arguments.get(2)?];
        Ok(Dice::seeded((row << 8 | column) as u64).below(limit as u64) as i64)
    })?;
    connection.execute_batch("BEGIN")?;
    connection.execute_batch(TABLES)?;
    let nations = NATIONS.iter().flat_map(|(region, nations)| nations.map(|nation| (nation, *region)));
    for (number, (nation, region)) in (0_i64..).zip(nations) {
        connection.execute("INSERT INTO nations VALUES (?, ?, ?)", (number, nation, region))?;
    }
    let sizes = [
        (":orders", size.orders),
        (":customers", size.customers),
        (":suppliers", size.suppliers),
        (":parts", size.parts),
    ];
    connection.execute_batch(
        &sizes.iter().fold(ROWS.to_string(), |rows, (name, size)| rows.replace(name, &size.to_string())),
    )?;
    for client in 0..WRITERS as i64 {
        connection.execute("INSERT INTO freshness VALUES (?, 0)", [client])?;
    }
    connection.execute_batch("COMMIT")?;
    Ok(())
}

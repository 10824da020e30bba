//! The thirteen queries of the Star Schema Benchmark (O'Neil et al., 2009), ordered by their groups
//! so that answers can be compared.

use super::data::WRITERS;

/// What else than `lineorder` a query reads, what it sums, its groups, and its conditions.
const QUERIES: [(&str, &str, &str, &str); 13] = [
    (D, "lo_extendedprice * lo_discount", "", "d_year = 1993 AND lo_discount BETWEEN 1 AND 3 AND lo_quantity < 25"),
    (
        D,
        "lo_extendedprice * lo_discount",
        "",
        "d_yearmonthnum = 199401 AND lo_discount BETWEEN 4 AND 6 AND lo_quantity BETWEEN 26 AND 35",
    ),
    (
        D,
        "lo_extendedprice * lo_discount",
        "",
        "d_weeknuminyear = 6 AND d_year = 1994 AND lo_discount BETWEEN 5 AND 7 AND lo_quantity BETWEEN 26 AND 35",
    ),
    (DPS, "lo_revenue", "d_year, p_brand1", "p_category = 'MFGR#12' AND s_region = 'AMERICA'"),
    (DPS, "lo_revenue", "d_year, p_brand1", "p_brand1 BETWEEN 'MFGR#2221' AND 'MFGR#2228' AND s_region = 'ASIA'"),
    (DPS, "lo_revenue", "d_year, p_brand1", "p_brand1 = 'MFGR#2239' AND s_region = 'EUROPE'"),
    (
        DCS,
        "lo_revenue",
        "c_nation, s_nation, d_year",
        "c_region = 'ASIA' AND s_region = 'ASIA' AND d_year BETWEEN 1992 AND 1997",
    ),
    (
        DCS,
        "lo_revenue",
        "c_city, s_city, d_year",
        "c_nation = 'UNITED STATES' AND s_nation = 'UNITED STATES' AND d_year BETWEEN 1992 AND 1997",
    ),
    (
        DCS,
        "lo_revenue",
        "c_city, s_city, d_year",
        "c_city IN ('UNITED KI1', 'UNITED KI5') AND s_city IN ('UNITED KI1', 'UNITED KI5') AND d_year BETWEEN 1992 AND 1997",
    ),
    (
        DCS,
        "lo_revenue",
        "c_city, s_city, d_year",
        "c_city IN ('UNITED KI1', 'UNITED KI5') AND s_city IN ('UNITED KI1', 'UNITED KI5') AND d_yearmonth = 'Dec1997'",
    ),
    (
        DCSP,
        "lo_revenue - lo_supplycost",
        "d_year, c_nation",
        "c_region = 'AMERICA' AND s_region = 'AMERICA' AND p_mfgr IN ('MFGR#1', 'MFGR#2')",
    ),
    (
        DCSP,
        "lo_revenue - lo_supplycost",
        "d_year, s_nation, p_category",
        "c_region = 'AMERICA' AND s_region = 'AMERICA' AND d_year IN (1997, 1998) AND p_mfgr IN ('MFGR#1', 'MFGR#2')",
    ),
    (
        DCSP,
        "lo_revenue - lo_supplycost",
        "d_year, s_city, p_brand1",
        "c_region = 'AMERICA' AND s_nation = 'UNITED STATES' AND d_year IN (1997, 1998) AND p_category = 'MFGR#14'",
    ),
];

const D: &str = "JOIN dates ON d_datekey = lo_orderdate";
const DPS: &str = "JOIN dates ON d_datekey = lo_orderdate JOIN part ON p_partkey = lo_partkey JOIN supplier ON s_suppkey = lo_suppkey";
const DCS: &str = "JOIN dates ON d_datekey = lo_orderdate JOIN customer ON c_custkey = lo_custkey JOIN supplier ON s_suppkey = lo_suppkey";
const DCSP: &str = "JOIN dates ON d_datekey = lo_orderdate JOIN customer ON c_custkey = lo_custkey \
                    JOIN supplier ON s_suppkey = lo_suppkey JOIN part ON p_partkey = lo_partkey";

pub fn queries() -> Vec<String> {
    let query = |(joins, measure, groups, conditions): &(&str, &str, &str, &str)| {
        let (listed, grouped) = match groups.is_empty() {
            true => (String::new(), String::new()),
            false => (format!("{groups}, "), format!(" GROUP BY {groups} ORDER BY {groups}")),
        };
        format!("SELECT {listed}sum({measure}) AS total FROM lineorder {joins} WHERE {conditions}{grouped}")
    };
    QUERIES.iter().map(query).collect()
}

/// The query, preceded by the last transaction that it saw of each writer. Both are in one
/// statement, so they read one snapshot.
pub fn with_freshness(query: &str) -> String {
    let seen: Vec<String> =
        (0..WRITERS).map(|client| format!("max(CASE client WHEN {client} THEN txn END) AS seen{client}")).collect();
    format!("SELECT * FROM (SELECT {} FROM freshness) LEFT JOIN ({query}) ON true", seen.join(", "))
}

//! Files of a tiered mirror in cold storage, on an S3 server, beside warm ones that are compacted.

use maniac_sql_tests::lakes::{self, Lake};
use maniac_sql_tests::{Expect, Kind, Session, Tools};
use tempfile::TempDir;

const TIERS: &str =
    "SELECT tier, files, rows FROM maniac_tiers('shop') WHERE tier IN ('warm', 'cold')";

/// A store, and its tiered mirror in a lake on S3.
struct Shop {
    sqlite: Session,
    duckdb: Session,
    _directory: TempDir,
}

impl Shop {
    /// Creates 100 orders whose day is the SQL literal `day`, runs `mapping` and flushes. Old files
    /// go to the path `cold`, or by default to the bucket.
    fn new(day: &str, cold: Option<&str>, mapping: &str) -> Shop {
        let tools = Tools::find();
        let directory = tempfile::tempdir().unwrap();
        let number = Lake::next();
        let mut sqlite = Session::new(Kind::Sqlite, &tools, directory.path());
        let mut duckdb = Session::new(Kind::Duckdb, &tools, directory.path());
        sqlite.open("file:shop.maniac?vfs=maniac").unwrap();
        sqlite.text(&format!(
            "CREATE TABLE orders(id INTEGER PRIMARY KEY, shop INTEGER, day DATE); \
             INSERT INTO orders SELECT value, 1, {day} FROM generate_series(1, 100)"
        ));

        let in_bucket = format!("s3://{}/cold{number}", lakes::s3().unwrap().1);
        duckdb.text(&format!(
            "{}; CALL maniac_attach('shop.maniac', lake := 'lake', tiered := true, flush_interval := '1 hour', hot_for := '0 seconds', age_column := {{orders: 'day'}}, \
             cold_path := '{}', maintenance_interval := 0); {mapping}; CALL maniac_flush('shop')",
            Lake::S3.attach(&tools, number).unwrap(),
            cold.unwrap_or(&in_bucket)
        ));
        Shop {
            sqlite,
            duckdb,
            _directory: directory,
        }
    }

    /// Runs `sql` in the store, and flushes the mirror.
    fn flush(&mut self, sql: &str) {
        self.sqlite.text(sql);
        self.duckdb.text("CALL maniac_flush('shop')");
    }

    /// Maintains the mirror and compares it with SQLite. Returns each tier's files and rows.
    fn maintain(&mut self) -> String {
        self.duckdb.text("CALL maniac_maintain('shop')");
        for table in ["shop.orders", "lake.shop.orders"] {
            let sums = "SELECT count(*), sum(id * shop) FROM";
            assert_eq!(
                self.duckdb.text(&format!("{sums} {table}")),
                self.sqlite.text(&format!("{sums} orders"))
            );
        }
        self.duckdb.text(TIERS)
    }
}

#[test]
fn warm_files_are_compacted_without_the_cold_ones() {
    for mapping in [
        "SELECT 1",
        "CALL maniac_map('shop', 'orders', partition_by := ['shop'])",
    ] {
        let mut shop = Shop::new("'2010-01-01'", None, mapping);
        assert!(shop.maintain().ends_with("cold|1|100"), "{mapping}");

        // Eight small files are merged.
        for _ in 0..8 {
            shop.flush("INSERT INTO orders SELECT NULL, 1, date() FROM generate_series(1, 90)");
        }
        assert_eq!(shop.maintain(), "warm|1|720|cold|1|100", "{mapping}");

        // Deleted rows leave both tiers.
        shop.flush("DELETE FROM orders WHERE id % 2 = 0");
        assert_eq!(shop.maintain(), "warm|1|360|cold|1|50", "{mapping}");
    }
}

#[test]
fn rows_without_an_age_are_old() {
    let mut shop = Shop::new("NULL", None, "SELECT 1");

    let tiers = shop.maintain();

    assert!(tiers.ends_with("cold|1|100"));
}

#[test]
fn snapshots_expire_while_cold_storage_is_unreachable() {
    let mut shop = Shop::new("'2010-01-01'", Some("/proc/cold"), "SELECT 1");
    shop.flush("DELETE FROM orders WHERE id = 1");
    let marked = "SELECT count(*) FROM lake.snapshots() WHERE author IS NOT NULL";
    let before: u32 = shop.duckdb.text(marked).parse().unwrap();

    shop.duckdb
        .refuses("CALL maniac_maintain('shop', older_than := 0)", "step move");

    let after: u32 = shop.duckdb.text(marked).parse().unwrap();
    assert!(after < before);
}

//! Files of a tiered mirror in cold storage, on an S3 server, beside warm ones that are compacted.

use maniac_sql_tests::lakes::{self, Lake};
use maniac_sql_tests::{Expect, Kind, Session, Tools};
use tempfile::TempDir;

const TIERS: &str =
    "SELECT tier, files, rows FROM maniac_tiers('shop') WHERE tier IN ('warm', 'cold')";

struct Shop {
    sqlite: Session,
    duckdb: Session,
    _directory: TempDir,
}

impl Shop {
    /// Has 100 orders of a day, which is NULL or in quotes. Without `cold` old files go to the
    /// bucket.
    fn new(day: &str, cold: Option<&str>, mapping: &str) -> Shop {
        let tools = Tools::find();
        let directory = tempfile::tempdir().unwrap();
        let number = Lake::next();
        let [mut sqlite, mut duckdb] =
            [Kind::Sqlite, Kind::Duckdb].map(|kind| Session::new(kind, &tools, directory.path()));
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

    fn flush(&mut self, sql: &str) {
        self.sqlite.text(sql);
        self.duckdb.text("CALL maniac_flush('shop')");
    }

    /// Gives the lake's files and rows by their tiers afterwards.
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
        for _ in 0..8 {
            shop.flush("INSERT INTO orders SELECT NULL, 1, date() FROM generate_series(1, 90)");
        }
        assert_eq!(shop.maintain(), "warm|1|720|cold|1|100", "{mapping}");
        shop.flush("DELETE FROM orders WHERE id % 2 = 0");
        assert_eq!(shop.maintain(), "warm|1|360|cold|1|50", "{mapping}");
    }
}

#[test]
fn rows_without_an_age_are_old() {
    assert!(
        Shop::new("NULL", None, "SELECT 1")
            .maintain()
            .ends_with("cold|1|100")
    );
}

#[test]
fn snapshots_expire_while_cold_storage_is_unreachable() {
    let mut shop = Shop::new("'2010-01-01'", Some("/proc/cold"), "SELECT 1");
    shop.flush("DELETE FROM orders WHERE id = 1");
    let marked = "SELECT count(*) FROM lake.snapshots() WHERE author IS NOT NULL";
    let before: u32 = shop.duckdb.text(marked).parse().unwrap();
    shop.duckdb
        .refuses("CALL maniac_maintain('shop', older_than := 0)", "step move");
    assert!(shop.duckdb.text(marked).parse::<u32>().unwrap() < before);
}

//! What two tables of a tiered mirror say together holds for a reader at any time: while rows
//! change all over, the lake is flushed and compacted, and rows and files move between the tiers.
//! The same holds for a reader of the lake alone.
//!
//! `MANIAC_ROUNDS` sets the number of rounds, each of 100 transactions.

use maniac_sql_tests::{Kind, Session, Tools};

const ACCOUNTS: u64 = 5000;

/// Returns a round's transactions. Each records a payment and takes it from an account, and every
/// fifth also refunds the oldest one, so that the total never changes.
fn payments(round: u64) -> String {
    let payment = |n: u64| {
        let account = n * 7919 % ACCOUNTS + 1;
        let amount = n % 9 + 1;
        let oldest = "FROM payments WHERE id = (SELECT min(id) FROM payments)";
        let refund = format!(
            "UPDATE accounts SET balance = balance + (SELECT amount {oldest}) WHERE id = (SELECT account {oldest}); DELETE {oldest};"
        );
        format!(
            "BEGIN; INSERT INTO payments(account, amount) VALUES ({account}, {amount}); \
             UPDATE accounts SET balance = balance - {amount} WHERE id = {account}; {} COMMIT;",
            if n % 5 == 4 { &refund } else { "" }
        )
    };
    (round * 100..(round + 1) * 100).map(payment).collect()
}

#[test]
fn payments_and_balances_add_up_in_every_query() {
    let rounds = std::env::var("MANIAC_ROUNDS").map_or(20, |rounds| rounds.parse().unwrap());
    let tools = Tools::find();
    let directory = tempfile::tempdir().unwrap();
    let mut sqlite = Session::new(Kind::Sqlite, &tools, directory.path());
    let mut duckdb = Session::new(Kind::Duckdb, &tools, directory.path());
    sqlite.open("file:shop.maniac?vfs=maniac").unwrap();
    let tables = format!(
        "PRAGMA synchronous = OFF; CREATE TABLE payments(id INTEGER PRIMARY KEY, account INTEGER, amount INTEGER); \
         CREATE TABLE accounts(id INTEGER PRIMARY KEY, balance INTEGER); \
         INSERT INTO accounts SELECT value, 100 FROM generate_series(1, {ACCOUNTS})"
    );
    sqlite.run(&tables).unwrap();
    duckdb.open("olap.db").unwrap();
    let attach = format!(
        "LOAD '{}'; ATTACH 'ducklake:lake.ducklake' AS lake (DATA_PATH 'files'); \
         CALL maniac_attach('shop.maniac', lake := 'lake', mode := 'streaming', tiered := true, flush_interval := '1 hour', hot_for := '1 second', flush_rows := 150, \
           cold_after := '1 second', cold_path := '{}', maintenance_interval := '1 second')",
        tools.ducklake.display(),
        directory.path().join("cold").display()
    );
    // Rows that are a second old are in the lake alone from the beginning.
    std::thread::sleep(std::time::Duration::from_millis(1100));
    duckdb.run(&attach).unwrap();

    let mut value = |sql: &str| {
        duckdb
            .run(sql)
            .unwrap_or_else(|error| panic!("{sql}: {error}"))[0][0]
            .to_string()
    };
    let mut tier_states = std::collections::BTreeSet::new();
    for round in 0..rounds {
        // Read the total while the payments commit.
        sqlite.send(&payments(round)).unwrap();
        for schema in ["shop", "lake.shop", "shop", "shop"] {
            let sum = format!(
                "SELECT (SELECT count(*) || ' ' || sum(balance) + (SELECT ifnull(sum(amount), 0) FROM {schema}.payments) \
                 FROM {schema}.accounts)"
            );
            assert_eq!(
                value(&sum),
                format!("{ACCOUNTS} {}", ACCOUNTS * 100),
                "{schema} in round {round}"
            );
        }
        sqlite.receive().unwrap();

        // Rows also move by themselves, but these calls ensure some moves on any machine.
        if round % 10 == 9 {
            value("SELECT count(*) FROM maniac_flush('shop')");
            value("SELECT count(*) FROM maniac_maintain('shop')");
        }
        tier_states.insert(value(
            "SELECT string_agg(parts, '' ORDER BY parts) FROM shop._maniac_tiers",
        ));
    }

    println!("the views were seen in {} states", tier_states.len());
    assert!(tier_states.len() as u64 > rounds / 10);
    assert_eq!(
        value("SELECT sum(compacted_bytes) > 0 FROM maniac_tiers('shop')"),
        "true"
    );
    assert_eq!(
        value("SELECT state || ' ' || errors || ifnull(last_error, '') FROM maniac_status()")
            .replace("CatchingUp", "Streaming"),
        "Streaming 0"
    );
}

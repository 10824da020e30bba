//! The crate's interface, with the extensions that `MANIAC_LIB_DIR` names.

use sqlite_maniac::{DatabaseManager, OnConflict};

#[test]
fn smoke_a_branch_is_forked_changed_and_merged() {
    let directory = tempfile::tempdir().unwrap();
    let db = DatabaseManager::new(directory.path())
        .create_database("my app?")
        .unwrap();
    let main = db.branch("main").unwrap();
    main.execute_batch("CREATE TABLE users(id INTEGER PRIMARY KEY, name TEXT); INSERT INTO users VALUES (1, 'ada')")
        .unwrap();
    let before = main.tag("before").unwrap();

    // Both branches change the same row, so the merge needs a policy.
    let feature = main.fork("feature-auth").unwrap();
    feature
        .execute("UPDATE users SET name = 'grace'", [])
        .unwrap();
    main.execute("UPDATE users SET name = 'edsger'", [])
        .unwrap();
    assert_eq!(
        main.merge(&feature, OnConflict::Abort)
            .unwrap_err()
            .kind()
            .as_deref(),
        Some("input")
    );
    let merged = main.merge(&feature, OnConflict::Theirs).unwrap();

    // The merge is the last change, and the tag still reads the state before it.
    let last = main.changes(before).unwrap().pop().unwrap();
    assert_eq!(last.version, merged);
    assert_eq!(last.new.as_deref(), Some(r#"{"name":"grace"}"#));
    let old: String = db
        .read(None, Some("before"))
        .unwrap()
        .query_row("SELECT name FROM users", [], |row| row.get(0))
        .unwrap();
    assert_eq!(old, "ada");
}

#[test]
fn a_failed_open_has_the_reason() {
    let directory = tempfile::tempdir().unwrap();
    let error = DatabaseManager::new(directory.path())
        .create_database("app")
        .unwrap()
        .branch("none")
        .unwrap_err();

    assert_eq!(error.kind().as_deref(), Some("not found"));
    assert!(
        error.to_string().ends_with("its branches are: main"),
        "{error}"
    );
}

#[test]
fn a_plain_file_is_followed() {
    let directory = tempfile::tempdir().unwrap();
    let file = directory.path().join("app.db");
    let app = sqlite_maniac::rusqlite::Connection::open(&file).unwrap();
    app.execute_batch("PRAGMA journal_mode = WAL; CREATE TABLE t(x)")
        .unwrap();
    let store = DatabaseManager::new(directory.path())
        .database("app.db")
        .create()
        .unwrap();

    let first = store.follow(&file).unwrap();
    app.execute_batch("INSERT INTO t VALUES (1); INSERT INTO t VALUES (2)")
        .unwrap();
    assert_eq!(store.follow(&file).unwrap(), first + 2);
}

#[cfg(feature = "duckdb")]
#[test]
fn a_replica_follows_a_store() {
    use sqlite_maniac::duckdb::types::Value;
    use sqlite_maniac::{DucklakeReplica, ReplicaConfig, Routed, SchemaEvolution};

    let directory = tempfile::tempdir().unwrap();
    let db = DatabaseManager::new(directory.path())
        .create_database("shop")
        .unwrap();
    let main = db.branch("main").unwrap();
    main.execute_batch(
        "CREATE TABLE t(id INTEGER PRIMARY KEY, n INT); INSERT INTO t VALUES (1, 10)",
    )
    .unwrap();
    let config = ReplicaConfig {
        schema: "shop".into(),
        options: vec!["routing := true".into()],
        ..ReplicaConfig::default()
    };
    let replica = DucklakeReplica::connect(db.path().to_str().unwrap(), &config).unwrap();
    let mut routed = main
        .prepare_routed("SELECT /*+ mirror */ sum(n) / ? FROM t")
        .unwrap();
    let mut answer = || -> (i64, String) {
        let quotient = routed.query_row([3], |row| row.get(0)).unwrap();
        (
            quotient,
            main.query_row("SELECT route FROM maniac_route_log", [], |row| row.get(0))
                .unwrap(),
        )
    };
    assert_eq!(answer(), (3, "mirror".into()));

    // While the replica is paused and behind, the store answers the routed query.
    replica.pause().unwrap();
    main.execute("UPDATE t SET n = 20", []).unwrap();
    assert_eq!(replica.status().unwrap().state, "Paused");
    assert_eq!(answer(), (6, "store".into()));
    replica.resume().unwrap();
    assert_eq!(answer(), (6, "mirror".into()));

    // The replica has the latest version and the earlier one.
    replica.wait().unwrap();
    assert_eq!(
        replica.query("SELECT n FROM shop.t").unwrap().rows,
        [[Value::BigInt(20)]]
    );
    assert_eq!(
        replica.query_at_version("SELECT n FROM t", 2).unwrap().rows,
        [[Value::BigInt(10)]]
    );

    // An evolution adds a computed column.
    replica
        .evolve_schema(&SchemaEvolution {
            table: "t".into(),
            options: vec!["computed := {twice: 'n * 2'}".into()],
        })
        .unwrap();
    replica
        .query("FROM maniac_evolve_status('shop', wait := true)")
        .unwrap();
    assert_eq!(
        replica.query("FROM shop.t").unwrap().columns,
        ["id", "n", "twice"]
    );
}

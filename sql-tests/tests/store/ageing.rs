//! Weeks of operation under an accelerated clock. The cases are in `ageing.py`.

use maniac_sql_tests::python::run_cases;

#[test]
#[ignore = "it takes several minutes; `make torture` runs it"]
fn stores_and_buckets_level_off() {
    run_cases(
        "store/ageing.py",
        &[
            "store_and_bucket",
            "followed_file",
            "short_connections",
            "cluster_node",
            "frequent_checkpoints",
        ],
    );
}

#[test]
#[ignore = "it takes several minutes; `make torture` runs it"]
fn tiers_level_off() {
    run_cases("store/ageing.py", &["tiers", "idle_tiers"]);
}

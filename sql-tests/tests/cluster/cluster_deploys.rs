//! A Django site with workers and a job queue is deployed again and again. See
//! `cluster_deploys.py`.

use maniac_sql_tests::python::run_cases;

#[test]
fn each_migration_runs_once_and_each_request_sees_the_last_one() {
    run_cases("cluster/cluster_deploys.py", &["three_nodes"]);
}

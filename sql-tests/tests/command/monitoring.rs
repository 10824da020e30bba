//! Metrics, health and the dashboard. The cases are in `monitoring.py` and `dashboard.py`.

use maniac_sql_tests::python::{Host, VERSIONS, prints, run_cases, run_cases_with};

#[test]
fn smoke_metrics_and_health_follow_the_mirrors() {
    run_cases(
        "command/monitoring.py",
        &["mirror_metrics", "mirror_health"],
    );
}

#[test]
fn health_fails_while_a_backup_fails() {
    run_cases(
        "command/monitoring.py",
        &["service_health", "bucket_mirror_health"],
    );
}

#[test]
fn health_fails_without_a_quorum() {
    run_cases("command/monitoring.py", &["cluster_health"]);
}

#[test]
fn prometheus_scrapes_both_servers() {
    let cases = [
        "real_prometheus",
        "mirror_metrics",
        "mirror_health",
        "service_health",
        "cluster_health",
    ];
    run_cases_with(
        "command/monitoring.py",
        &cases,
        &[("MANIAC_PROMTOOL", "1".as_ref())],
    );
}

#[test]
fn clients_are_checked_and_limited() {
    run_cases("command/monitoring.py", &["access", "abuse"]);
}

#[test]
fn the_dashboard_works_in_chromium() {
    run_cases("command/dashboard.py", &["pages"]);
}

#[test]
fn a_server_ends_with_its_database_and_its_process() {
    const SCRIPT: &str = "
import http.client, threading
def start():
    con = connect('olap.db')
    con.execute(\"CALL maniac_attach('shop.maniac')\")
    return con, con.execute('CALL maniac_dashboard(port := 0)').fetchone()[0].removeprefix('http://')
def scrape(address):
    try:
        client = http.client.HTTPConnection(address)
        client.request('GET', '/metrics')
        return b'maniac_storage_bytes' in client.getresponse().read()
    except (OSError, http.client.HTTPException):
        return None
con, address = start()
print(scrape(address))
con.close()
while scrape(address) is not None:
    pass
con, address = start()
threading.Thread(target=lambda: [scrape(address) for _ in iter(int, 1)], daemon=True).start()
print(scrape(address) is not None)
";
    for version in VERSIONS {
        prints(&Host::new().python(version, SCRIPT), "True\nTrue");
    }
}

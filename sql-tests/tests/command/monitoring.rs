//! Metrics, health and the dashboard. The other cases are in `monitoring.py` and `dashboard.py`.

use maniac_sql_tests::python::{Host, VERSIONS, prints};

#[test]
fn a_server_ends_with_its_database_and_its_process() {
    const SCRIPT: &str = "
import http.client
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
# Another process scrapes until the server has ended.
scraping = 'import sys, urllib.request as r\\nwhile True: r.build_opener(r.ProxyHandler({})).open(sys.argv[1]).read(); print(flush=True)'
scraper = subprocess.Popen([sys.executable, '-c', scraping, f'http://{address}/metrics'], stdout=subprocess.PIPE, stderr=subprocess.DEVNULL)
print(scraper.stdout.readline() != b'' and scrape(address) is not None)
";
    for version in VERSIONS {
        prints(&Host::new().python(version, SCRIPT), "True\nTrue");
    }
}

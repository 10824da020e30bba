//! `maniac_attach_all`. The other cases are in `tenants.py`.

use maniac_sql_tests::python::{Host, VERSIONS, prints};

#[test]
fn a_closed_database_is_released_by_its_tenants() {
    const SCRIPT: &str = "
import re, time
for id in 2001, 2002:
    con = connect('olap.db')
    con.execute(\"CALL maniac_attach_all('*.maniac', schema := 'shops', combine := true)\")
    write(f'INSERT INTO t VALUES ({id}, NULL)')
    con.execute(\"CALL maniac_wait('shops')\")
    print(con.execute('SELECT max(tenant), max(id) FROM shops.t').fetchone())
    con.close()
    while re.search('maniac-(tenants|reaper)', os.popen(f'cat /proc/{os.getpid()}/task/*/comm 2>&1').read()):
        time.sleep(0.01)
";
    for version in VERSIONS {
        prints(
            &Host::new().python(version, SCRIPT),
            "('shop', 2001)\n('shop', 2002)",
        );
    }
}

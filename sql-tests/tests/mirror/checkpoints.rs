//! DuckDB's write-ahead log doesn't grow without end beside readers that never leave a gap, and a
//! reader that never ends doesn't stop a mirror.

use maniac_sql_tests::python::{Host, WITH_DUCKLAKE, prints, sampled_versions};

/// Two mirrors, a writer that doesn't rest, and the size of a log.
const BUSY: &str = "
import threading, time
con = connect(database)
con.execute(\"SET wal_autocheckpoint = '16KB'\")
if catalog:
    con.execute(f\"LOAD '{os.environ['DUCKLAKE']}'\")
    con.execute(f\"ATTACH 'ducklake:duckdb:{catalog}' AS lake (DATA_PATH 'files')\")
lake = \", lake := 'lake'\" if catalog else ''
for name in 'ab':
    con.execute(f\"CALL maniac_attach('shop.maniac', schema := '{name}', mode := 'streaming'{lake})\")
def size():
    try:
        return os.path.getsize(f'{catalog or database}.wal')
    except FileNotFoundError:
        return 0
def sums(reader):
    place = 'lake.' if catalog else ''
    return [reader.execute(f'SELECT count(*), sum(hash(v)) FROM {place}{name}.t').fetchone() for name in 'ab']
def begin():
    reader = con.cursor().execute('BEGIN')
    return reader, sums(reader)
def end(reader, seen):
    assert sums(reader) == seen
    reader.close()
def keep_writing():
    while not done.is_set():
        write('PRAGMA synchronous = OFF;' + 'UPDATE t SET v = hex(randomblob(50)) WHERE id = 7;' * 100)
done = threading.Event()
writer = threading.Thread(target=keep_writing, daemon=True)
first = begin()
writer.start()
def finish():
    done.set()
    writer.join()
    con.execute(\"CALL maniac_wait('a'); CALL maniac_wait('b')\")
    source = con.execute(\"SELECT count(*), sum(hash(v)) FROM maniac_scan('shop.maniac', 't')\").fetchone()
    print(sums(con) == [source] * 2, con.execute('SELECT max(errors) FROM maniac_status()').fetchone()[0])
";

/// Runs a script beside those mirrors: native ones in each version, and those in a lake.
fn everywhere(script: &str) {
    let host = Host::new();
    let native = sampled_versions()
        .map(|version| (version, format!("database, catalog = '{version}.db', None")));
    let lakes = WITH_DUCKLAKE.map(|version| {
        let files = format!("database, catalog = 'olap{version}.db', 'catalog{version}.db'");
        (version, files)
    });
    for (version, files) in native.chain(lakes) {
        prints(
            &host.python(version, &format!("{files}{BUSY}{script}finish()")),
            "True 0",
        );
    }
}

#[test]
fn the_wal_is_checkpointed_despite_constant_readers() {
    everywhere(
        "
older, largest = first, 0
while (now := size()) >= largest:
    newer, largest = begin(), now
    # Each mirror has to rest: it commits while any reader is at work.
    time.sleep(0.15)
    end(*older)
    older = newer
end(*older)
",
    );
}

#[test]
fn a_reader_that_does_not_end_does_not_stop_the_mirrors() {
    everywhere(
        "
while size() < 8 * 16000:
    time.sleep(0.01)
# Long enough for a look at the log.
time.sleep(1.5)
before = sums(con)
while any(now == then for now, then in zip(sums(con), before)):
    time.sleep(0.01)
end(*first)
",
    );
}

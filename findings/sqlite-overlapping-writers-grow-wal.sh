#!/bin/sh
# In SQLite 3.50.4, a WAL can grow without a bound although no connection has a read transaction. It
# restarts only if no commit has arrived since a checkpoint began. With three nonstop writers and a
# disk that takes 100 ms to sync, one of them commits during each automatic checkpoint. One writer's
# WAL stays near 1,000 pages.
# Maniac's handling: `overlapping_writers` in sql-tests/tests/follow/followed_files.py does not
# sync, so that it measures only the growth that the capture causes.
set -eu
dir=$(mktemp -d)
trap 'rm -rf "$dir"' EXIT
cd "$dir"
python3 -m pip install -q --disable-pip-version-check --target lib apsw==3.50.4.0 2>install.log
PYTHONPATH=lib python3 - >seen <<'END'
import itertools
import os
import threading
import time

import apsw


class SlowFile(apsw.VFSFile):
    def xSync(self, flags):
        time.sleep(0.1)


class SlowDisk(apsw.VFS):
    def xOpen(self, name, flags):
        return SlowFile("", name, flags)


def write(name, commits):
    db = apsw.Connection(name, vfs="slow")
    db.set_busy_timeout(100_000)
    db.pragma("synchronous", "NORMAL")
    while next(commits) < 10_000:
        db.execute("REPLACE INTO t VALUES (1, randomblob(9000))")


disk = SlowDisk("slow", "")
for writers in (1, 3):
    name, commits = f"{writers}.db", itertools.count()
    first = apsw.Connection(name)
    first.execute("PRAGMA journal_mode = WAL; CREATE TABLE t(id INTEGER PRIMARY KEY, v)").fetchall()
    threads = [threading.Thread(target=write, args=(name, commits)) for _ in range(writers)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    pages = os.path.getsize(f"{name}-wal") // 4120
    print(writers, "under 1,100 pages" if pages < 1100 else "over 20,000 pages" if pages > 20_000 else pages)
END
diff - seen <<'END'
1 under 1,100 pages
3 over 20,000 pages
END

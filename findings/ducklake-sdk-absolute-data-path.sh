#!/bin/sh
# ducklake-sdk 0.0.21 drops the last directory of an absolute data path that DuckLake 1.5.5 has
# stored, and so finds no file. The same path works as a URL.
# Maniac's handling: the table of other readers in docs/guides/lakes.md.
set -eu
dir=$(mktemp -d)
trap 'rm -rf "$dir"' EXIT
cd "$dir"
python3 -m pip install -q --no-deps --target lib duckdb==1.5.5 duckdb-extension-ducklake==1.5.5 \
    duckdb-extension-sqlite-scanner==1.5.5 ducklake-sdk==0.0.21
PYTHONPATH=lib python3 - >seen <<'END'
import duckdb, glob
db = duckdb.connect()
for extension in glob.glob("lib/**/*.duckdb_extension", recursive=True):
    db.load_extension(extension)
import ducklake, os
for name, scheme in ("path", ""), ("url", "file://"):
    db.execute(f"""ATTACH 'ducklake:sqlite:{name}.db' AS lake (DATA_PATH '{scheme}{os.getcwd()}/files/');
        CREATE TABLE lake.t AS FROM range(100); DETACH lake""")
    path = ducklake.connect(f"sqlite:///{name}.db").table("t").scan().data_files[0].path
    print(name, os.path.dirname(path).split(os.getcwd())[1])
END
diff - seen <<'END'
path /main/t
url /files/main/t
END

#!/bin/sh
# Avro's specification says that a file whose header lacks avro.codec is uncompressed. PyIceberg
# 0.12.0 assumes gzip instead, and refuses the file. The Rust crate apache-avro 0.23.0 omits the key
# in uncompressed files.
# Maniac's handling: duckdb-ext/iceberg/src/avro.rs compresses with deflate.
set -eu
dir=$(mktemp -d)
trap 'rm -rf "$dir"' EXIT
cd "$dir"
python3 -m pip install -q --target packages pyiceberg==0.12.0 fastavro==1.12.1
PYTHONPATH=packages python3 - >seen <<'END'
import fastavro
from pyiceberg.avro.file import AvroFile
from pyiceberg.io.fsspec import FsspecFileIO
schema = b'{"type":"record","name":"r","fields":[{"name":"n","type":"long","field-id":1}]}'
def text(value):
    length = 2 * len(value)
    return bytes([length] if length < 128 else [length % 128 + 128, length // 128]) + value
for label, keys in ("null", {b"avro.codec": b"null"}), ("absent", {}):
    keys[b"avro.schema"] = schema
    header = bytes([2 * len(keys)]) + b"".join(text(key) + text(value) for key, value in keys.items()) + b"\0"
    # One block with one record, in which n is 7.
    open("file.avro", "wb").write(b"Obj\1" + header + bytes(16) + b"\2\2\16" + bytes(16))
    try:
        with AvroFile(FsspecFileIO({}).new_input("file.avro")) as records:
            found = [record[0] for record in records]
    except ValueError as error:
        found = error
    print(label, "fastavro:", [record["n"] for record in fastavro.reader(open("file.avro", "rb"))], "PyIceberg:", found)
END
diff - seen <<'END'
null fastavro: [7] PyIceberg: [7]
absent fastavro: [7] PyIceberg: Unsupported codec: gzip
END

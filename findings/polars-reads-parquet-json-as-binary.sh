#!/bin/sh
# Parquet's logical type JSON annotates UTF-8 text, and DuckDB 1.5.5 writes it for JSON columns.
# Polars 2.2.0 reads such a column as Binary. Iceberg has no JSON type, so its schema says string,
# and Polars then refuses the table because the types differ.
# Maniac's handling: docs/guides/iceberg.md advises a cast to VARCHAR in a mapping.
set -eu
dir=$(mktemp -d)
trap 'rm -rf "$dir"' EXIT
cd "$dir"
python3 -m pip install -q --target packages duckdb==1.5.5 polars==2.2.0
PYTHONPATH=packages python3 - >seen <<'END'
import duckdb, polars
duckdb.sql("COPY (SELECT '[1]'::JSON AS document, '[1]' AS text) TO 'file.parquet'")
for name, data_type in polars.read_parquet("file.parquet").schema.items():
    print(name, data_type)
END
diff - seen <<'END'
document Binary
text String
END

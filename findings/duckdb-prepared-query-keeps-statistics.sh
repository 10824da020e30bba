#!/bin/sh
# In DuckDB 1.5.5 and 1.5.6, a prepared query without parameters keeps the column statistics of the
# time when it was prepared. It then misses rows outside the old range, and cuts longer texts.
# Disabling the optimizer statistics_propagation avoids both. 2.0.1 is right either way.
# Maniac's handling: duckdb-ext/sink/src/workarounds/prepared_queries.rs.
set -eu
dir=$(mktemp -d)
trap 'rm -rf "$dir"' EXIT
cd "$dir"
for version in 1.5.5 1.5.6 2.0.1; do
    python3 -m pip install -q --no-deps --target $version duckdb==$version
    PYTHONPATH=$version python3 - >>seen <<'PYTHON'
import duckdb

for disabled in ("", "statistics_propagation"):
    reader = duckdb.connect()
    reader.execute(f"SET disabled_optimizers = '{disabled}'")
    reader.execute("CREATE TABLE orders AS SELECT 10 AS amount, 'ada' AS customer")
    reader.execute("PREPARE large AS SELECT count(*) FROM orders WHERE amount > 100")
    reader.execute("PREPARE customers AS SELECT customer FROM orders ORDER BY customer")
    reader.cursor().execute("INSERT INTO orders VALUES (500, 'grace hopper')")
    (large,) = reader.execute("EXECUTE large").fetchone()
    customers = [name for (name,) in reader.execute("EXECUTE customers").fetchall()]
    print(duckdb.__version__, disabled or "default", large, customers[-1] == "grace hopper")
PYTHON
done
diff - seen <<'EXPECTED'
1.5.5 default 0 False
1.5.5 statistics_propagation 1 True
1.5.6 default 0 False
1.5.6 statistics_propagation 1 True
2.0.1 default 1 True
2.0.1 statistics_propagation 1 True
EXPECTED

#!/bin/sh
# A batch operation of Alembic 1.20.1 writes a table's unnamed constraints in an order that varies
# from run to run. The same revision thus gives two equal databases different CREATE statements.
# Maniac's handling: docs/design/migrations.md#django-and-alembic.
set -eu
dir=$(mktemp -d)
trap 'rm -rf "$dir"' EXIT
cd "$dir"
python3 -m pip install -q --no-deps --target lib alembic==1.20.1 SQLAlchemy==2.1.9 typing_extensions==4.16.0 \
    Mako==1.4.3 MarkupSafe==3.0.4
PYTHONPATH=lib python3 - >seen <<'END'
import re, sqlalchemy
from alembic.migration import MigrationContext
from alembic.operations import Operations
orders = set()
for _ in range(200):
    db = sqlalchemy.create_engine("sqlite://").connect()
    db.exec_driver_sql("CREATE TABLE t(a INT, b INT, UNIQUE (a), UNIQUE (b))")
    with Operations(MigrationContext.configure(db)).batch_alter_table("t") as batch:
        batch.alter_column("b", nullable=False)
    sql = db.exec_driver_sql("SELECT sql FROM sqlite_master WHERE name = 't'").scalar()
    orders.add(", ".join(re.findall(r"UNIQUE \(.\)", sql)))
print(*sorted(orders), sep="\n")
END
diff - seen <<'END'
UNIQUE (a), UNIQUE (b)
UNIQUE (b), UNIQUE (a)
END

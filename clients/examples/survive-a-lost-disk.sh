#!/bin/sh
# Runs an application twice, and loses its disk in between. A folder stands in for s3://backups/app.
set -eu
bucket=file://$PWD/bucket
visit="CREATE TABLE IF NOT EXISTS visits(at); INSERT INTO visits VALUES (datetime()); SELECT count(*) FROM visits"

mkdir disk
maniac run disk/app.db --remote "$bucket" -- sqlite3 disk/app.db "$visit"
rm -r disk && mkdir disk
maniac run disk/app.db --remote "$bucket" -- sqlite3 disk/app.db "$visit"

# Output:
# 1
# 2

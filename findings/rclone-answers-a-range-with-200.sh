#!/bin/sh
# `rclone serve s3` 1.73.3 answers a range request with that range and a `Content-Range`, but with the
# status 200. RFC 9110 requires 206, since 200 means the whole object. Rust's `object_store` therefore
# fails each range read.
# Maniac's handling: shared/replication/remote/src/client/transport.rs corrects the status.
set -eu
dir=$(mktemp -d) pid=
trap 'kill $pid; wait; rm -rf "$dir"' EXIT
cd "$dir"
micromamba create -q -y -p "$dir/env" -c conda-forge rclone=1.73.3 >install.log
mkdir -p files/bucket
printf second >files/bucket/key
env/bin/rclone serve s3 files --addr 127.0.0.1:23903 2>rclone.log & pid=$!
curl -s --retry 6 --retry-connrefused -r 1-3 -w ' %{http_code} %header{content-range}\n' \
    http://127.0.0.1:23903/bucket/key >seen
diff - seen <<'END'
eco 200 bytes 1-3/6
END

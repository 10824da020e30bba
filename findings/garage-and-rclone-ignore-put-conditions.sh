#!/bin/sh
# Garage 2.2.0 and `rclone serve s3` 1.73.3 answer a `PUT` with 200, and replace the object, although
# its `If-Match` or `If-None-Match` does not hold. Amazon S3 documents 412. Since they do not reject
# the header either, a client cannot tell that its compare-and-swap protects nothing.
# Maniac's handling: the probe refuses such a server, unless the option `single_writer` is set.
set -eu
dir=$(mktemp -d) pids=
trap 'kill $pids; wait; rm -rf "$dir"' EXIT
cd "$dir"
micromamba create -q -y -p "$dir/env" -c conda-forge garage=2.2.0 rclone=1.73.3 >install.log
export PATH="$dir/env/bin:$PATH" GARAGE_CONFIG_FILE=garage.toml
key=GK$(printf %024d 1) secret=$(printf %064d 2)
cat >garage.toml <<END
metadata_dir = "meta"
data_dir = "data"
db_engine = "sqlite"
replication_factor = 1
rpc_bind_addr = "127.0.0.1:23900"
rpc_public_addr = "127.0.0.1:23900"
rpc_secret = "$secret"
s3_api = { s3_region = "us-east-1", api_bind_addr = "127.0.0.1:23901" }
END
mkdir files
garage server 2>garage.log & pids=$!
rclone serve s3 files --addr 127.0.0.1:23902 --auth-key "$key,$secret" 2>rclone.log & pids="$pids $!"
for port in 23901 23902; do curl -so /dev/null --retry 6 --retry-connrefused "http://127.0.0.1:$port"; done
{
    garage layout assign -z one -c 1G "$(garage node id -q | cut -d@ -f1)"
    garage layout apply --version 1
    garage key import --yes "$key" "$secret"
    garage key allow --create-bucket "$key"
} >setup.log 2>&1
s3() { curl -s --aws-sigv4 aws:amz:us-east-1:s3 -u "$key:$secret" -H 'x-amz-content-sha256: UNSIGNED-PAYLOAD' "$@"; }
put() { s3 -X PUT -o /dev/null -w '%{http_code} ' -H 'Content-Type: text/plain' "$@"; }
for port in 23901 23902; do
    url=http://127.0.0.1:$port/bucket
    put "$url"
    put "$url/key" -d first
    put "$url/key" -d second -H 'If-None-Match: *'
    put "$url/key" -d third -H 'If-Match: "00000000000000000000000000000000"'
    s3 "$url/key" -w '\n'
done >seen
diff - seen <<'END'
200 200 200 200 third
200 200 200 200 third
END

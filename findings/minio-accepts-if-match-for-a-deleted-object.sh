#!/bin/sh
# MinIO RELEASE.2025-01-20 rejects a `PUT` whose `If-Match` names another ETag, with 412. Once the
# object is deleted, it answers the same request with 200 and creates the object. Amazon S3 documents
# 404 for that. A client that replaces an object by compare-and-swap thus misses its deletion.
# Maniac's handling: a service reads its lease before each renewal, and verifies the bucket if the
# lease is gone.
set -eu
dir=$(mktemp -d) pid=
trap 'kill $pid; wait; rm -rf "$dir"' EXIT
cd "$dir"
micromamba create -q -y -p "$dir/env" -c conda-forge minio-server=2025.01.20 >install.log
export MINIO_ROOT_USER=finding MINIO_ROOT_PASSWORD=not-a-secret MINIO_BROWSER=off MINIO_UPDATE=off
mkdir -p data/bucket
env/bin/minio server --quiet --certs-dir certs --address 127.0.0.1:23903 data >minio.log 2>&1 &
pid=$!
curl -fso /dev/null --retry 8 --retry-all-errors http://127.0.0.1:23903/minio/health/cluster
s3() {
    curl -s --aws-sigv4 aws:amz:us-east-1:s3 -u "$MINIO_ROOT_USER:$MINIO_ROOT_PASSWORD" \
        -H 'x-amz-content-sha256: UNSIGNED-PAYLOAD' http://127.0.0.1:23903/bucket/key "$@"
}
status() { s3 -o /dev/null -w '%{http_code} ' -H 'Content-Type: text/plain' "$@"; }
other_etag='If-Match: "00000000000000000000000000000000"'
{
    status -X PUT -d first
    status -X PUT -d second -H "$other_etag"
    status -X DELETE
    status -X PUT -d third -H "$other_etag"
    s3 -w '\n'
} >seen
diff - seen <<'END'
200 412 204 200 third
END

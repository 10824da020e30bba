#!/bin/sh
# In moto 5.2.5's S3 server, concurrent requests `PUT` with `If-None-Match: *` can all succeed for
# one key: the server checks the condition and then writes, without a lock. Amazon S3 lets one
# succeed. A protocol that builds on conditional writes then loses an acknowledged write.
# Maniac's handling: the tests start moto through sql-tests/support/s3_server.py.
set -eu
dir=$(mktemp -d)
trap 'rm -rf "$dir"' EXIT
cd "$dir"
python3 -m pip install -q --disable-pip-version-check --no-compile --target lib \
    'moto[s3]==5.2.5' flask==3.1.2 flask-cors==6.0.1 2>install.log
PYTHONPATH=lib python3 - >seen 2>server.log <<'END'
import concurrent.futures, http.client
from moto.server import ThreadedMotoServer

server = ThreadedMotoServer("127.0.0.1", 0, verbose=False)
server.start()

def put(path, body=b"", **headers):
    connection = http.client.HTTPConnection(*server.get_host_and_port())
    headers["Authorization"] = "AWS4-HMAC-SHA256 Credential=a/20260101/us-east-1/s3/aws4_request, SignedHeaders=host, Signature=0"
    connection.request("PUT", path, body, headers)
    return connection.getresponse().status

create = lambda key: put(f"/bucket/{key}", bytes(1 << 20), **{"If-None-Match": "*"})
put("/bucket")
print("in turn:", create("first"), create("first"))
with concurrent.futures.ThreadPoolExecutor(4) as pool:
    print("several winners:", any(list(pool.map(create, [key] * 4)).count(200) > 1 for key in range(300)))
END
diff - seen <<'END'
in turn: 200 412
several winners: True
END

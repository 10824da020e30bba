"""Runs moto's S3 server on a port of 127.0.0.1, with atomic conditional writes.

moto 5.2.5 checks a condition and then writes, without a lock, so two clients can both win
(findings/moto-conditional-put-is-not-atomic.sh). Amazon S3 lets only one win.
"""

import sys
import threading

from moto.s3.responses import S3Response
from moto.server import main

LOCK = threading.RLock()


def serialized(method):
    def call(*arguments, **keywords):
        with LOCK:
            return method(*arguments, **keywords)

    return call


for name in "put_object", "delete_object":
    setattr(S3Response, name, serialized(getattr(S3Response, name)))
main(["-H", "127.0.0.1", "-p", sys.argv[1]])

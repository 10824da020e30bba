"""Lets a connection to a cluster's node catch up once for each request.

Outside a request, each transaction is linearizable, which costs it a round trip to a quorum. A page
may run dozens of transactions, and only the first needs that: the node never goes back in time, so
the later ones also see everything that was committed before the request began.
"""

from __future__ import annotations

import sqlite3
import threading
from typing import Any

from django.core.signals import request_finished, request_started

_thread = threading.local()


def _start_request(**_: Any) -> None:
    _thread.request = object()


def _finish_request(**_: Any) -> None:
    _thread.request = None


request_started.connect(_start_request)
request_finished.connect(_finish_request)


class RequestReads:
    """Chooses the read level of one connection, which was opened as linearizable."""

    def __init__(self, connection: sqlite3.Connection) -> None:
        self._connection = connection
        #: The request for which the connection has caught up.
        self._request: object | None = None

    def prepare(self) -> None:
        """Catches up if a new request has begun. Raises `sqlite3.Error` without a quorum."""
        request = getattr(_thread, "request", None)
        if request is self._request:
            return
        self._run("PRAGMA maniac_read = 'linearizable'")
        self._request = None
        if request is not None:
            # This read catches up with the cluster, so the request's other reads need not.
            self._run("SELECT maniac_head()")
            self._run("PRAGMA maniac_read = 'bounded'")
            self._request = request

    def _run(self, sql: str) -> None:
        # A plain cursor bypasses the routing of queries.
        sqlite3.Cursor(self._connection).execute(sql).fetchall()

"""Waits for a condition. The timeout is a watchdog, and no assertion about speed."""

import time


def eventually(condition, seconds=120, interval=0.01, retried=()):
    """Returns the first true result of `condition`. The exception types in `retried` count as false."""
    deadline = time.monotonic() + seconds
    while True:
        try:
            result = condition()
            if result:
                return result
        except retried:
            if time.monotonic() > deadline:
                raise
        assert time.monotonic() < deadline, "the condition stays false"
        time.sleep(interval)
        interval = max(interval, min(1.2 * interval, 0.05))

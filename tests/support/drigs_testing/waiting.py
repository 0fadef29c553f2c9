"""Waiting for a condition."""

import time

# Seconds after which a test counts as hung. This is not a bound on how fast DRIGS must be: those belong in benchmarks.
TIMEOUT = 180


def wait_for(what, condition, timeout=TIMEOUT, interval=0.2):
    """Calls `condition()` every `interval` seconds, and returns its first true value.

    Raises an `AssertionError` that names `what` after `timeout` seconds. If `what` is a function, it is called only then.
    """
    deadline = time.monotonic() + timeout
    while not (value := condition()):
        if time.monotonic() > deadline:
            raise AssertionError(f"timed out waiting for {what() if callable(what) else what}")
        time.sleep(interval)
    return value

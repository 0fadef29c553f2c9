"""Waiting for a condition."""

import time

# Seconds after which a test counts as hung. This is not a bound on how fast DRIGS must be: those belong in benchmarks.
TIMEOUT = 180


def wait_for(what, condition, timeout=TIMEOUT, interval=None):
    """Calls `condition()` every `interval` seconds, and returns its first true value.

    Most conditions start a program, so the default interval grows from 0.2 s to 1 s during a long wait.

    Raises an `AssertionError` that names `what` after `timeout` seconds. If `what` is a function, it is called only then.
    """
    began = time.monotonic()
    while not (value := condition()):
        if (elapsed := time.monotonic() - began) > timeout:
            raise AssertionError(f"timed out waiting for {what() if callable(what) else what}")
        time.sleep(min(1, max(0.2, elapsed / 8)) if interval is None else interval)
    return value

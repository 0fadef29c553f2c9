"""Name lookups with a timeout. `getaddrinfo` has none, so it runs on daemon threads, which do not delay the program's exit."""

from __future__ import annotations

import os
import socket
import threading
import time
from typing import Any

#: Seconds that a caller with an alternative waits for a new lookup.
HEAD_START = 0.025
#: Seconds after which an unanswered lookup is repeated.
RETRY_INTERVAL = 1.0

Endpoint = tuple[str, int]
#: An address family, and a socket address of that family.
Address = tuple[int, Any]

_latest: dict[Endpoint, _Lookup] = {}
_known: dict[Endpoint, list[Address]] = {}

if hasattr(os, "register_at_fork"):
    # A child process does not inherit the threads.
    os.register_at_fork(after_in_child=_latest.clear)


class LookupPending(OSError):
    """DNS has not answered yet. The lookup continues, and a later call uses its result."""


class _Lookup:
    def __init__(self, endpoint: Endpoint) -> None:
        self.started = time.monotonic()
        self.done = threading.Event()
        self.error: Exception | None = None
        try:
            threading.Thread(target=self._run, args=(endpoint,), name="drigs-dns", daemon=True).start()
        except RuntimeError:
            # Python 3.12 starts no threads in `atexit` handlers.
            self._run(endpoint)

    def _run(self, endpoint: Endpoint) -> None:
        try:
            _known[endpoint] = _addresses(endpoint)
        except (OSError, ValueError) as error:
            self.error = error
        finally:
            self.done.set()


def _addresses(endpoint: Endpoint, flags: int = 0) -> list[Address]:
    return [(family, address) for family, _, _, _, address in socket.getaddrinfo(*endpoint, 0, socket.SOCK_STREAM, 0, flags)]


def resolve(endpoint: Endpoint, timeout: float) -> list[Address]:
    """Looks the host up again, but returns its last known addresses if the answer is late."""
    if _is_ip_address(endpoint[0]):
        return _addresses(endpoint, socket.AI_NUMERICHOST)
    lookup = _latest.get(endpoint)
    if lookup is None or lookup.done.is_set() or time.monotonic() > lookup.started + RETRY_INTERVAL:
        lookup = _latest[endpoint] = _Lookup(endpoint)
    lookup.done.wait(lookup.started + (HEAD_START if endpoint in _known else timeout) - time.monotonic())
    if lookup.error is not None:
        raise lookup.error
    if endpoint not in _known:
        raise LookupPending(f"DNS has not answered for {endpoint[0]}")
    return _known[endpoint]


def _is_ip_address(host: str) -> bool:
    return ":" in host or host.replace(".", "").isdigit()


def connect(addresses: list[Address], timeout: float) -> socket.socket:
    """Connects to the first address that accepts. `timeout` applies to each address."""
    failure = OSError("the name has no address")
    for family, address in addresses:
        stream = None
        try:
            stream = socket.socket(family, socket.SOCK_STREAM)
            stream.settimeout(timeout)
            stream.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            stream.connect(address)
            return stream
        except OSError as error:
            failure = error
            if stream is not None:
                stream.close()
    raise failure

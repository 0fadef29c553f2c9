"""Connections through an HTTP CONNECT proxy."""

from __future__ import annotations

import base64
import contextlib
import http.client
import ipaddress
import os
import socket
from urllib.parse import unquote, urlsplit

#: Seconds for the proxy to reach a controller.
TIMEOUT = 10.0


class Proxy:
    def __init__(self, url: str) -> None:
        parts = urlsplit(url if "://" in url else f"http://{url}")
        if parts.scheme != "http" or not parts.hostname:
            raise ValueError("the proxy URL is not valid; use the form http://[USER:PASSWORD@]HOST:PORT")
        self.url = parts.geturl()
        self._address = (parts.hostname, parts.port or 80)
        credentials = base64.b64encode(unquote(f"{parts.username}:{parts.password or ''}").encode()).decode()
        self._authorization = f"Proxy-Authorization: Basic {credentials}\r\n" if parts.username else ""

    def connect(self, host: str, port: int) -> socket.socket:
        """Opens a tunnel. The proxy resolves the host name."""
        target = f"[{host}]:{port}" if ":" in host else f"{host}:{port}"
        with contextlib.ExitStack() as on_error:
            stream = on_error.enter_context(socket.create_connection(self._address, TIMEOUT))
            stream.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            stream.sendall(f"CONNECT {target} HTTP/1.1\r\nHost: {target}\r\n{self._authorization}\r\n".encode())
            with http.client.HTTPResponse(stream, method="CONNECT") as response:
                try:
                    response.begin()
                except http.client.HTTPException as error:
                    raise OSError("the proxy did not answer with HTTP; check DRIGS_PROXY") from error
            if response.status // 100 != 2:
                raise OSError(f"the proxy answered {response.status} {response.reason}; check DRIGS_PROXY")
            on_error.pop_all()
            return stream


def is_direct(host: str) -> bool:
    """Whether `host` matches a domain or network in NO_PROXY."""
    rules = os.environ.get("NO_PROXY") or os.environ.get("no_proxy") or ""
    return any(_matches(host, rule.strip()) for rule in rules.split(",") if rule.strip())


def _matches(host: str, rule: str) -> bool:
    try:
        return ipaddress.ip_address(host) in ipaddress.ip_network(rule, strict=False)
    except ValueError:
        return rule == "*" or f".{host}".endswith(f".{rule.lstrip('.').lower()}")

"""HTTP with whichever controller answers."""

from __future__ import annotations

import contextlib
import http.client
import ipaddress
import json
import os
import re
import ssl
import time
import uuid
import warnings
from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import Any, NamedTuple, TypeVar
from urllib.parse import urlencode, urlsplit

from drigs.errors import DrigsError, Unavailable, Unreachable, of_status
from drigs.login import KnownCluster, SavedUrls
from drigs.proxy import Proxy, is_direct
from drigs.resolver import HEAD_START, LookupPending, connect, resolve

Query = Mapping[str, str | float | bool | None]
T = TypeVar("T")

#: Seconds. Whoever does not even take the call by then is left for the next controller …
CONNECT = 3.0
#: … as is whoever says nothing for so long.
SILENCE = 10.0
#: Seconds to wait for DNS when there is no other controller to try.
LOOKUP_TIMEOUT = 30.0
#: Between two rounds through all controllers, none of which could answer.
PAUSE = 0.2
#: How to ask for server-sent events.
EVENTS = {"Accept": "text/event-stream"}
#: Seconds. Where there is nothing to tell, the server sends a sign of life more often.
QUIET = 60.0
#: The header that makes a write take effect once, and never after a later one.
WRITE_KEY = "Drigs-Write-Key"
#: A token that ends with the fingerprints of its cluster's CAs.
PINNED_TOKEN = re.compile(r"drigs_.+_[0-9a-f]{64}(-[0-9a-f]{64})+")
CA_REMEDY = "set DRIGS_TLS_CA to a file with the output of `drigs cluster ca`"


class NotSent(Unreachable):
    """What was asked for certainly did not arrive."""


class OlderCluster(NotSent):
    """The controller belongs to an older cluster than the login has seen."""


class Answer(NamedTuple):
    """What JSON said, and where the next page of it begins, if there is one."""

    said: Any
    next_cursor: str | None
    is_relayed: bool


class Transport:
    def __init__(self, urls: Iterable[str], token: str | None, ca: str | None, patience: float, proxy: str | None = None) -> None:
        self.proxy = Proxy(proxy) if proxy else None
        self.urls = [_checked(url) for url in urls]
        self.saved: SavedUrls | None = None
        self.token = token
        self.ca = ca and os.path.abspath(ca)
        if token and PINNED_TOKEN.fullmatch(token) and (plain := [url for url in self.urls if _leaves_in_plain_text(url)]):
            raise ValueError(f"this token's cluster uses TLS, so it is not sent to {plain[0]}; write https://, and {CA_REMEDY}")
        self.patience = patience
        self._client_id = uuid.uuid4()
        is_encrypted = any(url.startswith("https") for url in self.urls)
        self._trust = ssl.create_default_context(cafile=ca or None) if is_encrypted else None

    def read(self, method: str, path: str, **how: Any) -> Answer:
        """The answer, once all of it is here. Half of one counts as none. `how` is what `_first` takes."""
        return self._first(_whole, method, path, **how)

    def open(self, method: str, path: str, **how: Any) -> http.client.HTTPResponse:
        """An answer that comes bit by bit. `how` is what `_first` takes."""
        return self._first(lambda answer: answer, method, path, **how)

    def _first(
        self,
        take: Callable[[http.client.HTTPResponse], T],
        method: str,
        path: str,
        *,
        query: Query | None = None,
        body: object = None,
        content: bytes | Iterable[bytes] | None = None,
        headers: Mapping[str, str] | None = None,
        twice: bool = True,
        silence: float = SILENCE,
        patience: float | None = None,
    ) -> T:
        """What `take` makes of the answer, from the first controller that has one.

        What must not be done `twice` is asked again only if it certainly did not arrive.
        """
        said = _said(query or {})
        target = path + (f"?{urlencode(said)}" if said else "")
        headers = {"Accept": "application/json", "Connection": "close", **self._identity(), **(headers or {})}
        if body is not None:
            headers["Content-Type"] = "application/json"
            content = json.dumps(body).encode()
        if method != "GET":
            headers[WRITE_KEY] = f"{uuid.uuid4()} {self._client_id} {time.monotonic_ns()}"
        started = time.monotonic()
        deadline = started + (self.patience if patience is None else patience)
        urls = self.urls
        failure: Unreachable | Unavailable | None = None
        while True:
            pause = PAUSE
            unresolved = []
            for url in urls:
                try:
                    answer = self._ask_in_order(take, url, method, target, content, headers, silence)
                except LookupPending as error:
                    unresolved.append(url)
                    failure = failure or NotSent(f"cannot connect to {url}: {error}")
                except (Unreachable, Unavailable) as error:
                    if not twice and not isinstance(error, NotSent):
                        raise
                    failure = failure if isinstance(failure, OlderCluster) else error
                    pause = max(pause, error.retry_after if isinstance(error, Unavailable) else 0)
                else:
                    if self.saved and self.saved.refresh():
                        self._reload_urls()
                    self._prefer(url)
                    return answer
            self._reload_urls()
            if time.monotonic() + pause < deadline:
                urls = self.urls
            elif unresolved and time.monotonic() < started + CONNECT:
                # Each controller gets one attempt, even with no patience at all.
                urls, pause = unresolved, HEAD_START
            else:
                raise failure or NotSent("no controller URL is set; pass `url` or set DRIGS_URL")
            time.sleep(pause)

    def _ask_in_order(
        self,
        take: Callable[[http.client.HTTPResponse], T],
        url: str,
        method: str,
        target: str,
        content: bytes | Iterable[bytes] | None,
        headers: dict[str, str],
        silence: float,
    ) -> T:
        """Sends a request. If a concurrent write has overtaken it, sends it again as a new client."""
        try:
            return self._ask(take, url, method, target, content, headers, silence)
        except Unavailable as error:
            if error.reason != "SUPERSEDED":
                raise
        headers[WRITE_KEY] = f"{headers[WRITE_KEY].split()[0]} {uuid.uuid4()} 0"
        return self._ask(take, url, method, target, content, headers, silence)

    def _ask(
        self,
        take: Callable[[http.client.HTTPResponse], T],
        url: str,
        method: str,
        target: str,
        content: bytes | Iterable[bytes] | None,
        headers: Mapping[str, str],
        silence: float,
    ) -> T:
        if known := self.saved.cluster if self.saved else None:
            headers = {**headers, known.HEADER: known.header()}
        connection = self._connection(url)
        try:
            if self.proxy and not is_direct(connection.host):
                connection.sock = self.proxy.connect(connection.host, connection.port)
            else:
                addresses = resolve((connection.host, connection.port), HEAD_START if len(self.urls) > 1 else LOOKUP_TIMEOUT)
                connection.sock = connect(addresses, CONNECT)
            if isinstance(connection, http.client.HTTPSConnection):
                trust = self._trust or ssl.create_default_context()
                connection.sock = trust.wrap_socket(connection.sock, server_hostname=connection.host)
        except LookupPending:
            raise
        except ssl.SSLCertVerificationError as error:
            raise NotSent(f"cannot connect to {url}: {error}; check the host name, and {CA_REMEDY}") from error
        except OSError as error:
            raise NotSent(f"cannot connect to {url}: {error}") from error
        try:
            connection.sock.settimeout(silence)
            # A server that refuses an upload responds and closes the connection before the body is complete.
            with contextlib.suppress(ConnectionError, ssl.SSLEOFError):
                connection.request(method, urlsplit(url).path.rstrip("/") + target, content, dict(headers))
            answer = connection.getresponse()
            cluster = answer.headers.get(KnownCluster.HEADER)
            # An error without the header can be a reverse proxy's.
            if known and cluster != known.REFUSED and (cluster or answer.status < 400):
                known.observe(headers[known.HEADER], cluster)
            if answer.status < 400:
                for warning in answer.headers.get_all("Drigs-Warning", ()):
                    warnings.warn(warning, stacklevel=1)
                return take(answer)
            detail, reason = _problem(answer)
        except (OSError, http.client.HTTPException) as error:
            connection.close()
            raise Unreachable(f"lost the connection to {url}: {error}") from error
        except DrigsError:
            connection.close()
            raise
        if cluster == KnownCluster.REFUSED:
            raise OlderCluster(f"cannot use {url}: {detail}")
        refusal = of_status(answer.status, detail, float(answer.headers.get("Retry-After") or 0))
        refusal.reason = reason
        raise refusal

    def _connection(self, url: str) -> http.client.HTTPConnection:
        parts = urlsplit(url)
        if parts.scheme == "https":
            return http.client.HTTPSConnection(parts.hostname or "", parts.port, timeout=CONNECT, context=self._trust)
        return http.client.HTTPConnection(parts.hostname or "", parts.port, timeout=CONNECT)

    def _identity(self) -> dict[str, str]:
        return {"Authorization": f"Bearer {self.token}"} if self.token else {}

    def _reload_urls(self) -> None:
        if self.saved:
            self.urls = [_checked(url) for url in self.saved.read()]

    def _prefer(self, url: str) -> None:
        if url in self.urls[1:]:
            self.urls = [url, *(it for it in self.urls if it != url)]


def _checked(url: str) -> str:
    url = url.strip() if "://" in url else f"http://{url.strip()}"
    parts = urlsplit(url)
    if parts.scheme not in ("http", "https") or not parts.hostname:
        raise ValueError(f"{url!r} is not a valid controller URL; use the form http://host:8000")
    return url


def is_loopback(host: str) -> bool:
    try:
        address = ipaddress.ip_address(host)
    except ValueError:
        return host == "localhost"
    return address.is_loopback or address.is_unspecified


def is_relayed(answer: http.client.HTTPResponse) -> bool:
    """Whether a reverse proxy has passed the answer on. A controller sends neither header."""
    return "Server" in answer.headers or "Via" in answer.headers


def _leaves_in_plain_text(url: str) -> bool:
    parts = urlsplit(url)
    return parts.scheme == "http" and not is_loopback(parts.hostname or "")


def _said(query: Query) -> dict[str, str]:
    words = {True: "true", False: "false"}
    return {name: words[it] if isinstance(it, bool) else str(it) for name, it in query.items() if it is not None}


def _whole(answer: http.client.HTTPResponse) -> Answer:
    with answer:
        text = answer.read()
    try:
        return Answer(None if answer.status == 204 else json.loads(text), answer.headers.get("X-Next-Cursor"), is_relayed(answer))
    except ValueError as error:
        raise http.client.HTTPException(f"the response is not valid JSON: {error}") from error


def _problem(answer: http.client.HTTPResponse) -> tuple[str, str | None]:
    text = answer.read().decode(errors="replace")
    try:
        problem: Any = json.loads(text)
        return str(problem["detail"]), problem.get("reason")
    except (ValueError, KeyError, TypeError):
        return text.strip() or f"{answer.status} {answer.reason}", None


def event_lines(answer: http.client.HTTPResponse) -> Iterator[list[str]]:
    """Yields lists of the output lines in server-sent events. Raises `EOFError` unless the event `end` follows them."""
    for text in _blocks(answer, b"\n\n"):
        # Each event has at most one line of data. Comments keep the connection alive.
        text, found, rest = f"\n{text}".partition("\nevent: ")
        yield re.findall("\ndata: ?(.*)", text)
        if found:
            if rest.startswith("end\n"):
                return
            break
    raise EOFError


def text_lines(answer: http.client.HTTPResponse) -> Iterator[list[str]]:
    """Like `event_lines`, for plain text. As the server does for events, drops text that a carriage return overwrites."""
    for text in _blocks(answer, b"\n", keeps_rest=True):
        lines = text.removesuffix("\n").split("\n")
        yield [it.rstrip("\r").rpartition("\r")[2] for it in lines] if "\r" in text else lines


def _blocks(answer: http.client.HTTPResponse, end: bytes, keeps_rest: bool = False) -> Iterator[str]:
    """Yields the text that has arrived, up to the last `end`. Raises `EOFError` if the connection fails."""
    pending = bytearray()
    try:
        while data := answer.read1(1 << 16):
            pending += data
            if (found := pending.rfind(end, -len(data) - 1)) >= 0:
                yield pending[: found + len(end)].decode(errors="replace")
                del pending[: found + len(end)]
    except (OSError, http.client.HTTPException) as error:
        raise EOFError from error
    if pending and keeps_rest:
        yield pending.decode(errors="replace")

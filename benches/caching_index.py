"""A local package index that adds PyPI's caching headers, for machines whose mirror sends none."""

import contextlib
import functools
import json
import shutil
import threading
import time
import zlib
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from urllib.parse import urljoin, urlsplit
from urllib.request import Request, urlopen

UPSTREAM = "https://pypi.org"
JSON = "application/vnd.pypi.simple.v1+json"
#: Stands for the round trip to PyPI's nearest server, in seconds.
LATENCY = 0.02
TIMEOUT = 120
#: The upstream URL of each file that a page has listed, by its path.
files: dict[str, str] = {}


@functools.cache
def page(path: str) -> tuple[bytes, str]:
    """Returns a package's page, whose links lead to this server, and its ETag."""
    with urlopen(Request(UPSTREAM + path, headers={"Accept": JSON}), timeout=TIMEOUT) as response:
        project = json.load(response)
    for file in project["files"]:
        url = urljoin(UPSTREAM + path, file["url"])
        file["url"] = urlsplit(url).path
        files[file["url"]] = url
    body = json.dumps(project).encode()
    return body, f'"{zlib.crc32(body)}"'


class Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True

    def do_GET(self) -> None:
        time.sleep(LATENCY)
        if self.path.startswith("/simple/"):
            self.send_page()
        else:
            self.send_file()

    do_HEAD = do_GET

    def send_page(self) -> None:
        body, tag = page(self.path)
        status, body = (304, b"") if self.headers["If-None-Match"] == tag else (200, body)
        # PyPI allows ten minutes. With 0, each job revalidates each page, as a job after a longer pause does.
        self.start(status, {"Content-Type": JSON, "Content-Length": str(len(body)), "ETag": tag, "Cache-Control": "max-age=0"})
        self.wfile.write(body)

    def send_file(self) -> None:
        file = self.path.removesuffix(".metadata")
        ranges = {"Range": self.headers["Range"]} if "Range" in self.headers else {}
        request = Request(files[file] + self.path.removeprefix(file), headers=ranges, method=self.command)
        with urlopen(request, timeout=TIMEOUT) as response:
            kept = {it: response.headers[it] for it in ("Content-Length", "Content-Range", "Accept-Ranges") if it in response.headers}
            self.start(response.status, {**kept, "Cache-Control": "max-age=365000000, immutable"})
            shutil.copyfileobj(response, self.wfile, 1 << 20)

    def start(self, status: int, headers: dict[str, str]) -> None:
        self.send_response_only(status)
        for header in {**headers, "Date": self.date_time_string()}.items():
            self.send_header(*header)
        self.end_headers()


class Server(ThreadingHTTPServer):
    request_queue_size = 1024


@contextlib.contextmanager
def serve(port: int) -> Iterator[str]:
    """Yields the URL of the index."""
    with Server(("127.0.0.1", port), Handler) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        try:
            yield f"http://127.0.0.1:{server.server_port}/simple"
        finally:
            server.shutdown()

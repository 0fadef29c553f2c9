"""A controller that answers what a test says, for what a real one does only when it fails."""

from __future__ import annotations

import json
import ssl
import threading
from http.server import BaseHTTPRequestHandler, HTTPServer
from typing import Any, NamedTuple


class Request(NamedTuple):
    method: str
    target: str
    headers: dict[str, str]
    body: bytes


class Fake:
    """Gives one of `answers` after another: (status, body) or (status, body, headers), where a body is text or JSON. None hangs
    up instead. It has no gRPC port, so files arrive over HTTP.
    """

    def __init__(self, *answers: tuple[Any, ...] | None, certificate: tuple[str, str] | None = None) -> None:
        self.requests: list[Request] = []
        left = list(answers)
        fake = self

        class Handler(BaseHTTPRequestHandler):
            def answer(self) -> None:
                if self.path == "/v1/cluster":
                    self.send_response(200)
                    self.end_headers()
                    self.wfile.write(b'{"members": []}')
                    return
                body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
                while self.headers.get("Transfer-Encoding") == "chunked":
                    chunk = self.rfile.read(int(self.rfile.readline(), 16) + 2)[:-2]
                    if not chunk:
                        break
                    body += chunk
                fake.requests.append(Request(self.command, self.path, dict(self.headers), body))
                answer = left.pop(0)
                if answer is None:
                    return self.connection.close()
                status, body, *headers = answer
                self.send_response(status)
                for name, value in headers[0].items() if headers else ():
                    self.send_header(name, value)
                self.end_headers()
                self.wfile.write((body if isinstance(body, str) else json.dumps(body)).encode())

            do_GET = do_POST = answer

            def log_message(self, *_: object) -> None:
                pass

        self._server = HTTPServer(("127.0.0.1", 0), Handler)
        self.url = f"{'https' if certificate else 'http'}://127.0.0.1:{self._server.server_port}"
        if certificate:
            context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
            context.load_cert_chain(*certificate)
            self._server.socket = context.wrap_socket(self._server.socket, server_side=True)
        self._thread = threading.Thread(target=self._server.serve_forever, args=(0.01,))

    def __enter__(self) -> Fake:
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._server.shutdown()
        self._thread.join()
        self._server.server_close()

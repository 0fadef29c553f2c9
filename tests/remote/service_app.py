"""The HTTP server that test_services.py runs as a job. The first path segment selects its behaviour."""

import json
import os
import time
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

events = []


class Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    health = 200
    is_reused = False

    def do_GET(self):
        _, action, self.argument, *_ = f"{self.path}/".split("/")
        getattr(self, f"on_{action}", self.describe)()
        self.is_reused = True

    def do_POST(self):
        self.do_GET()

    def log_message(self, *_):
        pass

    def head(self, status, **headers):
        self.send_response(status)
        for name, value in headers.items():
            self.send_header(name.replace("_", "-"), value)
        self.end_headers()

    def describe(self, **extra):
        headers = {name.lower(): value for name, value in self.headers.items()}
        seen = {"path": self.path, "headers": headers, "pid": os.getpid(), "peer": self.client_address[1], "events": events}
        seen["prefix"] = os.environ.get("DRIGS_SERVICE_PREFIX")
        body = json.dumps(seen).encode()
        self.head(200, content_length=len(body), content_type="text/plain", **extra)
        self.wfile.write(body)

    def on_v1(self):
        """Behaves like a model: returns the request's body, and the job in a header."""
        body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
        self.head(200, content_length=len(body), x_job=os.environ["DRIGS_JOB_ID"], x_path=self.path)
        self.wfile.write(body)

    def on_last(self):
        self.describe(connection="close")

    def on_stale(self) -> None:
        """Behaves like a server whose keep-alive time ends just as a request arrives."""
        if self.is_reused:
            self.on_close()
        else:
            self.describe()

    def on_health(self):
        Handler.health = int(self.argument or Handler.health)
        self.head(Handler.health, content_length=0)

    def on_redirect(self):
        self.head(302, content_length=0, location="/login", set_cookie="a=b; Path=/", clear_site_data='"*"', connection="x-hop", x_hop="1")

    def on_echo(self):
        self.head(200, transfer_encoding="chunked")
        size = None
        while size != 0:
            line = self.rfile.readline()
            size = int(line, 16)
            self.wfile.write(line + self.rfile.read(size + 2))

    def on_upgrade(self):
        self.head(101, connection="Upgrade", upgrade=self.headers["Upgrade"])
        self.on_wait()

    def on_quiet(self):
        self.head(200, transfer_encoding="chunked")
        self.on_wait()

    def on_wait(self):
        """Echoes raw bytes until the gateway closes the connection."""
        events.append(f"waiting {self.path}")
        try:
            while data := self.rfile.read1():
                self.wfile.write(data)
        finally:
            self.on_close()

    def on_flood(self):
        self.head(200)
        try:
            for _ in range(1024):
                self.wfile.write(bytes(1 << 20))
                time.sleep(0.01)
        except OSError:
            self.on_close()

    def on_truncate(self):
        self.head(200, transfer_encoding="chunked")
        self.wfile.write(b"1\r\na\r\n")
        time.sleep(0.5)
        self.on_close()

    def on_close(self):
        events.append(f"closed {self.path}")
        self.close_connection = True


if __name__ == "__main__":
    ThreadingHTTPServer.request_queue_size = 512
    ThreadingHTTPServer(("127.0.0.1", int(os.environ["DRIGS_SERVICE_PORT"])), Handler).serve_forever()

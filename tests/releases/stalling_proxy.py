"""A proxy that stalls chosen gRPC calls between a worker and a controller without TLS.

A worker's transfers share one connection, so a slow link could not hold some of them while others finish. This proxy drops the
HTTP/2 frames (RFC 9113, section 4.1) of single streams instead.
"""

import contextlib
import socket
import socketserver
import threading

PREFACE_BYTES, HEADER_BYTES, MAX_MARKER_BYTES = 24, 9, 64
DATA, HEADERS, SETTINGS = 0, 1, 4
# SETTINGS_HEADER_TABLE_SIZE = 0. Without that table, no later header refers to a dropped trailer.
NO_HEADER_TABLE = bytes([0, 1, 0, 0, 0, 0])


class StallingProxy(socketserver.ThreadingTCPServer):
    """Connects every CONNECT request to `controller`, on whose host it listens. Use it in a `with` statement.

    `url` is the value for `DRIGS_PROXY`. `stalled` has the names of the markers that have stalled a call.
    """

    daemon_threads = True
    request_queue_size = 64

    def __init__(self, controller):
        host, port = controller.split(":")
        super().__init__((host, 0), Tunnel)
        self.target, self.url = (host, int(port)), f"http://{host}:{self.server_address[1]}"
        self.markers, self.stalled = {}, set()
        threading.Thread(target=self.serve_forever, daemon=True).start()

    def __exit__(self, *_):
        self.shutdown()
        self.server_close()

    def stall(self, name, marker):
        """Withholds the rest of each request or response that contains the bytes `marker`."""
        assert len(marker) <= MAX_MARKER_BYTES
        self.markers = self.markers | {name: marker}

    def clear(self):
        """Lets new calls pass. Stalled calls never resume."""
        self.markers = {}


class Tunnel(socketserver.StreamRequestHandler):
    disable_nagle_algorithm = True

    def handle(self):
        with contextlib.suppress(OSError), socket.create_connection(self.server.target) as controller, controller.makefile("rb") as replies:
            controller.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            while self.rfile.readline().strip():
                pass
            self.wfile.write(b"HTTP/1.1 200 OK\r\n\r\n")
            controller.sendall(self.rfile.read(PREFACE_BYTES))
            backward = threading.Thread(target=self.forward, args=(replies, self.connection), daemon=True)
            backward.start()
            self.forward(self.rfile, controller)
            backward.join()

    def forward(self, source, destination):
        stalled, tails = set(), {}
        with contextlib.suppress(OSError):
            for kind, flags, stream, body in read_frames(source):
                if kind == SETTINGS and body:
                    body += NO_HEADER_TABLE
                if kind == DATA:
                    # A marker can span two frames.
                    data = tails.get(stream, b"") + body
                    tails[stream] = data[-MAX_MARKER_BYTES:]
                    if names := [name for name, marker in self.server.markers.items() if marker in data]:
                        stalled.add(stream)
                        self.server.stalled.update(names)
                if stream not in stalled or kind not in (DATA, HEADERS):
                    destination.sendall(len(body).to_bytes(3, "big") + bytes([kind, flags]) + stream + body)
        with contextlib.suppress(OSError):
            destination.shutdown(socket.SHUT_RDWR)


def read_frames(source):
    """Yields the type, flags, stream id and payload of each complete frame."""
    while len(header := source.read(HEADER_BYTES)) == HEADER_BYTES:
        length = int.from_bytes(header[:3], "big")
        if len(body := source.read(length)) == length:
            yield header[3], header[4], header[5:], body

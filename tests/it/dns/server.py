"""A DNS server for tests, on 127.0.0.1:53.

A file named after a host holds its IPv4 address and the delay of the answer in seconds. Queries for other hosts get no answer.
"""

import socket
import socketserver
import struct
import time
from pathlib import Path

HEADER_BYTES = 12
TYPE_A = b"\0\1"


class Handler(socketserver.BaseRequestHandler):
    def handle(self) -> None:
        query, reply_socket = self.request
        labels, end = [], HEADER_BYTES
        while length := query[end]:
            labels.append(query[end + 1 : end + 1 + length].decode())
            end += 1 + length
        try:
            address, delay = Path(".".join(labels)).read_text().split()
        except FileNotFoundError:
            return
        time.sleep(float(delay))
        has_answer = query[end + 1 : end + 3] == TYPE_A
        reply = query[:2] + struct.pack(">5H", 0x8180, 1, has_answer, 0, 0) + query[HEADER_BYTES : end + 5]
        if has_answer:
            reply += struct.pack(">3HIH", 0xC000 | HEADER_BYTES, 1, 1, 0, 4) + socket.inet_aton(address)
        reply_socket.sendto(reply, self.client_address)


with socketserver.ThreadingUDPServer(("127.0.0.1", 53), Handler) as server:
    print("listening", flush=True)
    server.serve_forever()

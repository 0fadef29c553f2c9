#!/usr/bin/env python3
"""Measures what waking adds to a server's own start, and what the gateway and nginx add to the time to the first token.

Needs nginx. DRIGS_BIN names the program. Exits with 1 if a result misses its target.
"""

from __future__ import annotations

import argparse
import http.client
import statistics
import subprocess
import sys
import time
from pathlib import Path
from urllib.parse import urlsplit

sys.path.insert(0, str(Path(__file__).resolve().parents[1] / "tests/support"))
from drigs_testing import TIMEOUT, Lab, reserved_address

MAX_WAKE_SECONDS = 0.3
#: Sends one event at once, like a model that takes no time. The argument delays its start.
SERVER = """
import http.server, os, sys, time
class Handler(http.server.BaseHTTPRequestHandler):
    protocol_version, disable_nagle_algorithm = "HTTP/1.1", True
    def log_message(self, *_): pass
    def do_POST(self):
        self.rfile.read(int(self.headers["Content-Length"]))
        self.wfile.write(b"HTTP/1.1 200 OK\\r\\nTransfer-Encoding: chunked\\r\\n\\r\\n9\\r\\ndata: a\\n\\n\\r\\n")
        self.wfile.write(b"0\\r\\n\\r\\n")
time.sleep(float(sys.argv[1]))
http.server.ThreadingHTTPServer(("127.0.0.1", int(os.environ["DRIGS_SERVICE_PORT"])), Handler).serve_forever()
"""
NGINX = """
daemon off; master_process off; user root; pid nginx.pid; error_log stderr; events {}
http {
    access_log off;
    client_body_temp_path .; proxy_temp_path .; fastcgi_temp_path .; uwsgi_temp_path .; scgi_temp_path .;
    upstream model { server %s; keepalive 8; }
    server {
        listen %s;
        location / { proxy_pass http://model; proxy_http_version 1.1; proxy_set_header Connection ""; proxy_buffering off; }
    }
}
"""


def first_token(connection: http.client.HTTPConnection, model: str, token: str) -> float:
    """Returns the seconds from sending a request to its first event."""
    started = time.monotonic()
    connection.request("POST", "/v1/chat/completions", f'{{"model": "{model}"}}'.encode(), {"Authorization": f"Bearer {token}"})
    response = connection.getresponse()
    line = response.readline()
    seconds = time.monotonic() - started
    assert line == b"data: a\n", line
    response.read()
    return seconds


def first_answer(address: str, model: str, token: str) -> float:
    """Returns the seconds until a server that may not listen yet has answered."""
    started = time.monotonic()
    while time.monotonic() - started < TIMEOUT:
        connection = http.client.HTTPConnection(address, timeout=TIMEOUT)
        try:
            first_token(connection, model, token)
            return time.monotonic() - started
        except ConnectionRefusedError:
            time.sleep(0.002)
        finally:
            connection.close()
    raise TimeoutError(f"{address} does not listen")


def start_by_hand(lab: Lab, address: str, delay: float) -> subprocess.Popen[str]:
    process: subprocess.Popen[str] = lab.spawn(sys.executable, "-c", SERVER, delay, env={"DRIGS_SERVICE_PORT": address.split(":")[1]})
    return process


def submit(lab: Lab, model: str, sleep_after: str, delay: float) -> tuple[int, str]:
    """Returns the job, and the gateway of a follower, whose requests take the longest path."""
    job = lab.submit("-G", 1, "--model", model, "--sleep-after", sleep_after, "--", sys.executable, "-c", SERVER, delay)
    follower = int(lab.json("status")["leader"]) % len(lab.controllers)
    return job, urlsplit(lab.json("services", model)[0]["urls"][follower]).netloc


def waking(lab: Lab, delay: float, runs: int) -> bool:
    job, gateway = submit(lab, "cold", "1s", delay)
    own, woken = [], []
    for _ in range(runs):
        lab.wait_for_state(job, "PENDING")
        with reserved_address() as address:
            server = start_by_hand(lab, address, delay)
            own.append(first_answer(address, "cold", ""))
            server.kill()
        woken.append(first_answer(gateway, "cold", lab.secret))
    lab.drigs("cancel", job)
    added = statistics.median(woken) - statistics.median(own)
    print(f"start by hand {statistics.median(own):.3f} s, by a request {statistics.median(woken):.3f} s (at most {max(woken):.3f} s)")
    print(f"waking adds {added:.3f} s; the target is {MAX_WAKE_SECONDS} s")
    return added <= MAX_WAKE_SECONDS


def proxying(lab: Lab, requests: int) -> None:
    _, gateway = submit(lab, "warm", "1h", 0)
    with reserved_address() as direct, reserved_address() as nginx:
        start_by_hand(lab, direct, 0)
        first_answer(direct, "warm", "")
        (lab.dir / "nginx.conf").write_text(NGINX % (direct, nginx))
        lab.spawn("nginx", "-p", lab.dir, "-c", "nginx.conf", "-e", "stderr")
        addresses = {"direct": direct, "nginx": nginx, "gateway": gateway}
        for address in addresses.values():
            first_answer(address, "warm", lab.secret)
        connections = {name: http.client.HTTPConnection(address, timeout=TIMEOUT) for name, address in addresses.items()}
        rounds = [{name: first_token(it, "warm", lab.secret) for name, it in connections.items()} for _ in range(requests)]
    medians = {name: 1000 * statistics.median(it[name] for it in rounds) for name in addresses}
    by_nginx, by_gateway = (medians[name] - medians["direct"] for name in ("nginx", "gateway"))
    print(f"first token after {medians['direct']:.2f} ms; nginx adds {by_nginx:.2f} ms, the gateway {by_gateway:.2f} ms", end="")
    print(f" ({by_gateway / by_nginx:.1f} times as much)")


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.ArgumentDefaultsHelpFormatter)
    parser.add_argument("--start-seconds", type=float, default=1.0, help="how long the server takes to load")
    parser.add_argument("--runs", type=int, default=9, help="number of measured starts")
    parser.add_argument("--requests", type=int, default=1000, help="number of measured requests on each path")
    args = parser.parse_args()
    if min(args.runs, args.requests) < 1 or args.start_seconds < 0:
        parser.error("--runs and --requests must be at least 1, and --start-seconds at least 0")
    with Lab("--workers", "1") as lab:
        meets_target = waking(lab, args.start_seconds, args.runs)
        proxying(lab, args.requests)
    return 0 if meets_target else 1


if __name__ == "__main__":
    sys.exit(main())

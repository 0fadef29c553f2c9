"""Services whose only thread works on a request for longer than a readiness check may take."""

from drigs_testing import wait_for
from test_services import GatewayTest, wait_until_ready

# `HTTPServer` has one thread, and five places in its listen queue. The request for /generate ends when the file `done` exists.
SERVER = """
import http.server, os, time
class Handler(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        while self.path == "/generate" and not os.path.exists("done"):
            time.sleep(0.1)
        self.send_response(200)
        self.end_headers()
        self.wfile.write(str(os.getpid()).encode())
http.server.HTTPServer(("127.0.0.1", int(os.environ["DRIGS_SERVICE_PORT"])), Handler).serve_forever()
"""


class BusyServices(GatewayTest):
    def start_long_request(self, name: str, *flags: str, tasks: int = 1) -> str:
        """Starts a service, and returns its URL once one task is busy."""
        cluster, self.token = self.cluster, self.cluster.secret
        directory = cluster.workers[0].dir / name
        directory.mkdir()
        self.done = directory / "done"
        cluster.submit("--service", name, "--chdir", directory, "--array", f"1-{tasks}", *flags, "--", "python3", "-c", SERVER)
        # The leader's view of the tasks is the one that `drigs services` shows.
        url = wait_until_ready(cluster, name, tasks)["urls"][cluster.leader().id - 1]
        self.long = self.send(f"{url}generate")
        wait_for("a busy task", lambda: "is busy" in (cluster.json("services", name)[0]["problem"] or ""))
        self.assertEqual(cluster.json("services", name)[0]["ready"], tasks)
        return url

    def test_a_request_waits_for_the_only_task(self) -> None:
        for name, flags in ("http", ["--ready-path", "/health"]), ("tcp", []):
            with self.subTest(name):
                url = self.start_long_request(name, *flags)
                waiting = self.send(url)
                self.done.touch()
                self.assertEqual((self.long.getresponse().status, waiting.getresponse().status), (200, 200))
                wait_for("the task to be idle", lambda name=name: self.cluster.json("services", name)[0]["problem"] is None)

    def test_requests_avoid_a_busy_task(self) -> None:
        url = self.start_long_request("pair", "--ready-path", "/health", tasks=2)
        [idle] = {self.get(url) for _ in range(6)}
        self.done.touch()
        self.assertNotEqual(int(self.long.getresponse().read()), idle)

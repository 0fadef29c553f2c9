"""Services: jobs that are reached through the controllers' gateways."""

import contextlib
import http.client
import json
import os
import signal
import socket
import ssl
import sys
from urllib.parse import urlsplit

from cluster import ClusterTest
from drigs_testing import DRIGS, ROOT, TIMEOUT, wait_for

sys.path.append(str(ROOT / "tests/dashboard"))
from browser import Browser

APP = ["--", "python3", "-c", (ROOT / "tests/remote/service_app.py").read_text()]
UPGRADE = {"Connection": "Upgrade", "Upgrade": "websocket"}


def serve(cluster, name, *flags, ready=1, gateways=0, **options):
    """Submits the test application, and returns its entry in `drigs services` once it is ready."""
    cluster.submit("--service", name, *flags, *APP, **options)
    return wait_until_ready(cluster, name, ready, gateways)


def wait_until_ready(cluster, name, count=1, gateways=0):
    """Returns an entry with at least `gateways` URLs. An entry lacks the URL of a controller that answers late."""

    def entries():
        return [it for it in cluster.json("services", name) if it["ready"] == count and len(it["urls"]) >= gateways]

    return wait_for(f"{count} ready tasks of {name}", entries)[0]


class GatewayTest(ClusterTest):
    token = ""

    def send(self, url, token=None, method="GET", headers=None, body=None):
        """Sends a request, and returns the connection. An empty `token` sends none."""
        parts = urlsplit(url)
        if parts.scheme == "https":
            context = ssl.create_default_context(cafile=self.cluster.ca)
            connection = http.client.HTTPSConnection(parts.netloc, timeout=TIMEOUT, context=context)
        else:
            connection = http.client.HTTPConnection(parts.netloc, timeout=TIMEOUT)
        self.addCleanup(connection.close)
        token = self.token if token is None else token
        connection.putrequest(method, url.split(parts.netloc, 1)[1])
        for name, value in {**({"Authorization": f"Bearer {token}"} if token else {}), **(headers or {})}.items():
            connection.putheader(name, value)
        if body is not None:
            connection.putheader("Content-Length", len(body))
        connection.endheaders(body)
        return connection

    def request(self, url, **options):
        return self.enterContext(self.send(url, **options).getresponse())

    def get(self, url, status=200, **options):
        response = self.request(url, **options)
        body = response.read()
        self.assertEqual(response.status, status, body)
        return json.loads(body)

    def refused(self, status, text, url, **options):
        self.assertIn(text, self.get(url, status, **options)["detail"])

    def wait_until_served(self, url, **options):
        wait_for(f"{url} to respond", lambda: self.request(url, **options).status == 200)


class Proxying(GatewayTest):
    options = {"tls": True}

    @classmethod
    def setUpClass(cls):
        super().setUpClass()
        cls.token, cls.bob = cls.cluster.token("ann"), cls.cluster.token("bob")
        cls.urls = serve(cls.cluster, "app", "--port", 9000, gateways=3, token=cls.token)["urls"]
        cls.url = cls.urls[0]
        cls.api = f"{cls.cluster.controllers[0].url}/v1"

    def wait_for_event(self, event):
        wait_for(event, lambda: event in self.get(self.url)["events"])

    def sign_in(self, token):
        response = self.request(f"{self.api}/services/ann/app/session", method="POST", token=token)
        self.assertEqual(json.load(response), {"url": self.url})
        cookie, attributes = response.headers["Set-Cookie"].split("; ", 1)
        self.assertEqual(attributes, "Path=/; HttpOnly; SameSite=Strict; Secure")
        return {"Cookie": cookie}

    def test_every_controller_serves_the_listed_url(self):
        self.assertEqual(self.urls, [f"https://10.77.0.{n}:61000/ann/app/" for n in (1, 2, 3)])
        for url in self.urls:
            self.assertEqual(self.get(f"{url}a%2Fb?c=d")["path"], "/a%2Fb?c=d")
        [listed] = [it for it in self.get(f"{self.api}/services") if it["name"] == "app"]
        self.assertEqual((listed["urls"], listed["ready"], listed["problem"]), (self.urls, 1, None))
        self.assertRegex(self.cluster.drigs("services").stdout, rf"app +ann +1 +1/1 +{self.url}")

    def test_a_service_exists_from_its_submission_until_its_job_ends(self):
        url = self.url.replace("app", "held")
        self.assertIn(url, self.cluster.drigs("submit", "--hold", "--service", "held", *APP, token=self.token).stderr)
        self.refused(503, "no task is running", url)
        self.cluster.drigs("cancel", *self.cluster.json("services", "held")[0]["jobs"])
        wait_for("the service to disappear", lambda: self.request(url).status == 404)
        self.refused(404, "drigs services", url)
        self.assertIn("no unfinished job", self.cluster.error("services", "held"))

    def test_only_the_owner_and_admins_may_call(self):
        self.refused(401, "Authorization: Bearer", self.url, token="")
        self.refused(401, "token", self.url, token="wrong")
        self.refused(403, "ann", self.url, token=self.bob)
        self.refused(403, "viewer", self.url, token=self.cluster.token("ann", "viewer"))
        self.refused(403, "worker", self.url, token=(self.cluster.workers[0].data / "token").read_text().strip())
        self.get(self.url, token=self.cluster.secret)
        self.refused(400, "has no `model`", self.url.replace("ann/app/", "v1/jobs"))

    def test_a_shared_service_takes_other_users_tokens_but_not_their_browsers(self):
        url = serve(self.cluster, "shared", "--service-shared", token=self.bob)["urls"][0]
        self.get(url)
        session = f"{self.api}/services/bob/shared/session"
        self.refused(403, "bob", session, method="POST")
        admin = self.sign_in(self.cluster.secret)
        self.refused(403, "only for the services of ann", url, token="", headers=admin)
        self.refused(409, "private window", session, method="POST", token=self.cluster.secret, headers=admin)

    def test_the_cookie_works_only_on_the_gateways_own_pages(self):
        cookie = self.sign_in(self.token)
        self.get(self.url, token="", headers=cookie)
        self.refused(403, "own pages", self.url, token="", headers={**cookie, "Origin": "https://10.77.0.1:9"})
        self.refused(401, "dashboard", self.url, token="", headers={"Cookie": cookie["Cookie"][:-1]})
        self.get(f"{self.api}/jobs", 401, token="", headers=cookie)

    def test_the_job_gets_no_credentials_and_true_forwarding_headers(self):
        sent = {"Cookie": f"a=1; {self.sign_in(self.token)['Cookie']}; b=2", "X-API-Key": self.token, "Connection": "x-hop", "X-Hop": "1"}
        seen = self.get(self.url, headers={**sent, "X-Forwarded-For": "other", "Forwarded": "for=other"})["headers"]
        host = "10.77.0.1:61000"
        forwarded = {"for": "10.77.0.1", "host": host, "proto": "https", "prefix": "/ann/app"}
        expected = {f"x-forwarded-{name}": value for name, value in forwarded.items()}
        self.assertEqual(seen, {"host": host, "accept-encoding": "identity", "cookie": "a=1; b=2", **expected})

    def test_redirects_and_cookies_stay_within_the_service(self):
        self.assertEqual(self.request(f"{self.url[:-1]}?a=b").headers["Location"], "/ann/app/?a=b")
        headers = self.request(f"{self.url}redirect").headers
        values = [headers[name] for name in ("Location", "Set-Cookie", "Clear-Site-Data", "X-Hop")]
        self.assertEqual(values, ["/ann/app/login", "a=b; Path=/ann/app/", None, None])

    def test_both_bodies_stream_at_once(self):
        connection = self.send(f"{self.url}echo", method="POST", headers={"Transfer-Encoding": "chunked"})
        response = connection.getresponse()
        for data in map(os.urandom, (1, 100_000, 1, 0)):
            connection.send(b"%x\r\n%b\r\n" % (len(data), data))
            self.assertEqual(response.read(len(data)), data)
        self.assertEqual(response.read(), b"")

    def test_connections_to_the_job_are_reused(self):
        self.assertLess(len({self.get(self.url)["peer"] for _ in range(10)}), 5)

    def test_a_client_disconnect_reaches_the_job(self):
        for action in ("wait", "quiet", "upgrade"):
            connection = self.send(f"{self.url}{action}/left", headers=UPGRADE if action == "upgrade" else None)
            self.wait_for_event(f"waiting /{action}/left")
            connection.close()
            self.wait_for_event(f"closed /{action}/left")

    def test_revocation_ends_streams_even_if_the_client_does_not_read(self):
        token = self.cluster.token("ann")
        cookie = self.sign_in(token)
        stalled = self.request(f"{self.url}flood/revoked", token=token)
        tunnel = self.send(f"{self.url}upgrade/revoked", token="", headers={**UPGRADE, **cookie})
        self.assertEqual((stalled.status, tunnel.getresponse().status), (200, 101))
        tunnel.sock.sendall(b"x")
        self.assertEqual(tunnel.sock.recv(1), b"x")
        self.cluster.drigs("token", "delete", token.split("_")[1])
        self.wait_for_event("closed /flood/revoked")
        self.wait_for_event("closed /upgrade/revoked")
        self.assertRaises(http.client.IncompleteRead, stalled.read)
        self.refused(401, "revoked", self.url, token="", headers=cookie)

    def test_a_failed_request_is_reported_and_not_repeated(self):
        self.refused(502, "drigs logs", f"{self.url}close", method="POST")
        self.assertEqual(self.get(self.url)["events"].count("closed /close"), 1)
        self.assertRaises(http.client.HTTPException, lambda: self.request(f"{self.url}truncate").read())

    def test_a_get_is_repeated_if_a_reused_connection_closes(self) -> None:
        wait_for("a reused connection", lambda: "closed /stale" in self.get(f"{self.url}stale")["events"])

    def test_a_service_knows_its_prefix_and_can_keep_it(self) -> None:
        self.assertEqual(self.get(self.url)["prefix"], "/ann/app")
        # Without the prefix, this readiness check would fail.
        flags = ["--service-keep-prefix", "--ready-path", "/health/500"]
        url = serve(self.cluster, "kept", *flags, token=self.token)["urls"][0]
        self.wait_until_served(url)
        seen = self.get(f"{url}a%2Fb?c=d")
        self.assertEqual((seen["prefix"], seen["path"]), ("/ann/kept", "/ann/kept/a%2Fb?c=d"))
        self.assertNotIn("x-forwarded-prefix", seen["headers"])

    def test_too_many_headers_are_refused(self):
        self.assertEqual(self.request(self.url, headers={f"x-{n}": "1" for n in range(101)}).status, 431)

    def test_requests_go_to_the_ready_tasks_of_an_array_on_one_worker(self):
        url = serve(self.cluster, "array", "--array", "0-2", "--ready-path", "/health", ready=3, token=self.token)["urls"][0]

        def pids():
            return {self.get(url)["pid"] for _ in range(6)}

        wait_for("all tasks to get requests", lambda: len(pids()) == 3)
        self.request(f"{url}health/500")
        self.assertIn("GET /health returned 500", wait_until_ready(self.cluster, "array", 2)["problem"])
        wait_for("the failing task to get no requests", lambda: len(pids()) == 2)

    def test_an_unsent_request_goes_to_another_task(self):
        self.token = self.cluster.secret
        # The shell keeps the task running after its server has died.
        self.cluster.submit("--service", "pair", "--array", "0-1", "--", "sh", "-c", '"$@"; echo died; sleep 600', "sh", *APP[1:])
        url = wait_until_ready(self.cluster, "pair", 2, gateways=3)["urls"][self.cluster.leader().id - 1]
        pid = self.get(f"{url}last")["pid"]
        os.kill(pid, signal.SIGKILL)
        wait_for("the server to die", lambda: pid not in self.cluster.workers[0].pids())
        self.assertNotIn(pid, [self.get(url, method="POST")["pid"] for _ in range(4)])


class Failover(GatewayTest):
    options = {"controller_args": ["--lease", "3s"]}

    def test_the_url_follows_the_job_and_needs_no_leader(self):
        cluster, self.token = self.cluster, self.cluster.secret
        urls = serve(cluster, "moving", "--port", 9000, "--lost-after", "3s", gateways=3)["urls"]
        first = self.get(urls[0])["pid"]
        cluster.workers[0].destroy()
        cluster.add_worker()
        self.wait_until_served(urls[1])
        self.assertNotEqual(self.get(urls[1])["pid"], first)

        urls = serve(cluster, "staying", "--lost-after", "keep", gateways=3)["urls"]
        survivor = cluster.controllers[cluster.leader().id % 3]
        # Without a leader, the survivor learns nothing more.
        self.wait_until_served(urls[survivor.id - 1])
        for controller in set(cluster.controllers) - {survivor}:
            controller.kill()
        wait_for("the loss of the leader", lambda: self.request(f"{survivor.url}/v1/health").status == 503)
        self.get(urls[survivor.id - 1])
        self.assertEqual(cluster.json("services", "staying")[0]["urls"], [urls[survivor.id - 1]])


class SingleMachine(GatewayTest):
    """`drigs server` without a secret, in the test's private network."""

    options = {"controllers": 0, "workers": 0}

    @contextlib.contextmanager
    def server(self, *flags):
        cluster = self.cluster
        command = ["env", "-u", "DRIGS_TOKEN", DRIGS, "server", "--gpus", "none", "--cpus", 8, "--run-as", "agent", *flags]
        with (cluster.dir / "server.log").open("w") as log:
            process = cluster.spawn(*command, stderr=log)
        try:
            wait_for("the server", lambda: cluster.drigs("jobs", check=False).returncode == 0)
            yield
        finally:
            process.terminate()
            process.wait(TIMEOUT)
            cluster.drigs("worker", "stop-all", "--data-dir", "drigs-data/worker")

    def test_the_gateways_address(self):
        def urls():
            return self.cluster.json("services", "held")[0]["urls"]

        with self.server("--http", "0.0.0.0:8001"):
            self.cluster.submit("--hold", "--service", "held", *APP)
            self.assertEqual(urls(), ["http://127.0.0.1:61001/root/held/"])
        with self.server("--gateway", "127.0.0.1:9100", "--gateway-url", "https://models.example"):
            self.assertEqual(urls(), ["https://models.example/root/held/"])
            self.get("http://127.0.0.1:9100/", 404)
            self.refused(409, "same host name", "http://127.0.0.1:8000/v1/services/root/held/session", method="POST")
        with self.server("--gateway", "off"):
            self.assertEqual(urls(), [])
        with socket.create_server(("127.0.0.1", 61000)):
            with self.server():
                self.assertNotIn(":61000/", urls()[0])
                self.refused(404, "drigs services", urls()[0].replace("held", "other"))

    def test_taken_ports_are_problems_until_they_are_free(self):
        def causes():
            return " ".join(it["cause"] for it in self.cluster.json("status")["problems"] if it["kind"] == "port")

        with socket.create_server(("127.0.0.1", 8000)) as http, socket.create_server(("127.0.0.1", 9100)) as gateway:
            with self.server("--gateway", "127.0.0.1:9100"):
                self.cluster.drigs("run", "--", "true")
                self.cluster.submit("--hold", "--service", "late", *APP)
                self.assertRegex(causes(), "HTTP API or metrics on port 8000: .* gateway for services on port 9100: ")
                self.assertEqual(self.cluster.json("services", "late")[0]["urls"], [])
                http.close()
                gateway.close()
                wait_for("the ports", lambda: not causes())
                self.get("http://127.0.0.1:8000/v1/health")
                self.assertEqual(self.cluster.json("services", "late")[0]["urls"], ["http://127.0.0.1:9100/root/late/"])

    def test_a_services_page_gets_none_of_the_browser_users_rights(self):
        with self.server(), contextlib.closing(Browser()) as browser:
            page = serve(self.cluster, "page", token=self.cluster.token("bob"))
            [own] = serve(self.cluster, "own")["urls"]
            self.get(own)
            browser.call("Page.navigate", url=page["urls"][0])
            browser.sees("in the dashboard")
            browser.open("http://127.0.0.1:8000/")
            url = browser.run("fetch('v1/services/bob/page/session', {method: 'POST'}).then(it => it.json())")["url"]
            browser.call("Page.navigate", url=url)
            browser.sees("x-forwarded-prefix")
            self.assertNotIn("drigs-gateway", browser.run("document.cookie + document.body.innerText"))
            for credentials, status in (("include", 403), ("omit", 401)):
                self.assertEqual(browser.run(f"fetch('{own}', {{credentials: '{credentials}'}}).then(it => it.status)"), status)
            held = self.cluster.submit("--hold", "--", "true")
            browser.run(f"fetch('http://127.0.0.1:8000/v1/jobs/{held}/cancel', {{method: 'POST', mode: 'no-cors'}}).catch(String)")
            self.assertEqual(self.cluster.state(held), "PENDING")

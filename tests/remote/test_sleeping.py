"""Services that sleep, and the OpenAI-compatible URL. The leader's decisions are tested in src/controller/leadership/autoscaler."""

import contextlib
import json
import select
import subprocess

from drigs_testing import TIMEOUT, wait_for
from test_services import APP, UPGRADE, GatewayTest, serve

MIB = 1 << 20


class SleepTest(GatewayTest):
    options = {"worker_args": ["--gpus", "simulated:1xT4"], "controller_args": ["--calls-per-second", 0]}

    @classmethod
    def setUpClass(cls):
        super().setUpClass()
        cls.token, cls.bob = cls.cluster.token("ann"), cls.cluster.token("bob")
        cls.gateways = [f"http://{it.host}:61000" for it in cls.cluster.controllers]

    def submit(self, *args, token=None):
        job = self.cluster.submit(*args, token=token or self.token)
        self.addCleanup(self.cluster.drigs, "cancel", job, check=False)
        return job

    def wait_until_known(self, name):
        """Waits until every gateway has a service of ann. The URL without its last slash is redirected, and wakes nothing."""
        for url in (f"{gateway}/ann/{name}" for gateway in self.gateways):
            wait_for(f"{url} to exist", lambda url=url: self.request(url).status == 307)

    def wait_until_asleep(self, job):
        self.cluster.wait_for_state(job, "PENDING")

    def attempts(self, job):
        return sum(it["event"] == "WAKE" for it in self.cluster.json("events", "--job", job)) + 1

    def ask(self, model, status=200, path="chat/completions", gateway=0, **options):
        """Returns the job that answered, or the gateway's error."""
        body = json.dumps({"messages": [{"model": "decoy"}], "model": model}).encode()
        response = self.request(f"{self.gateways[gateway]}/v1/{path}", method="POST", body=body, **options)
        answer = response.read()
        self.assertEqual(response.status, status, answer)
        if status != 200:
            return json.loads(answer)["error"]
        self.assertEqual((answer, response.headers["x-path"]), (body, f"/v1/{path}"))
        return int(response.headers["x-job"])


class Sleeping(SleepTest):
    def test_the_request_that_wakes_a_service_gets_its_answer(self):
        """The first request got 503 (kedacore/http-add-on#1492)."""
        (self.cluster.cwd / "weights").write_text("kept")
        check = ["--setup", "grep kept weights"]
        job = self.submit("-G", 1, "--service", "app", "--sleep-after", "1s", "--files", "weights", *check, *APP)
        pids = set()
        for gateway in self.gateways[:2]:
            self.wait_until_asleep(job)
            pids.add(self.get(f"{gateway}/ann/app/")["pid"])
        self.assertEqual(len(pids), 2)
        self.wait_until_asleep(job)
        self.assertRegex(self.cluster.drigs("jobs").stdout, r"PENDING.*ASLEEP")
        self.assertRegex(self.cluster.drigs("services").stdout, r"app +ann +\d+ +asleep")
        self.assertIn("asleep until the service gets requests", self.cluster.drigs("explain", job).stdout)
        self.assertEqual(self.get(f"{self.cluster.controllers[0].url}/v1/jobs/{job}")["reason"], "ASLEEP")
        self.cluster.drigs("hold", job)
        self.assertRegex(self.cluster.drigs("jobs").stdout, r"PENDING.*HELD")
        self.assertIn("cannot start until `drigs release", self.cluster.drigs("explain", job).stdout)
        self.cluster.drigs("cancel", job)
        self.cluster.wait_for_state(job, "CANCELLED")

    def test_a_port_that_is_in_use_costs_no_retry(self):
        job = self.submit("--hold", "--service", "moved", "--sleep-after", "1h", *APP)
        port = 29600 + (job * 101 + 1009) % 3000
        listen = f"import socket, time; it = socket.create_server(('127.0.0.1', {port})); print(flush=True); time.sleep(600)"
        self.cluster.spawn(*self.cluster.workers[0].prefix, "python3", "-c", listen, stdout=subprocess.PIPE).stdout.readline()
        self.cluster.drigs("release", job)
        self.get(f"{self.gateways[0]}/ann/moved/")
        self.assertIn(f"port {port} is already in use", self.cluster.drigs("events", "--job", job).stdout)

    def test_probes_and_refused_requests_neither_wake_it_nor_keep_it_awake(self):
        job = self.submit("--service", "probed", "--sleep-after", "2s", "--ready-path", "/health", *APP)
        url = f"{self.gateways[1]}/ann/probed/"
        wait_for("the service to sleep", lambda: b"asleep" in self.request(f"{url}health").read(), interval=0.1)
        self.refused(403, "ann", url, token=self.bob)
        self.assertEqual(self.get(f"{url}health"), {"status": "asleep"})
        self.wait_until_asleep(job)
        self.assertEqual(self.attempts(job), 1)

    def test_open_streams_on_any_gateway_keep_it_awake(self):
        """A model was unloaded during a stream (vllm-project/vllm#47703, mostlygeek/llama-swap#588)."""
        job = self.submit("--service", "busy", "--sleep-after", "1s", *APP)
        self.wait_until_known("busy")
        for gateway, path, headers in (self.gateways[1], "quiet", {}), (self.gateways[2], "upgrade", UPGRADE):
            connection = self.send(f"{gateway}/ann/busy/{path}", headers=headers)
            response = connection.getresponse()
            started = self.attempts(job)
            # This one shows that the idle time has passed.
            self.wait_until_asleep(self.submit("--service", f"idle-{path}", "--sleep-after", "2s", *APP))
            self.assertEqual((self.cluster.state(job), self.attempts(job)), ("RUNNING", started))
            response.close()
            connection.close()
            self.wait_until_asleep(job)

    def test_an_array_grows_and_shrinks_with_its_requests(self):
        job = self.submit("--array", "0-3", "--service", "web", "--sleep-after", "2s", "--requests-per-task", 1, *APP)
        self.wait_until_known("web")

        def wait_for_tasks(count):
            wait_for(f"{count} tasks", lambda: self.cluster.json("inspect", job)["tasks"]["running"] == count)

        streams = [self.send(f"{gateway}/ann/web/quiet") for gateway in self.gateways]
        responses = [it.getresponse() for it in streams]
        wait_for_tasks(3)
        for count in 2, 1, 0:
            responses.pop().close()
            streams.pop().close()
            # The remaining streams can be on one task, and none of them is interrupted.
            wait_for_tasks(count)
            self.assertEqual(select.select([it.sock for it in streams], [], [], 0)[0], [])

    def test_a_service_that_cannot_start_gives_the_reason(self):
        holder = self.submit("-G", 1, "--", "sleep", 600)
        self.cluster.wait_for_state(holder, "RUNNING")
        flags = ["--sleep-after", "1h", "--wake-timeout", "1s"]
        self.submit("-G", 1, "--service", "crowded", *flags, *APP)
        self.cluster.wait_for_state(self.submit("--service", "deaf", *flags, "--", "sleep", 600), "RUNNING")
        for name, reason in ("crowded", rf"QUEUED: .*insufficient GPUs.*{holder}.0.1 is using"), ("deaf", "port"):
            response = self.request(f"{self.gateways[0]}/ann/{name}/")
            self.assertEqual((response.status, response.headers["Retry-After"]), (503, "1"))
            self.assertEqual(response.headers["X-Should-Retry"], "false")
            self.assertRegex(json.load(response)["detail"], reason)

    def test_the_bodies_of_waiting_requests_are_bounded(self):
        self.submit("--hold", "--model", "large", "--sleep-after", "1h", *APP)
        self.wait_until_known("large")
        url, large = f"{self.gateways[0]}/v1/embeddings", json.dumps({"model": "large", "input": "a" * (63 * MIB)}).encode()
        held = [self.send(url, method="POST", body=large) for _ in range(4)]
        last = self.send(url, method="POST", headers={"Content-Length": 60 * MIB})
        # The end of an earlier body can still be in the kernel's buffers, so that request can be the one over the limit.
        connections = {it.sock: it for it in (*held, last)}
        # The gateway can answer and close the connection between the two calls.
        with contextlib.suppress(ConnectionError):
            while not select.select(connections, [last.sock], [], TIMEOUT)[0]:
                last.sock.send(bytes(4096))
        refused = select.select(connections, [], [], TIMEOUT)[0][0]
        self.assertIn(b"256 MiB", connections[refused].getresponse().read())
        self.refused(413, "64 MiB", url, method="POST", headers={"Content-Length": 65 * MIB})

    def test_a_flood_is_bounded_and_ends_with_the_job(self):
        job = self.submit("--hold", "--model", "flooded", "--sleep-after", "1h", *APP)
        self.wait_until_known("flooded")
        held = [self.send(f"{self.gateways[0]}/v1/embeddings", method="POST", body=b'{"model": "flooded"}') for _ in range(4)]
        held += [self.send(f"{self.gateways[0]}/ann/flooded/") for _ in range(256 - 4 + 10)]
        wait_for("10 refusals", lambda: len(select.select([it.sock for it in held], [], [], 0)[0]) >= 10)
        self.cluster.drigs("cancel", job)
        answers = [(response.status, response.read()) for response in (it.getresponse() for it in held)]
        self.assertEqual(sum(status == 429 and b"at most 256" in body for status, body in answers), 10)
        self.assertEqual(sum(status == 503 and b"ended while it was starting" in body for status, body in answers), 256)

    def test_bad_settings_are_refused(self):
        for flags, error in [
            ("--sleep-after 1m", "requires a service name"),
            ("--service a --wake-timeout 1m", "requires --sleep-after"),
            ("--service a --sleep-after 0", "must be from 1s"),
            ("--service a --sleep-after 1m --wake-timeout 1h", "at most 14m"),
            ("--service a --sleep-after 1m --array 0-256", "at most 256 tasks"),
            ("--model é", "not a model name"),
        ]:
            self.assertIn(error, self.cluster.error("submit", *flags.split(), "--", "true"))


class Models(SleepTest):
    options = {**SleepTest.options, "controllers": 1}

    def test_a_version_that_cannot_start_does_not_keep_the_last_one_asleep(self):
        flags = ["--model", "updated", "--sleep-after", "1s"]
        old = self.submit("-G", 1, *flags, *APP)
        self.wait_until_asleep(old)
        self.submit("-G", "H100:1", *flags, *APP)
        self.submit(*flags, "--", "sleep", 600)
        self.assertEqual(self.ask("updated"), old)
        new = self.submit("-G", 1, *flags, *APP)
        self.wait_until_asleep(new)
        self.wait_until_asleep(old)
        self.assertEqual(self.ask("updated"), new)

    def test_requests_go_by_their_model(self):
        mine = self.submit("--model", "Org/Small-1.5B:q4", *APP)
        shared = self.submit("--model", "shared", "--service-shared", *APP, token=self.bob)
        self.submit("--model", "private", *APP, token=self.bob)
        base = f"{self.gateways[0]}/v1"
        for name in "org-small-1-5b-q4", "shared", "private":
            self.wait_until_served(f"{self.gateways[0]}/{'ann' if '-' in name else 'bob'}/{name}/", token=self.cluster.secret)
        self.assertEqual([it["id"] for it in self.get(f"{base}/models")["data"]], ["Org/Small-1.5B:q4", "shared"])
        for name in "Org/Small-1.5B:q4", "Org%2FSmall-1.5B%3Aq4":
            self.assertEqual(self.get(f"{base}/models/{name}")["owned_by"], "ann")
        self.assertEqual([self.ask("Org/Small-1.5B:q4"), self.ask("shared", path="messages?beta=true")], [mine, shared])
        self.assertEqual(self.request(f"{base}/realtime?model=shared").headers["x-job"], str(shared))

        # The file comes first, and contains what looks like the field (vllm-project/vllm#14127).
        part = b'--x\r\nContent-Disposition: form-data; name="%b"\r\n\r\n%b\r\n'
        form = part % (b"file", b'\xff name="model"\r\n\r\nprivate') + part % (b"model", b"shared") + b"--x--\r\n"
        headers = {"Content-Type": "multipart/form-data; boundary=x"}
        response = self.request(f"{base}/audio/transcriptions", method="POST", body=form, headers=headers)
        self.assertEqual((response.headers["x-job"], response.read()), (str(shared), form))

        # Clients tell an unknown model from an unknown route by its code (EdF2021/ithaka#165).
        error = self.ask("gpt-9", 404)
        self.assertEqual(error["code"], "model_not_found")
        self.assertTrue(error["message"].endswith("you can use: Org/Small-1.5B:q4, shared"), error)
        self.assertIn("the owner is bob", self.ask("private", 403)["message"])
        self.assertIn("Bearer", self.ask("shared", 401, token="")["message"])
        self.refused(403, "role", f"{base}/models", token=self.cluster.token("eve", "viewer"))
        for body, cause in (b"{}", "no `model`"), (b"{", "JSON"), (b'{"model": 1}', "JSON"), (b'{"model":"a","model":"b"}', "duplicate"):
            self.refused(400, cause, f"{base}/completions", method="POST", body=body)
        taken = self.cluster.error("submit", "--model", "shared", "--service", "other", *APP, token=self.token)
        self.assertIn(f"belongs to job {shared} of another user", taken)

    def test_a_user_named_v1_keeps_the_paths_of_its_services(self):
        token = self.cluster.token("v1")
        url = serve(self.cluster, "old", token=token)["urls"][0]
        self.assertEqual(self.get(f"{url}a", token=token)["path"], "/a")


class Failover(SleepTest):
    def test_models_and_a_job_share_a_gpu_while_the_leader_fails(self):
        """Concurrent requests to two models made each other fail (mostlygeek/llama-swap#19)."""
        jobs = {name: self.submit("-G", 1, "--model", name, "--sleep-after", "1h", *APP) for name in "ab"}
        self.wait_until_known("b")
        leader = self.cluster.leader()
        first, second = (it.id - 1 for it in self.cluster.controllers if it is not leader)
        self.assertEqual(self.ask("a", gateway=first), jobs["a"])
        stream = self.send(f"{self.gateways[first]}/ann/a/quiet")
        response = stream.getresponse()
        waiting = self.send(f"{self.gateways[second]}/v1/completions", method="POST", body=b'{"model": "b"}')
        training = self.submit("-G", 1, "--", "true")
        leader.kill()
        self.cluster.leader()
        self.assertEqual(select.select([stream.sock, waiting.sock], [], [], 0)[0], [])
        response.close()
        stream.close()
        self.assertEqual(waiting.getresponse().headers["x-job"], str(jobs["b"]))
        self.cluster.wait_for_state(training, "COMPLETED")
        for name, gateway in ("a", second), ("b", first), ("a", first):
            self.assertEqual(self.ask(name, gateway=gateway), jobs[name])
        self.assertEqual([it["id"] for it in self.get(f"{self.gateways[first]}/v1/models")["data"]], ["a", "b"])
        self.wait_until_asleep(jobs["b"])

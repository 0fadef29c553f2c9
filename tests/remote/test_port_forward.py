"""`drigs port-forward`, and the streams below it, to jobs on workers that accept no connections."""

import contextlib
import os
import re
import shutil
import signal
import socket
import subprocess
from pathlib import Path

from cluster import ClusterTest, shell
from drigs_testing import DRIGS, TIMEOUT, wait_for
from tunnels import Forward, prepare_ssh

# Prints its port. The first byte of a connection selects what the server does.
SERVER = """
import os, socket, struct, sys, threading
def serve(peer):
    with peer:
        command = peer.recv(1)
        if command == b"e":
            while data := peer.recv(65536):
                peer.sendall(data)
        elif command == b"r":
            peer.sendall(peer.makefile("rb").read()[::-1])
        elif command == b"i":
            peer.sendall("{DRIGS_TASK_ID} {DRIGS_ATTEMPT}".format(**os.environ).encode())
        elif command == b"n":
            peer.sendall(os.environ["DRIGS_NODE"].encode())
        elif command == b"a":
            peer.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
        elif command == b"x":
            peer.sendall(bytes(1_500_000))
            os._exit(0)
        elif command == b"f":
            peer.settimeout(2)
            try:
                for _ in range(1024):
                    peer.send(bytes(1 << 20))
            except socket.timeout:
                print("blocked", flush=True)
            peer.settimeout(None)
            try:
                peer.recv(1)
            except ConnectionResetError:
                print("was reset", flush=True)
family = socket.AF_INET6 if ":" in sys.argv[1] else socket.AF_INET
server = socket.create_server((sys.argv[1], int(sys.argv[2])), family=family, reuse_port=True, backlog=256)
print("port", server.getsockname()[1], flush=True)
while True:
    threading.Thread(target=serve, args=server.accept()[:1]).start()
"""
# The user and capabilities that deploy/systemd gives a worker.
CAPABILITIES = ["--inh-caps=+bpf,+net_admin", "--ambient-caps=+bpf,+net_admin"]
UNPRIVILEGED = ["setpriv", "--reuid=65534", "--regid=65534", "--clear-groups", *CAPABILITIES]
NOT_LISTENING = "no process of the job listens on that port"


def server(host="127.0.0.1", port=0):
    return ["python3", "-c", SERVER, host, port]


def read_all(connection):
    with connection.makefile("rb") as reader:
        return reader.read()


def ask(forward, request):
    with forward.connect() as connection:
        connection.sendall(request)
        # The connection may already be reset, which the read reports.
        with contextlib.suppress(OSError):
            connection.shutdown(socket.SHUT_WR)
        return read_all(connection)


def resident_mib(process):
    return int(re.search(r"RssAnon:\s*(\d+)", Path(f"/proc/{process.pid}/status").read_text())[1]) / 1024


class ForwardTest(ClusterTest):
    def submit(self, *args, worker=None, **options):
        job = self.cluster.submit(*(["--label", f"worker={worker.name}"] if worker else []), *args, **options)
        self.addCleanup(self.cluster.drigs, "cancel", job, check=False)
        return job

    def port_of(self, *task):
        return int(wait_for("the job's port", lambda: re.search(r"port (\d+)", self.cluster.drigs("logs", *task, check=False).stdout))[1])

    def forward(self, *args, **options):
        forward = Forward(self.cluster, *args, **options)
        self.addCleanup(forward.process.kill)
        return forward

    def serve(self, *flags, host="127.0.0.1", worker=None, **options):
        """Starts a server job, and returns its id and a forward to it."""
        job = self.submit(*flags, "--", *server(host), worker=worker, **options)
        return job, self.forward(job, self.port_of(job), **options)

    def open_echo(self, forward):
        connection = self.enterContext(forward.connect())
        connection.sendall(b"e!")
        self.assertEqual(connection.recv(1), b"!")
        return connection

    def start_worker(self, prefix, prepare=None, **options):
        """Adds a worker whose agent runs under the command `prefix`. `prepare` gets the worker before the agent starts."""
        worker = self.cluster.add_worker(start=False, **options)
        if prepare:
            prepare(worker)
        if prefix is UNPRIVILEGED:
            os.chown(worker.dir, 65534, 65534)
            worker.program = shutil.copy(DRIGS, worker.dir)
        worker.program, program, args = prefix[0], worker.program, worker.args
        worker.args = [*prefix[1:], program, *args]
        worker.start()
        worker.program, worker.args = program, args
        self.cluster.wait_for_worker(worker)
        return worker

    def start_other_service(self, worker):
        """Starts a server on the worker's machine that belongs to no job, and returns its port."""
        return int(self.cluster.spawn(*worker.prefix, *server(), stdout=subprocess.PIPE).stdout.readline().split()[1])

    def assert_refused(self, job, port, message):
        forward = self.forward(job, port)
        self.assertRaises(ConnectionError, ask, forward, b"eping")
        forward.wait_for_message(message)


class Forwarding(ForwardTest):
    options = {"tls": True, "controllers": 1}

    def test_data_survives_a_half_close(self):
        job, forward = self.serve()
        data = os.urandom(6_000_000)
        self.assertTrue(ask(forward, b"r" + data) == data[::-1])
        piped = self.cluster.drigs("port-forward", "--stdio", job, self.port_of(job), input=b"r" + data, text=False)
        self.assertTrue(piped.stdout == data[::-1])

    def test_a_reset_is_not_an_end_of_data(self):
        job, forward = self.serve()
        self.assertRaises(ConnectionResetError, ask, forward, b"a")
        self.assertIn("reset", self.cluster.error("port-forward", "--stdio", job, self.port_of(job), input="a"))

    def test_any_local_address_of_the_job_is_reachable(self):
        for host in ("0.0.0.0", "::", "::1", "127.0.0.9", self.cluster.workers[0].host):
            with self.subTest(host):
                self.assertEqual(ask(self.serve(host=host)[1], b"eping"), b"ping")

    def test_a_daemon_that_accepts_only_once_is_reachable(self):
        once = "import socket; s = socket.create_server(('', 7001)); print('port 7001'); c = s.accept()[0]; s.close(); c.send(c.recv(9))"
        job = self.submit("--", "sh", "-c", 'setsid -f python3 -uc "$0"; sleep 600', once)
        self.assertEqual(ask(self.forward(job, self.port_of(job)), b"ping"), b"ping")

    def test_other_services_of_the_worker_are_unreachable(self):
        port = self.start_other_service(self.cluster.workers[0])
        job, _ = self.serve("--port", port)
        self.assert_refused(job, port, NOT_LISTENING)
        self.assert_refused(job, self.port_of(self.serve()[0]), NOT_LISTENING)
        for host in ("127.0.0.1", "0.0.0.0"):
            sharing = self.submit("--", *server(host, port))
            self.assert_refused(sharing, self.port_of(sharing), "shares the port")

    def test_only_the_owner_and_admins_connect(self):
        cluster = self.cluster
        job, _ = self.serve(token=cluster.token("ann"))
        port = self.port_of(job)
        self.assertIn("the owner is ann", cluster.error("port-forward", job, f"0:{port}", token=cluster.token("bob")))
        self.assertIn("role user is required", cluster.error("port-forward", job, f"0:{port}", token=cluster.token("ann", "viewer")))
        self.assertEqual(ask(self.forward(job, port, token=cluster.token("ada", "admin")), b"eping"), b"ping")
        self.assertRegex(cluster.controllers[0].log.read_text(), rf"ada.*connect to ports of jobs.*{job}\.0")

    def test_a_stalled_reader_holds_little_memory_and_ends_when_its_token_is_revoked(self):
        cluster, token = self.cluster, self.cluster.token("cat")
        job, forward = self.serve(token=token)
        # --stdio does not poll the job, so only the controller can end these streams.
        command = [DRIGS, "port-forward", "--stdio", job, self.port_of(job)]
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "stderr": subprocess.PIPE, "text": False, "bufsize": 0}
        idle, stalled = (cluster.spawn(*command, token=token, **pipes) for _ in range(2))
        processes = [cluster.controllers[0].process, cluster.workers[0].process, stalled]
        before = list(map(resident_mib, processes))
        stalled.stdin.write(b"f")
        cluster.wait_for_output(job, "blocked")
        self.assertLess(max(resident_mib(it) - was for it, was in zip(processes, before, strict=True)), 32)
        idle.stdin.write(b"e!")
        self.assertEqual(idle.stdout.read(1), b"!")
        connection = self.open_echo(forward)

        cluster.drigs("token", "delete", token.split("_")[1])
        self.assertEqual(idle.wait(TIMEOUT), 5)
        self.assertIn(b"was revoked", idle.stderr.read())
        self.assertRaises(ConnectionResetError, read_all, connection)
        cluster.wait_for_output(job, "was reset")

    def test_a_user_has_a_limited_number_of_streams(self):
        _, forward = self.serve(token=self.cluster.token("dan"))
        connections = [self.open_echo(forward) for _ in range(128)]
        self.assertRaises(ConnectionError, ask, forward, b"eping")
        forward.wait_for_message("dan has reached the limit of 128")
        connections[0].close()

        def has_room():
            with contextlib.suppress(ConnectionError):
                return ask(forward, b"eping") == b"ping"

        wait_for("the closed stream to be released", has_room)

    def test_the_last_data_of_a_job_arrives_after_it_has_ended(self):
        job, forward = self.serve()
        connection = self.open_echo(forward)
        slow = self.cluster.spawn(DRIGS, "port-forward", "--stdio", job, self.port_of(job), stdin=subprocess.PIPE, stdout=subprocess.PIPE)
        with connection:
            slow.stdin.write("x")
            slow.stdin.close()
            self.assertEqual(read_all(connection), b"")
        self.assertEqual(forward.process.wait(TIMEOUT), 0)
        self.assertEqual((len(slow.stdout.read()), slow.wait(TIMEOUT)), (1_500_000, 0))
        self.assertIn("it is COMPLETED", self.cluster.error("port-forward", job, "0:80"))

    def test_it_waits_for_a_task_and_follows_it_to_its_next_attempt(self):
        job = self.submit("--hold", "--array", "3-4", "--", "sh", "-c", 'exec python3 -c "$0" ::1 710$DRIGS_TASK_ID', SERVER)
        self.assertIn(f"such as {job}.3", self.cluster.error("port-forward", job, "0:7104"))
        forward = self.forward(f"{job}.4", 7104)
        forward.wait_for_message("waiting for it to run")
        self.cluster.drigs("release", job)
        self.port_of(f"{job}.4")
        self.assertEqual(ask(forward, b"i"), b"4 1")
        self.cluster.drigs("requeue", f"{job}.4")
        self.port_of(f"{job}.4", "--attempt", 2)
        # The job can print before its worker has reported the start.
        wait_for("the next attempt", lambda: all(it["status"] == "RUNNING" for it in self.cluster.json("inspect", job)["task_list"]))
        self.assertEqual(ask(forward, b"i"), b"4 2")

    def test_mistakes_are_explained(self):
        job, forward = self.serve()
        for args, message in [
            ([job, f"{forward.port}:80"], "use 0:80 to pick a free local port"),
            ([job, "http"], "expected a port"),
            ([job, "--stdio", "1:2"], "--stdio takes one port"),
            ([job, "--node", 1, "0:80"], "has no node 1"),
            ([f"{job}.7", "0:80"], "7"),
            ([9999, "0:80"], "9999"),
        ]:
            self.assertIn(message, self.cluster.error("port-forward", *args))

    def test_ssh_connects_through_proxy_command(self):
        sshd, ssh = prepare_ssh(self.cluster.workers[0].dir)
        job = self.submit("--", *sshd, "-oListenAddress=127.0.0.1:2222")
        self.cluster.wait_for_output(job, "listening")
        proxy = f"-oProxyCommand=drigs port-forward --stdio {job} %p"
        client = self.cluster.spawn(*ssh, proxy, "-p2222", "job", "wc -c; exit 7", stdin=subprocess.PIPE, stdout=subprocess.PIPE)
        self.assertEqual((client.communicate("x" * 3_000_000, TIMEOUT)[0], client.returncode), ("3000000\n", 7))


class Failures(ForwardTest):
    options = {"tls": True, "workers": 2}

    def assert_echo_from(self, machine, controller, job):
        command = ["nsenter", "--target", machine.holder.pid, "--net", DRIGS, "port-forward", "--stdio", job, self.port_of(job)]
        client = self.cluster.spawn(*command, env={"DRIGS_CONTROLLERS": controller.address}, stdin=subprocess.PIPE, stdout=subprocess.PIPE)
        self.assertEqual(client.communicate("eping", TIMEOUT)[0], "ping")

    def test_new_connections_need_only_one_controller(self):
        job, forward = self.serve()
        port = self.port_of(job)
        self.open_echo(forward)
        dead, frozen, survivor = self.cluster.controllers
        # Without a leader, the survivor learns nothing more.
        inspect = ["--stale", "-H", survivor.address, "-o", "json", "inspect", job]
        wait_for("the survivor to know the start", lambda: '"RUNNING"' in self.cluster.drigs(*inspect, check=False).stdout)
        self.addCleanup(self.cluster.leader)
        self.addCleanup(dead.start)
        self.addCleanup(frozen.process.send_signal, signal.SIGCONT)
        dead.kill()
        frozen.process.send_signal(signal.SIGSTOP)
        self.assertEqual(ask(forward, b"eping"), b"ping")
        self.assertEqual(self.cluster.drigs("port-forward", "--stdio", job, port, input="eping").stdout, "ping")

    def test_the_client_and_the_worker_may_reach_different_controllers(self):
        cluster, leader = self.cluster, self.cluster.leader()
        follower = next(it for it in cluster.controllers if it is not leader)
        worker, laptop = cluster.add_worker(start=False), cluster.add_worker(start=False)
        worker.shell(f"iptables -w -A OUTPUT -d {follower.host} -j DROP")
        laptop.shell(f"iptables -w -A OUTPUT ! -d {follower.host} -j DROP")
        worker.start()
        cluster.wait_for_worker(worker)
        job = self.submit("--", *server(), worker=worker)
        self.assert_echo_from(laptop, follower, job)

    def test_a_follower_whose_state_lags_is_passed_over(self):
        cluster, laptop = self.cluster, self.cluster.add_worker(start=False)
        job, leader = self.submit("--hold", "--", *server()), cluster.leader()
        follower = next(it for it in cluster.controllers if it is not leader)
        only_follower = {"DRIGS_CONTROLLERS": follower.address}
        wait_for("the follower to know the job", lambda: cluster.drigs("--stale", "inspect", job, env=only_follower, check=False).stdout)
        # The controllers talk over loopback, so the laptop still reaches the follower.
        rule = f"INPUT -i lo -d {follower.host} -p tcp -j REJECT --reject-with tcp-reset"
        shell(f"iptables -w -A {rule}")
        self.addCleanup(shell, f"iptables -w -D {rule}")
        cluster.drigs("release", job)
        self.assert_echo_from(laptop, follower, job)

    def test_an_agent_restart_resets_open_connections_only(self):
        worker = self.cluster.workers[0]
        _, forward = self.serve(worker=worker)
        connection = self.open_echo(forward)
        worker.kill()
        self.assertRaises(ConnectionResetError, read_all, connection)
        worker.start()
        self.assertEqual(ask(forward, b"eping"), b"ping")

    def test_each_node_of_a_job_is_reachable(self):
        job = self.submit("--nodes", 2, "--", *server(port=7002))
        for node in (0, 1):
            self.port_of(job, "--rank", node)
            self.assertEqual(ask(self.forward(job, 7002, "--node", node), b"n"), str(node).encode())


class Workers(ForwardTest):
    options = {"controllers": 1, "workers": 0}

    def test_revoking_a_workers_token_ends_its_streams(self):
        worker = self.cluster.add_worker()
        _, forward = self.serve(worker=worker)
        connection = self.open_echo(forward)
        # With a valid join token, the worker would register its own token again.
        for token in (worker.env["DRIGS_TOKEN"], (worker.data / "token").read_text()):
            self.cluster.drigs("token", "delete", token.split("_")[1])
        self.assertRaises(ConnectionResetError, read_all, connection)
        forward.wait_for_message("was revoked")

    def test_an_unprivileged_worker_without_cgroups(self):
        worker = self.start_worker(UNPRIVILEGED)
        job, forward = self.serve(worker=worker)
        self.assertEqual(ask(forward, b"eping"), b"ping")
        self.assert_refused(job, self.start_other_service(worker), NOT_LISTENING)

    def test_a_root_worker_without_ptrace_reaches_the_job_of_another_user(self):
        worker = self.start_worker(["setpriv", "--bounding-set=-sys_ptrace"], args=["--run-as", "same-name"])
        job, forward = self.serve("--chdir", "/", worker=worker, token=self.cluster.token("nobody"))
        self.assertEqual(ask(forward, b"eping"), b"ping")
        self.assert_refused(job, self.start_other_service(worker), NOT_LISTENING)

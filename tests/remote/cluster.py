"""A real cluster whose workers are isolated like notebooks behind NAT. Needs root, `ip` and `iptables`.

While a cluster exists, the calling thread and everything that it starts are in a private network namespace with the controllers,
so fixed ports are safe. Each worker has its own network namespace, which drops inbound connections, and its own mount namespace,
which hides the directories of the client, the controllers and the other workers, and has its own `/var/tmp`.
"""

import contextlib
import ctypes
import json
import os
import secrets
import shutil
import signal
import subprocess
import sys
import tempfile
import unittest
from pathlib import Path

from drigs_testing import DRIGS, TIMEOUT, Client, wait_for

CLONE_NEWNET = 0x40000000
LIBC = ctypes.CDLL(None, use_errno=True)
# The slowest Raft timers that a lease of 3 s allows. They take less CPU time than the defaults, and cause fewer elections under load.
SLOW_RAFT = {"DRIGS_HEARTBEAT": "200ms", "DRIGS_ELECTION_MIN": "550ms", "DRIGS_ELECTION_MAX": "750ms"}


def shell(script, prefix=()):
    subprocess.run([*prefix, "sh", "-ec", script], check=True)


@contextlib.contextmanager
def private_network():
    with open("/proc/thread-self/ns/net") as original:
        if LIBC.unshare(CLONE_NEWNET):
            raise OSError(ctypes.get_errno(), "cannot create a network namespace")
        try:
            shell("ip link set lo up; echo 1 >/proc/sys/net/ipv4/ip_forward; for n in $(seq 9); do ip addr add 10.77.0.$n dev lo; done")
            yield
        finally:
            if LIBC.setns(original.fileno(), CLONE_NEWNET):
                raise OSError(ctypes.get_errno(), "cannot leave the network namespace")


class Daemon:
    """A controller or a worker agent. Changes to `program`, `args` and `env` apply at the next `start`."""

    def __init__(self, cluster, name, program, env):
        self.name, self.program, self.args, self.prefix, self.process = name, program, [], [], None
        self.dir = cluster.dir / name
        self.dir.mkdir()
        self.data = self.dir / "data"
        self.log = cluster.dir / f"{name}.log"
        self.env = {**cluster.base_env, "HOME": str(self.dir), **(env or {})}

    def start(self):
        command = [*self.prefix, self.program, *map(str, self.args), "--data-dir", self.data]
        with self.log.open("ab") as log:
            self.process = subprocess.Popen(command, env=self.env, cwd=self.dir, stdin=subprocess.DEVNULL, stdout=log, stderr=log)

    def kill(self, number=signal.SIGKILL):
        """Ends only the daemon. A worker's jobs keep running."""
        if self.process:
            self.process.send_signal(number)
            self.process.wait(TIMEOUT)


class Controller(Daemon):
    def __init__(self, cluster, number, args, program, env):
        super().__init__(cluster, f"controller-{number}", program, env)
        self.id, self.host = number, f"10.77.0.{number}"
        self.address = f"{self.host}:7070"
        self.url = f"{'https' if cluster.ca else 'http'}://{self.host}:8000"
        peers = ",".join(f"{n}=10.77.0.{n}:7070" for n in range(1, max(number, cluster.size) + 1))
        self.args = ["controller", "--id", number, "--peers", peers, "--listen", self.address, "--http", f"{self.host}:8000", *args]
        self.env["DRIGS_TOKEN"] = cluster.secret
        if cluster.ca:
            stem = cluster.ca.parent / self.host
            self.args += ["--tls-ca", cluster.ca, "--tls-cert", f"{stem}.pem", "--tls-key", f"{stem}.key"]


class Worker(Daemon):
    """A machine with an agent. `prefix` is the start of a command line that runs a program on the machine."""

    def __init__(self, cluster, number, program, env, inbound):
        super().__init__(cluster, f"worker-{number}", program, env)
        self.host, self.link, gateway = f"10.77.{number}.2", f"worker{number}", f"10.77.{number}.1"
        mounts = 'mount -t tmpfs -o mode=755 hidden "$0"; mkdir "$1"; mount --no-canonicalize --bind . "$1"'
        mounts += '; mkdir -m 1777 "$1/scratch"; mount --bind "$1/scratch" /var/tmp; echo ready; exec cat'
        command = ["unshare", "--net", "--mount", "sh", "-ec", mounts, cluster.dir, self.dir]
        self.holder = subprocess.Popen(command, cwd=self.dir, stdin=subprocess.PIPE, stdout=subprocess.PIPE)
        assert self.holder.stdout.readline() == b"ready\n", "cannot create the worker's namespaces"
        self.namespace = os.readlink(f"/proc/{self.holder.pid}/ns/net")
        self.prefix = ["nsenter", "--target", str(self.holder.pid), "--net", "--mount"]
        shell(f"ip link add {self.link} type veth peer name eth0 netns {self.holder.pid}; ip addr add {gateway}/24 dev {self.link}")
        # Chromium aborts its requests when an interface changes. So the link gets no IPv6 address, which would be confirmed a second
        # or two later, and the constructor waits for the carrier.
        shell(f"[ ! -d /proc/sys/net/ipv6 ] || ip link set {self.link} addrgenmode none; ip link set {self.link} up")
        self.shell(f"ip link set lo up; ip addr add {self.host}/24 dev eth0; ip link set eth0 up; ip route add default via {gateway}")
        wait_for("the link", lambda: b"state UP" in subprocess.check_output(["ip", "link", "show", self.link]))
        if not inbound:
            self.shell("iptables -w -A INPUT -i eth0 -p tcp --syn -j DROP")

    def shell(self, script):
        shell(script, self.prefix)

    def pids(self):
        """Returns the machine's processes, except the one that keeps its namespaces open."""
        found = []
        for link in Path("/proc").glob("[0-9]*"):
            with contextlib.suppress(OSError):
                if os.readlink(link / "ns/net") == self.namespace and int(link.name) != self.holder.pid:
                    found.append(int(link.name))
        return found

    def destroy(self):
        """Unplugs the machine, kills its processes and deletes its disk. The controllers get no notice."""
        if self.holder.returncode is not None:
            return
        self.shell("ip link set eth0 down")
        self.kill()
        wait_for(f"the processes of {self.name} to exit", lambda: not self._kill_all())
        # This removes the jobs' cgroups, which outlive the namespaces.
        stop = [*self.prefix, self.program, "worker", "stop-all", "--data-dir", self.data]
        subprocess.run(stop, env=self.env, capture_output=True, timeout=TIMEOUT)
        self.holder.communicate()
        shutil.rmtree(self.dir)

    def _kill_all(self):
        pids = self.pids()
        for pid in pids:
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)
        return pids


class Cluster(Client):
    """Use in a `with` statement. Client commands run in `cwd`, as an admin unless they are given a `token`.

    `tls` is False for plain text, so that tests can speak HTTP without a CA, and True for certificate files. With "default", no
    daemon or client gets a TLS setting, and `Controller.url` does not work.
    """

    def __init__(
        self,
        controllers=3,
        workers=1,
        tls=False,
        controller_args=(),
        controller_env=None,
        worker_args=(),
        run_as="agent",
        controller_program=DRIGS,
    ):
        super().__init__()
        if os.geteuid() != 0:
            raise unittest.SkipTest("needs root")
        self.size, self.controllers, self.workers, self.ca = controllers, [], [], None
        self.controller_args, self.controller_env, self.worker_args, self.run_as = controller_args, controller_env, worker_args, run_as
        try:
            self._prepare(tls)
            for _ in range(controllers):
                self.add_controller(program=controller_program)
            if controllers:
                self.leader()
            for _ in range(workers):
                self.add_worker()
        except BaseException:
            self.print_logs()
            self.close()
            raise

    def _prepare(self, tls):
        self.enter_context(private_network())
        self.dir = Path(self.enter_context(tempfile.TemporaryDirectory(prefix="drigs-remote-")))
        self.dir.chmod(0o755)
        self.cwd = self.dir / "client"
        self.cwd.mkdir()
        self.secret = secrets.token_hex(16)
        path = f"{DRIGS.parent}:/usr/local/bin:/usr/bin:/bin:/usr/sbin:/sbin"
        self.base_env = {"PATH": path, "LANG": "C.UTF-8", "DOCKER_HOST": f"unix://{self.dir}/no-docker.sock"}
        self.base_env |= {} if tls else {"DRIGS_TLS": "off"}
        self.env = {**self.base_env, "HOME": str(self.cwd), "DRIGS_TOKEN": self.secret}
        if tls is True:
            self.drigs("cluster", "certificates", "--dir", self.dir / "tls", "--hosts", ",".join(f"10.77.0.{n}" for n in range(1, 10)))
            self.ca = self.dir / "tls/ca.pem"
            self.env["DRIGS_TLS_CA"] = str(self.ca)

    def add_controller(self, args=(), program=DRIGS, start=True):
        """Starts the next controller. One beyond the cluster's initial `size` still needs `drigs cluster add`."""
        controller = Controller(self, len(self.controllers) + 1, [*self.controller_args, *args], program, self.controller_env)
        self.controllers.append(controller)
        self.env["DRIGS_CONTROLLERS"] = ",".join(it.address for it in self.controllers)
        self.callback(controller.kill)
        if start:
            controller.start()
        return controller

    def add_worker(self, args=(), env=None, program=DRIGS, join=None, inbound=False, start=True):
        """Adds a worker with the label `worker=NAME`. It gets a join token and the CA, unless `join` gives its `--join` value."""
        worker = Worker(self, len(self.workers) + 1, program, env, inbound)
        self.workers.append(worker)
        self.callback(worker.destroy)
        given = [*self.worker_args, *args]
        worker.args = ["worker", "--join", join or self.env["DRIGS_CONTROLLERS"], "--label", f"worker={worker.name}", *given]
        for flag, value in {"--name": worker.name, "--cpus": 16, "--memory": "64G", "--gpus": "none", "--run-as": self.run_as}.items():
            if value and flag not in given:
                worker.args += [flag, value]
        if self.run_as == "agent":
            # As in `drigs lab`, so that services start although all jobs share an account.
            worker.env.setdefault("DRIGS_SINGLE_USER", "true")
        if not join:
            worker.env["DRIGS_TOKEN"] = self.drigs("token", "create", "--role", "worker").stdout.strip()
            if self.ca:
                worker.args += ["--tls-ca", shutil.copy(self.ca, worker.dir)]
        if start:
            worker.start()
            self.wait_for_worker(worker)
        return worker

    def wait_for_worker(self, worker):
        def has_joined():
            assert worker.process.poll() is None, worker.log.read_text()
            return f'"{worker.name}"' in self.drigs("workers", "-o", "json", check=False).stdout

        wait_for(f"{worker.name} to join", has_joined)

    def leader(self):
        def current():
            done = self.drigs("status", "-o", "json", check=False)
            return done.returncode == 0 and json.loads(done.stdout)["leader"]

        return self.controllers[int(wait_for("a leader", current)) - 1]

    def print_logs(self, lines=15):
        for daemon in self.controllers + self.workers:
            if daemon.log.exists():
                print(f"--- {daemon.name}", *daemon.log.read_text(errors="replace").splitlines()[-lines:], sep="\n", file=sys.stderr)


class ClusterTest(unittest.TestCase):
    """Tests that share `self.cluster`, which is built from `options`. A failure prints the end of the daemons' logs."""

    options = {}

    @classmethod
    def setUpClass(cls):
        cls.cluster = Cluster(controller_env=SLOW_RAFT, **cls.options)
        cls.addClassCleanup(cls.cluster.close)

    def run(self, result):
        before = len(result.failures) + len(result.errors)
        super().run(result)
        if len(result.failures) + len(result.errors) > before:
            self.cluster.print_logs()

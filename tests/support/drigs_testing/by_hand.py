"""A cluster whose daemons are started by hand, each on its own machine, and a capture of its network."""

import secrets
import signal
import subprocess
import sys

from .machines import Machine, Network
from .paths import DRIGS
from .waiting import TIMEOUT, wait_for

SECRET_FILE = "/var/tmp/secret"
CAPTURE = """
import socket, sys
port = socket.socket(socket.AF_PACKET, socket.SOCK_RAW, socket.htons(3))
port.setsockopt(socket.SOL_SOCKET, 33, 1 << 26)  # SO_RCVBUFFORCE
with open(sys.argv[1], "wb", 0) as wire:
    print(flush=True)
    while True:
        wire.write(port.recv(1 << 17))
"""


class Daemon:
    def __init__(self, machine: Machine, *args: str) -> None:
        self.machine, self.args, self.process = machine, args, None

    def start(self, *flags: str, program: object = DRIGS) -> None:
        with self.machine.log.open("ab") as log:
            self.process = self.machine.spawn(*self.machine.prefix, program, *self.args, *flags, stdout=log, stderr=log)

    def stop(self) -> None:
        # `nsenter` passes on no signal.
        subprocess.run(["pkill", f"-{signal.SIGTERM}", "-P", str(self.process.pid)], check=True)
        self.process.wait(TIMEOUT)

    def refusal(self, *flags: str) -> str:
        """Returns the error of a start that must be refused."""
        done = self.machine.run(DRIGS, *self.args, *flags, root=True, check=False)
        assert done.returncode == 2, done
        return done.stderr


class HandStarted:
    """Three controllers, a worker and the admin's laptop. They have the cluster secret, and no other security setting."""

    def __init__(self, network: Network, program: object = DRIGS) -> None:
        self.network, self.secret = network, secrets.token_hex(16)
        *hosts, node, self.admin = machines = [network.add(name) for name in ("c1", "c2", "c3", "node", "admin")]
        for machine in machines:
            (machine.disk / "tmp/secret").write_text(self.secret)
        self.addresses = ",".join(f"{it.host}:7070" for it in hosts)
        peers = ",".join(f"{n}={it.host}:7070" for n, it in enumerate(hosts, 1))
        common = ["--token-file", SECRET_FILE, "--data-dir", "/var/lib/by-hand"]
        listen = ["--peers", peers, "--listen", "0.0.0.0:7070", "--http", "0.0.0.0:8000"]
        self.controllers = [Daemon(it, "controller", "--id", str(n), *listen, *common) for n, it in enumerate(hosts, 1)]
        self.worker = Daemon(node, "worker", "--join", self.addresses, "--gpus", "none", "--cpus", "8", "--run-as", "per-user", *common)
        self.daemons = [*self.controllers, self.worker]
        self.admin.env |= {"DRIGS_CONTROLLERS": self.addresses, "DRIGS_TOKEN_FILE": SECRET_FILE}
        self.admin.program = program
        for daemon in self.daemons:
            daemon.start(program=program)
        self.wait_for_worker("node")

    def wait_for_worker(self, name: str) -> None:
        def is_ready() -> bool:
            return any((it["name"], it["state"]) == (name, "READY") for it in self.admin.query("workers"))

        wait_for(f"the worker {name}", is_ready)

    def capture(self) -> None:
        """Starts to record all that the machines send each other."""
        command = ["nsenter", "--target", str(self.network.switch.pid), "--net", sys.executable, "-c", CAPTURE, self.network.dir / "wire"]
        process = self.network.enter_context(subprocess.Popen(command, stdout=subprocess.PIPE))
        self.network.callback(process.kill)
        assert process.stdout.readline(), "cannot capture the traffic"

    def captured(self, *values: str) -> list[str]:
        """Returns those of the values that have crossed the network as plain text."""
        wire = (self.network.dir / "wire").read_bytes()
        assert len(wire) > 10_000, "nothing was captured"
        return [it for it in values if it.encode() in wire]

    def run_marked_job(self, user: Machine) -> list[str]:
        """Runs a job with a marked value in each part, and returns the values."""
        marks = secret, variable, argument, file, output = [f"mark-{secrets.token_hex(6)}" for _ in range(5)]
        user.drigs("secret", "set", "KEY", input=secret)
        user.run("sh", "-c", f"echo {file} >code")
        script = f'test "$KEY" && cp code out && printf "%s%s\\n" {output[:9]} {output[9:]} # {argument}'
        job = user.submit("--files", "code", "--artifacts", "out", "--secret", "KEY", "-e", f"NOTE={variable}", "--", "sh", "-c", script)
        user.wait_for_state(job, "COMPLETED")
        assert user.drigs("logs", job).stdout.endswith(f"{output}\n")
        assert user.drigs("cp", f"{job}:out", "-").stdout == f"{file}\n"
        return marks

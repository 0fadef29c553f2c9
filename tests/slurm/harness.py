"""A cluster for tests of the Slurm commands: three controllers and two workers that share a directory. Needs root and `ip`.

The workers, `worker-1` and `worker-2`, have 4 CPUs, 16 GiB and 2 simulated T4 GPUs each. Each has its own network namespace and host
name, and the names resolve everywhere. Commands run in the shared directory `cwd`, with the Slurm commands first on their path.
"""

import contextlib
import ctypes
import json
import os
import shlex
import sys
import tempfile
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[1] / "remote"))
from cluster import LIBC, SLOW_RAFT, Cluster, ClusterTest, private_network, shell
from drigs_testing import wait_for

__all__ = ["NODES", "SlurmCluster", "SlurmTest", "private_hosts", "private_network", "shell"]

NODES = {"worker-1": "10.77.1.2", "worker-2": "10.77.2.2"}
# The differential test gives the nodes these features.
FEATURES = {"worker-1": ["ssd"], "worker-2": ["fast", "ssd"]}
NODE_CPUS, NODE_MEMORY_MIB, NODE_GPUS = 4, 16384, 2
CLONE_NEWNS = 0x00020000


@contextlib.contextmanager
def private_hosts(addresses):
    """Makes the names in `addresses` resolve for the calling thread and everything that it starts."""
    if LIBC.unshare(CLONE_NEWNS):
        raise OSError(ctypes.get_errno(), "cannot create a mount namespace")
    with tempfile.NamedTemporaryFile("w", prefix="drigs-hosts-") as hosts:
        hosts.writelines(f"{address} {name}\n" for name, address in {"localhost": "127.0.0.1", **addresses}.items())
        hosts.flush()
        os.chmod(hosts.name, 0o644)
        shell(f"mount --make-rprivate /; mount --bind {shlex.quote(hosts.name)} /etc/hosts")
        try:
            yield
        finally:
            shell("umount --lazy /etc/hosts")


class SlurmCluster(Cluster):
    """Use in a `with` statement. With `resolvable=False`, other machines can reach a worker only by its address."""

    def __init__(self, resolvable=True, worker_args=(), **options):
        self.resolvable = resolvable
        resources = ["--cpus", NODE_CPUS, "--memory", f"{NODE_MEMORY_MIB}M", "--gpus", f"simulated:{NODE_GPUS}xT4"]
        super().__init__(**{"workers": len(NODES), **options}, worker_args=[*resources, *worker_args])

    def _prepare(self, tls):
        super()._prepare(tls)
        self.enter_context(private_hosts({os.uname().nodename: "10.77.0.9", **(NODES if self.resolvable else {})}))
        self.shared = Path(self.enter_context(tempfile.TemporaryDirectory(prefix="drigs-slurm-")))
        self.shared.chmod(0o755)
        self.bin = self.shared / "bin"
        self.bin.mkdir()
        self.env.update(PATH=f"{self.bin}:{self.env['PATH']}", HOME=str(self.new_directory()), USER="root", LOGNAME="root")
        self.drigs("slurm", "install", self.bin)

    def add_worker(self, args=(), start=True, **options):
        worker = super().add_worker(args, **options, inbound=True, start=False)
        worker.prefix += ["unshare", "--uts", "sh", "-ec", 'hostname "$0"; exec "$@"', worker.name]
        if start:
            worker.start()
            self.wait_for_worker(worker)
        return worker

    def wait_for_worker(self, worker):
        super().wait_for_worker(worker)
        self.wait_for_capabilities()

    def wait_for_capabilities(self):
        """A worker that joins a new cluster announces its support for steps only after the feature level has risen."""

        def is_announced():
            workers = self.json("workers")
            return workers and all(worker.get("capabilities") for worker in workers)

        wait_for("the workers to announce their capabilities", is_announced)

    def new_directory(self):
        """Makes a new, empty shared directory the working directory of later commands, and returns it."""
        self.cwd = Path(tempfile.mkdtemp(dir=self.shared))
        self.cwd.chmod(0o777)
        return self.cwd

    def out(self, *command, **options):
        """Returns the stdout of a program that must succeed, without the final newline."""
        return self.run(*command, **options).stdout.removesuffix("\n")

    def refused(self, *command, **options):
        """Returns the stderr of a program that must fail."""
        done = self.run(*command, check=False, **options)
        assert done.returncode, f"{command} succeeded:\n{done.stdout}\n{done.stderr}"
        return done.stderr

    def sbatch(self, *args, script=None, **options):
        """Submits a job and returns its id. `script` is the text of a Bash script, without the `#!` line."""
        if script is not None:
            options["input"] = f"#!/bin/bash\n{script}\n"
        return int(self.out("sbatch", "--parsable", *args, **options))

    def batch(self, *args, script, **options):
        """Runs a Bash script that must succeed as a job, and returns the text of its default output file."""
        done = self.run("sbatch", "--parsable", "--wait", *args, input=f"#!/bin/bash\n{script}\n", check=False, **options)
        output = self.read(f"slurm-{done.stdout.strip()}.out")
        assert done.returncode == 0, f"sbatch {args} exited with {done.returncode}:\n{done.stdout}\n{done.stderr}\n{output}"
        return output

    def read(self, name):
        """Returns the text of a file in `cwd`, or an empty string if the file does not exist."""
        path = self.cwd / name
        return path.read_text() if path.exists() else ""

    def wait_for_text(self, name, text=""):
        """Waits until a file in `cwd` exists and contains `text`."""
        wait_for(f"{text!r} in {name}", lambda: (self.cwd / name).exists() and text in self.read(name))

    def wait_for_replicated_state(self, job, state):
        """Waits until the job has `state` in each controller's own copy, which can lag behind the leader's."""

        def has_state(controller):
            done = self.drigs("-H", controller.address, "--stale", "-o", "json", "inspect", job, check=False)
            return done.returncode == 0 and json.loads(done.stdout)["status"] == state

        wait_for(f"job {job} to be {state} on every controller", lambda: all(map(has_state, self.controllers)))

    def kill_leader(self):
        """Kills the leader, waits for the next one, and starts the killed controller again."""
        leader = self.leader()
        leader.kill()
        wait_for("another leader", lambda: self.leader() is not leader)
        leader.start()

    def kill_controllers(self):
        for controller in self.controllers:
            controller.kill()

    def start_controllers(self):
        """Starts the controllers that are not running, and waits for a leader."""
        for controller in self.controllers:
            if controller.process.poll() is not None:
                controller.start()
        self.leader()

    def restart_agent(self, index):
        """Kills the agent of `workers[index]` and starts it again. The worker's jobs keep running."""
        self.workers[index].kill()
        self.workers[index].start()


class SlurmTest(ClusterTest):
    """Tests that share `self.cluster`, which is built from `options`. Each test starts in an empty directory."""

    @classmethod
    def setUpClass(cls):
        cls.cluster = SlurmCluster(controller_env=SLOW_RAFT, **cls.options)
        cls.addClassCleanup(cls.cluster.close)

    def setUp(self):
        self.cluster.new_directory()

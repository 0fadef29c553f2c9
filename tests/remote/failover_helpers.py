"""Helpers for the tests of fast failover: a job that records when each of its attempts executes, and machine identities."""

import json
import tempfile
import time
import unittest
import uuid
from pathlib import Path

from cluster import Cluster
from drigs_testing import wait_for

BOOT_ID = "/proc/sys/kernel/random/boot_id"
# Longer than the run lease of `--failover 30s`, plus the time to freeze.
PAST_THE_LEASE = 29
# The loop runs in a child process, so that freezing only the main process would be noticed.
TICKER = """(while [ ! -e "$0/stop" ]; do echo "$DRIGS_ATTEMPT $DRIGS_WORKER_ID" >>"$0/ticks"; sleep 0.1; done) & wait"""


class FailoverTest(unittest.TestCase):
    """Each test starts its own cluster. A failure prints the end of the daemons' logs."""

    def run(self, result):
        before = len(result.failures) + len(result.errors)
        self.has_failed = lambda: len(result.failures) + len(result.errors) > before
        return super().run(result)

    def start(self, workers=2, **options):
        self.cluster = self.enterContext(Cluster(workers=workers, controller_args=["--lease", "8s"], **options))
        self.addCleanup(lambda: self.has_failed() and self.cluster.print_logs(40))
        if self.cluster.controllers:
            self.set_failover()
        self.shared = Path(self.enterContext(tempfile.TemporaryDirectory(prefix="drigs-failover-")))
        self.shared.chmod(0o777)
        return self.cluster

    def set_failover(self):
        self.cluster.drigs("settings", "set", "--failover", "30s")

    def submit_ticker(self, *flags):
        """Starts a job that appends its attempt and worker to one file ten times a second. Returns the job and its worker."""
        job = self.cluster.submit(*flags, "--", "sh", "-c", TICKER, self.shared)
        name = wait_for("the first tick", self.ticks)[0][1]
        return job, next(worker for worker in self.cluster.workers if worker.name == name)

    def ticks(self):
        path = self.shared / "ticks"
        lines = path.read_text().split("\n")[:-1] if path.exists() else []
        return [(int(attempt), worker) for attempt, worker in map(str.split, lines)]

    def is_executing(self):
        before = len(self.ticks())
        time.sleep(2)
        return len(self.ticks()) > before

    def wait_for_attempt(self, number):
        wait_for(f"attempt {number}", lambda: self.ticks()[-1][0] == number)

    def wait_for_renewers(self, worker, controllers):
        """Waits until the worker renews with exactly these controllers, and has had two heartbeats' time to confirm that."""

        def saved():
            return json.loads((worker.data / "worker.json").read_text()).get("renewal", {}).get("controllers", {})

        wait_for(f"the renewers of {worker.name}", lambda: sorted(map(int, saved())) == controllers)
        for _ in range(4):
            contact = (worker.data / "contact").read_bytes()
            wait_for("a heartbeat", lambda contact=contact: (worker.data / "contact").read_bytes() != contact)

    def finish(self, job, attempts):
        """Lets the job complete, and checks that exactly these attempts executed, one after the other."""
        (self.shared / "stop").touch()
        self.cluster.wait_for_state(job, "COMPLETED")
        order = [attempt for attempt, _ in self.ticks()]
        self.assertEqual(order, sorted(order), "two attempts executed at once")
        self.assertEqual(sorted(set(order)), attempts)

    def put_on_own_machine(self, worker, controller=None):
        """Gives a worker that has not started, and optionally a controller, the boot id of a separate machine."""
        path = self.shared / f"{worker.name}.boot"
        path.write_text(f"{uuid.uuid4()}\n")
        worker.shell(f"mount --bind {path} {BOOT_ID}")
        if controller:
            controller.kill()
            controller.prefix = ["unshare", "--mount", "sh", "-ec", f'mount --bind {path} {BOOT_ID}; exec "$@"', "sh"]
            controller.start()


def has_job_processes(worker):
    return any(it.name[0].isdigit() for it in (worker.data / "attempts").iterdir())

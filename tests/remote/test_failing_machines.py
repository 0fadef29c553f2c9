"""Fast failover on machines that are half broken. All faults start at once, so the tests share one wait for the run lease."""

import contextlib
import os
import signal
import tempfile
import time
from pathlib import Path

from cluster import Cluster, ClusterTest
from drigs_testing import wait_for
from failover_helpers import PAST_THE_LEASE, has_job_processes
from loop_disk import hung, loop_disk, make_read_only

# The loop runs in a child process, and prints.
TICKER = """(while [ ! -e "$0/stop" ]; do echo "$DRIGS_ATTEMPT" | tee -a "$0/ticks"; sleep 0.2; done) & echo $! >"$0/pid"; wait"""
NAMES = ["hung", "read-only", "sigcont", "cgroup"]


class Victim:
    """A worker with a job that can move only to the spare worker."""

    def __init__(self, cluster: Cluster, name: str, has_cgroups: bool = True, disk: Path | None = None) -> None:
        self.cluster, self.label = cluster, f"{name}=yes"
        self.dir = Path(cluster.enter_context(tempfile.TemporaryDirectory(prefix="drigs-failover-")))
        self.worker = cluster.add_worker(["--label", self.label], start=False)
        if disk:
            self.worker.data = disk / "data"
        if not has_cgroups:
            self.worker.shell("mount -t tmpfs none /sys/fs/cgroup")
        self.worker.start()

    def start_job(self) -> None:
        self.cluster.wait_for_worker(self.worker)
        self.job = self.cluster.submit("-l", self.label, "--", "sh", "-c", TICKER, self.dir)
        self.wait_for_ticks(1, 1)
        self.pid = int(wait_for("the pid", lambda: (self.dir / "pid").exists() and (self.dir / "pid").read_text()))

    def ticks(self) -> list[int]:
        path = self.dir / "ticks"
        return list(map(int, path.read_text().split())) if path.exists() else []

    def wait_for_ticks(self, attempt: int, count: int = 10) -> None:
        wanted = self.ticks().count(attempt) + count
        wait_for(f"attempt {attempt} to execute", lambda: self.ticks().count(attempt) >= wanted)

    def view(self) -> dict[str, str]:
        return next(it for it in self.cluster.json("workers") if it["name"] == self.worker.name)


def cgroup_of(pid: int) -> Path | None:
    """Returns the directory of a process's cgroup v2."""
    mounts = [line.split()[1] for line in Path("/proc/mounts").read_text().splitlines() if line.split()[2] == "cgroup2"]
    return Path(mounts[0], Path(f"/proc/{pid}/cgroup").read_text().split("0::/")[1].strip()) if mounts else None


class FailingMachines(ClusterTest):
    options = {"controllers": 1, "workers": 0, "controller_args": ["--lease", "8s"]}

    @classmethod
    def setUpClass(cls) -> None:
        super().setUpClass()
        cluster = cls.cluster
        cluster.drigs("settings", "set", "--failover", "30s")
        hung_disk, read_only_disk = cluster.enter_context(loop_disk()), cluster.enter_context(loop_disk())
        cls.hung = Victim(cluster, "hung", disk=hung_disk)
        cls.read_only = Victim(cluster, "read-only", has_cgroups=False, disk=read_only_disk)
        cls.sigcont = Victim(cluster, "sigcont", has_cgroups=False)
        cls.escaped = Victim(cluster, "cgroup")
        cls.spare = cluster.add_worker([word for name in NAMES for word in ("--label", f"{name}=yes")])
        cluster.drigs("worker", "drain", cls.spare.name)
        for victim in cls.hung, cls.read_only, cls.sigcont, cls.escaped:
            victim.start_job()
        cluster.drigs("worker", "resume", cls.spare.name)

        cls.hang = cluster.enter_context(contextlib.ExitStack())
        cls.hang.enter_context(hung(hung_disk))
        make_read_only(read_only_disk)
        cls.sigcont.worker.kill()
        if own := cgroup_of(os.getpid()):
            (own / "cgroup.procs").write_text(str(cls.escaped.pid))
        cls.escaped.worker.kill()
        cls.lease_expiry = time.monotonic() + PAST_THE_LEASE

    def finish(self, victim: Victim, attempts: list[int]) -> None:
        """Lets the job complete, and checks that exactly these attempts executed, one after the other."""
        (victim.dir / "stop").touch()
        self.cluster.wait_for_state(victim.job, "COMPLETED")
        ticks = victim.ticks()
        self.assertTrue(ticks == sorted(ticks), "two attempts executed at once")
        self.assertEqual(sorted(set(ticks)), attempts)

    def test_job_pauses_and_moves_when_the_disk_hangs(self) -> None:
        self.hung.wait_for_ticks(2)
        self.hang.close()
        wait_for("the worker to recover", lambda: self.hung.view()["state"] == "READY")
        wait_for("the paused attempt to be killed", lambda: not has_job_processes(self.hung.worker))
        self.finish(self.hung, [1, 2])

    def test_job_continues_on_a_read_only_disk_and_new_jobs_go_elsewhere(self) -> None:
        # Only the passing of the whole lease shows that the worker still renews it.
        time.sleep(max(0, self.lease_expiry - time.monotonic()))
        self.read_only.wait_for_ticks(1)
        wait_for("the worker to be unhealthy", lambda: self.read_only.view()["state"] == "UNHEALTHY")
        self.assertIn("read-only", self.read_only.view()["reason"].lower())
        job = self.cluster.submit("-l", self.read_only.label, "--", "sh", "-c", "echo $DRIGS_WORKER_ID")
        self.cluster.wait_for_state(job, "COMPLETED")
        self.assertEqual(self.cluster.drigs("logs", job).stdout.split()[-1], self.spare.name)
        self.assertEqual(set(self.read_only.ticks()), {1})

    def test_moved_job_stays_paused_after_sigcont(self) -> None:
        self.sigcont.wait_for_ticks(2)
        os.killpg(os.getpgid(self.sigcont.pid), signal.SIGCONT)
        self.sigcont.wait_for_ticks(2)
        self.finish(self.sigcont, [1, 2])

    def test_process_in_another_cgroup_pauses_with_its_job(self) -> None:
        if not cgroup_of(os.getpid()):
            self.skipTest("needs cgroup v2")
        self.escaped.wait_for_ticks(2)
        self.finish(self.escaped, [1, 2])

"""A job is suspended for its snapshots. It does not notice that, and never stays suspended."""

import signal
from pathlib import Path

from drigs_testing import TIMEOUT, wait_for
from project_helpers import ProjectTest, on, sh

# Changes all of a memory map, which must therefore be copied during a suspension.
BUSY = """
import itertools, mmap, os, time
file, ticks = os.open("state.bin", os.O_RDWR | os.O_CREAT), os.open("/var/tmp/ticks", os.O_WRONLY | os.O_CREAT | os.O_APPEND)
os.ftruncate(file, 64 << 20)
state = mmap.mmap(file, 0)
for step in itertools.count():
    state[::4096] = bytes([step % 255 + 1]) * (len(state) // 4096)
    os.write(ticks, b".")
    time.sleep(0.01)
"""
# Each round prints a result that is always the same. With `-m`, the shell would go on without a command that it sees stop.
PIPELINE = """
set -m -o pipefail; trap 'echo continued' CONT; exec 3>>rounds.log
until [ -e "$1" ]; do seq 20000 | sort -r | (sleep 0.05; cksum); echo status $?; echo round >&3; done
"""
SUBPROCESS = r"""
import os, signal, subprocess, sys
signal.signal(signal.SIGCONT, lambda *_: print("continued"))
stopped = subprocess.Popen(["sh", "-c", "kill -STOP $$; echo resumed"])
os.waitpid(stopped.pid, os.WUNTRACED)
shell = subprocess.Popen(["bash", "pipeline.sh", sys.argv[1]])
while not os.path.exists(sys.argv[1]):
    child = subprocess.Popen(["sh", "-c", "sleep 0.02; exit 3"])
    os.write(1, b"child %d\n" % os.waitpid(child.pid, os.WUNTRACED | os.WCONTINUED)[1])
print("shell", shell.wait())
stopped.kill()
"""
SNAPSHOTS = 4


def is_halted(pid):
    """Whether a process is traced, or its cgroup is told to freeze."""
    files = {"freezer": ("freezer.state", "FR"), "": ("cgroup.freeze", "1")}
    for line in Path(f"/proc/{pid}/cgroup").read_text().splitlines():
        _, controller, group = line.split(":", 2)
        if controller in files:
            name, frozen = files[controller]
            paths = [Path(f"/sys/fs/cgroup/{mount}{group}/{name}") for mount in (controller, "unified")]
            if any(it.exists() and it.read_text().startswith(frozen) for it in paths):
                return True
    return Path(f"/proc/{pid}/stat").read_text().rpartition(") ")[2][0] == "t"


class Suspension(ProjectTest):
    @classmethod
    def setUpClass(cls):
        super().setUpClass()
        cls.workers = {
            "with cgroups": cls.add_worker(has_tools=False),
            "without cgroups": cls.add_worker(has_tools=False, prepare=lambda it: it.shell("umount -R /sys/fs/cgroup")),
        }

    def submit(self, worker, script):
        return self.cluster.submit("--resumable", "--files", ".", *on(worker), *sh(script))

    def kill_agent_during_suspension(self, worker):
        self.write({"busy.py": BUSY})
        job = self.submit(worker, "echo $$ >/var/tmp/pid; exec python3 busy.py")
        ticks = worker.dir / "scratch/ticks"
        wait_for("the job to start", ticks.exists, interval=0.01)
        pid = int((worker.dir / "scratch/pid").read_text())
        wait_for("a suspension", lambda: is_halted(pid), interval=0.002)
        worker.process.send_signal(signal.SIGSTOP)
        try:
            self.assertTrue(is_halted(pid), "the suspension ended before the agent stopped")
            before = ticks.stat().st_size
        finally:
            worker.kill()
        wait_for("the job to continue", lambda: ticks.stat().st_size > before + 10)
        worker.start()
        self.cluster.drigs("cancel", job)
        self.finish(job, "CANCELLED")

    def test_a_job_continues_when_its_agent_dies_during_a_suspension(self):
        for name, worker in self.workers.items():
            with self.subTest(name):
                self.kill_agent_during_suspension(worker)

    def test_a_pipeline_and_a_subprocess_end_as_by_hand(self):
        self.write({"pipeline.sh": PIPELINE, "main.py": SUBPROCESS})
        by_hand = self.cluster.run("sh", "-c", "(sleep 2; touch end) & python3 main.py end; rm end rounds.log").stdout
        jobs = {name: self.submit(worker, "exec python3 main.py /var/tmp/end") for name, worker in self.workers.items()}
        stored = {job: set() for job in jobs.values()}

        def has_enough_snapshots():
            for job, logs in stored.items():
                logs.add(self.cluster.drigs("cp", "--checkpoint", f"{job}:rounds.log", "-", check=False).stdout)
            return all(len(logs - {""}) >= SNAPSHOTS for logs in stored.values())

        # Each suspension delays the next by 100 times its length, which grows with the load.
        wait_for("several snapshots", has_enough_snapshots, 4 * TIMEOUT)
        for name, job in jobs.items():
            with self.subTest(name):
                (self.workers[name].dir / "scratch/end").touch()
                self.finish(job)
                printed = {line for line in self.cluster.drigs("logs", job).stdout.splitlines() if not line.startswith("drigs: ")}
                self.assertEqual(printed, set(by_hand.splitlines()))

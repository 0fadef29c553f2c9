"""The parts of `careless` for disks that start nearly full, and for output files that no job has named."""

import random
import re
import time

from drigs_testing import wait_for
from drigs_testing.machines import DIR, Machine
from drigs_testing.small_machines import SmallMachine

FINISHED = ("COMPLETED", "FAILED", "CANCELLED")
# The seconds for which a worker may be closed to a user who has no files on it.
MAX_CLOSED = 120
# The run fails if a user sees no job finish for this many seconds.
STALL = 300
# Each task leaves a hundredth of the smallest disk, in four files.
SWEEP = "mkdir data; for n in 1 2 3 4; do yes $DRIGS_TASK_ID | head -c 10M >data/$n; sleep 0.5; done"
SWEEP_TASKS_PER_MACHINE = 60
# A little less than the directory of a small task takes.
MIN_TASK_KIB = 28
# Adds the directories of a job's tasks in a range, as copies of the first task's. Each appears at once, as a real one does.
COPY_TASKS = f"""
import os, pathlib, stat, sys
os.chdir("{DIR}/worker")
job, first, count = map(int, sys.argv[1:])
(source,) = pathlib.Path("finished").glob(f"{{job}}.0.*")
entries = [(str(it.relative_to(source)), it.lstat(), it.is_file() and it.read_bytes()) for it in [source, *sorted(source.rglob("*"))]]
os.umask(0)
for task in range(first, count):
    for name, info, data in entries:
        path = os.path.normpath("copy/" + name)
        (os.mkdir if stat.S_ISDIR(info.st_mode) else os.mknod)(path, info.st_mode)
        if data:
            with open(path, "wb") as file: file.write(b"%d\\n" % task if name == "files/result" else data)
        os.chown(path, info.st_uid, info.st_gid)
    os.rename("copy", f"finished/{{job}}.{{task}}.1")
"""
# Prints the number of a job's tasks whose file is on the worker's disk.
COUNT_RESULTS = f"""
import pathlib, sys
dirs = pathlib.Path("{DIR}/worker/finished").glob(sys.argv[1] + ".*")
files = ((it.name.split(".")[1], it / "files/result") for it in dirs)
print(len({{task for task, file in files if file.exists() and file.read_text() == task + "\\n"}}))
"""


def machine_kind(tasks: int) -> type[SmallMachine]:
    """Returns a machine whose `/var/lib` has 4G, plus room for finished `tasks`. A twentieth of 1G would barely hold one trainer."""
    size, inodes = (4 << 20) + 40 * tasks, 40_000 + 15 * tasks

    class LargerMachine(SmallMachine):
        boot_script = f"[ -e lib.img ] || mkfs.ext4 -q -b 4096 -N {inodes} lib.img {size}k >/dev/null\n{SmallMachine.boot_script}"

    return LargerMachine


def fill(machines: list[Machine], disk: str, percent: int) -> None:
    """Fills a disk of each machine to `percent` with a file outside DRIGS."""
    for machine in machines:
        used, free = map(int, machine.shell(f"df -B1 --output=used,avail {disk} | tail -n 1").split())
        # A thousandth more, because exactly 90% is on the edge of what counts as filling up.
        machine.shell(f"fallocate -l {(used + free) * (10 * percent + 1) // 1000 - used} {disk}/videos")
        print(machine.name, machine.shell(f"df -h --output=target,size,avail,pcent {disk} | tail -n 1"), end="", flush=True)


def advice(client: Machine, job: int) -> set[int]:
    """Returns the jobs whose files the owner of a waiting job is told to delete."""
    text = " ".join(client.drigs("explain", job).stdout.split())
    return {int(it) for it in re.findall(r"job (\d+) has \d", text)} if "drigs storage delete" in text else set()


def deletions(client: Machine, job: int) -> list[str]:
    return [it["text"] for it in client.json("events", "--job", job) if it["event"] in ("FILES_DELETED", "EXPIRED")]


class Probes:
    """Keeps an empty job on each worker. The time until it completes is an upper bound on how long the worker was closed."""

    def __init__(self, client: Machine, workers: str) -> None:
        self.client, self.longest, self.count = client, 0.0, 0
        self.waiting: dict[str, tuple[int, float]] = {}
        # For each worker, when the last completed job was submitted.
        self.passed = dict.fromkeys(workers, 0.0)

    def submit(self) -> None:
        for worker in self.passed.keys() - self.waiting.keys():
            now = time.monotonic()
            self.waiting[worker] = self.client.submit("--name", "probe", "--files", "code", "-l", f"worker={worker}", "--", "true"), now

    def poll(self, listed: set[int]) -> None:
        for worker, (job, submitted) in list(self.waiting.items()):
            waited = time.monotonic() - submitted
            assert waited <= MAX_CLOSED, f"{worker} was closed for {waited:.0f} s:\n{self.client.drigs('explain', job).stdout}"
            if job not in listed:
                assert self.client.state(job) == "COMPLETED", self.client.drigs("explain", job).stdout
                self.passed[worker], self.longest, self.count = submitted, max(self.longest, waited), self.count + 1
                del self.waiting[worker]

    def wait(self) -> None:
        """Waits for the submitted jobs."""
        while self.waiting:
            time.sleep(0.5)
            self.poll({job for job, _ in self.waiting.values() if self.client.state(job) not in FINISHED})

    def have_passed_since(self, moment: float) -> bool:
        return min(self.passed.values()) > moment


class Sweep:
    """An array whose tasks leave more than the disks have free. It must be held back, and lose no file without an event."""

    def __init__(self, client: Machine, machines: int) -> None:
        self.client, self.began = client, time.monotonic()
        indices = f"0-{SWEEP_TASKS_PER_MACHINE * machines - 1}"
        self.job = client.submit("--name", "sweep", "--files", "code", "--array", indices, "--", "sh", "-ec", SWEEP)
        self.completed = 0
        # Since when no task has run, and the owner has been told what to delete.
        self.held_since: float | None = None

    def poll(self) -> None:
        tasks = self.client.json("inspect", self.job)["tasks"]
        assert tasks["completed"] + tasks["failed"] < sum(tasks.values()), f"the sweep was not held back: {tasks}"
        if tasks["running"] or tasks["completed"] != self.completed or self.job not in advice(self.client, self.job):
            self.completed, self.held_since = tasks["completed"], None
            assert time.monotonic() - self.began < STALL, "the sweep is not held back:\n" + self.client.drigs("explain", self.job).stdout
        elif self.held_since is None:
            self.held_since = time.monotonic()

    def finish(self) -> None:
        """Checks the files of the completed tasks, and deletes them."""
        self.client.drigs("cancel", self.job)
        wait_for("the sweep to end", lambda: self.client.state(self.job) in FINISHED)
        ends = (re.match(r"(\d+\.\d+\.\d+) on \w+: SUCCESS", it["text"]) for it in self.client.json("events", "--job", self.job))
        attempts = {it[1] for it in ends if it}
        damaged = {it for it in attempts if not self._has_data(it.split(".")[1])}
        assert attempts - damaged, "no task of the sweep has kept its files"

        def untold() -> set[str]:
            return damaged - set(re.findall(r"\d+\.\d+\.\d+", " ".join(deletions(self.client, self.job))))

        wait_for(lambda: f"an event for the deleted files of {untold()}", lambda: not untold())
        print(f"the sweep was held back after {len(attempts)} tasks, of which {len(damaged)} lost files with an event", flush=True)
        self.client.drigs("storage", "delete", self.job)

    def _has_data(self, task: str) -> bool:
        script = f"for n in 1 2 3 4; do drigs cp {self.job}.{task}:data/$n $n; yes {task} | head -c 10M | cmp - $n; rm $n; done"
        return not self.client.run("sh", "-ec", f"cd $(mktemp -dp .); {script}", check=False).returncode


class FinishedTasks:
    """Leaves `count` finished tasks on `machine`, each with one small file. `real` of them run; the controller knows no others."""

    def __init__(self, client: Machine, machine: Machine, count: int, real: int) -> None:
        self.client, self.machine, self.count, self.real = client, machine, count, min(real, count)
        began, flags = time.monotonic(), ("--name", "small", "--files", "code", "-l", f"worker={machine.name}")
        self.job = client.submit(*flags, "--array", f"0-{self.real - 1}", "--", "sh", "-c", "echo $DRIGS_TASK_ID >result")
        completed, progress = 0, began
        while completed < self.real:
            time.sleep(10)
            tasks = client.json("inspect", self.job)["tasks"]
            assert not tasks["failed"], f"small tasks have failed: {tasks}"
            if tasks["completed"] > completed:
                completed, progress = tasks["completed"], time.monotonic()
            assert time.monotonic() - progress < STALL, "no progress: " + client.drigs("explain", self.job).stdout
            print(f"{completed} small tasks completed in {time.monotonic() - began:.0f} s", flush=True)
        machine.run("python3", "-c", COPY_TASKS, self.job, self.real, count, root=True, timeout=3 * STALL)

    def wait_until_measured(self) -> None:
        """A worker measures a real task when it ends, but the copies only later. It lists a filling disk's holders after that."""
        began = time.monotonic()

        def is_measured() -> bool:
            status = " ".join(self.machine.drigs("status", check=False).stdout.split())
            sizes = re.findall(rf"has ([\d.]+)([MG]) in {DIR}/worker/finished", status)
            return any(float(size) * (1 << 20 if unit == "G" else 1 << 10) >= MIN_TASK_KIB * self.count for size, unit in sizes)

        if self.real < self.count:
            wait_for("the worker to measure the copies", is_measured, timeout=3 * STALL, interval=3)
            print(f"the worker had measured the copies after {time.monotonic() - began:.0f} s", flush=True)

    def check(self, rng: random.Random) -> None:
        """Reads all files on the worker's disk, and fetches some of them."""
        found = int(self.machine.run("python3", "-c", COUNT_RESULTS, self.job, root=True, timeout=3 * STALL).stdout)
        assert found == self.count, f"only {found} of {self.count} small tasks have their file"
        for task in (0, self.real - 1, *rng.choices(range(self.real), k=20)):
            assert self.client.drigs("cp", f"{self.job}.{task}:result", "-").stdout == f"{task}\n"
        print(f"{found} small tasks have kept their file")

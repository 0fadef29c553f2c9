"""Runs commands from one queue, longest first, with separate limits for those that wait and those that compute."""

import contextlib
import enum
import math
import os
import signal
import subprocess
import time
from collections import deque
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path

from cpu_time import CpuMeter

POLL_SECONDS = 0.1
# Seconds between SIGINT and SIGKILL.
GRACE_SECONDS = 10
# The simulation reports a deadlock if it gets almost no CPU time, which can happen at 19.
LOW_PRIORITY = 10
# Tests beyond the minimum start only while the CPU load, over this many seconds, is below the limit.
LOAD_WINDOW_SECONDS = 3


class Kind(enum.Enum):
    SETUP = enum.auto()  # Starts as soon as it can, because other jobs need it.
    TEST = enum.auto()  # Mostly waits for other processes, and has timeouts.
    COMPUTE = enum.auto()  # Runs at low priority.


class JobError(Exception):
    """Fails a job whose command succeeded."""


@dataclass
class Job:
    name: str
    command: Sequence[str | Path]
    kind: Kind
    # The expected duration, which decides only the order.
    seconds: float
    env: Mapping[str, str] = field(default_factory=dict)
    cwd: Path | None = None
    # The jobs that must pass first.
    needs: Sequence[str] = ()
    # Jobs that share a lock never run at once.
    locks: frozenset[str] = frozenset()
    # The number of tests that the job runs at once.
    slots: int = 1
    # Whether no other job of kind TEST may run beside this one.
    alone: bool = False
    # Whether the job starts after the others, and only within `Limits.start_within`.
    is_deferred: bool = False
    # Gets the output of the successful command, and returns more jobs. May raise JobError.
    then: Callable[[str], Iterable["Job"]] = lambda _: ()


@dataclass(frozen=True)
class Limits:
    min_tests: int
    max_tests: int
    # A share of all cores, from 0 to 1.
    max_load: float
    compute_jobs: int
    test_timeout: float
    # Seconds from the start of the run, after which no deferred job starts.
    start_within: float = math.inf


@dataclass
class Result:
    job: Job
    # None if the job passed.
    error: str | None
    start: float
    wall: float = 0
    cpu: float = 0
    # Whether `cpu` leaves out detached processes, such as those of `drigs lab --detach`. It does without a CpuMeter.
    is_cpu_partial: bool = False


class Load:
    """Measures the share of the cores that is taken by processes of normal priority, or that waits for a disk."""

    def __init__(self) -> None:
        self._cores = {f"cpu{number}" for number in os.sched_getaffinity(0)}
        self._samples: deque[tuple[int, int]] = deque(maxlen=round(LOAD_WINDOW_SECONDS / POLL_SECONDS))

    def sample(self) -> float:
        """Returns the load over the window. Call it once per poll."""
        rows = [line.split() for line in Path("/proc/stat").read_text().splitlines()]
        # The columns are user, nice, system, idle, iowait, irq, softirq and steal; see proc_stat(5).
        ticks = [sum(int(row[column]) for row in rows if row[0] in self._cores) for column in range(1, 9)]
        total, spare = sum(ticks), ticks[1] + ticks[3]
        self._samples.append((total, spare))
        first_total, first_spare = self._samples[0]
        return 1 - (spare - first_spare) / (total - first_total) if total > first_total else 1


class Running:
    """A job's process. It has its own session, so that a kernel with autogroups shares the CPU evenly between jobs."""

    def __init__(self, job: Job, log: Path) -> None:
        self.job, self.start = job, time.monotonic()
        self.error: str | None = None
        self._kill_at: float | None = None
        log.parent.mkdir(parents=True, exist_ok=True)
        self.meter = CpuMeter.create()
        # A pipe would stay open for as long as any process that a failed test left behind.
        with log.open("wb") as output, contextlib.ExitStack() as on_error:
            if self.meter:
                on_error.callback(self.meter.finish)
            self._process = subprocess.Popen(
                job.command,
                cwd=job.cwd,
                env={**os.environ, **job.env},
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=output,
                start_new_session=True,
                preexec_fn=self._prepare_child,
            )
            on_error.pop_all()

    def stop(self, reason: str) -> None:
        if self._kill_at is None:
            self.error, self._kill_at = reason, time.monotonic() + GRACE_SECONDS
            self._signal(signal.SIGINT)

    def poll(self) -> float | None:
        """Returns the job's CPU time once it has ended."""
        pid, status, usage = os.wait4(self._process.pid, os.WNOHANG)
        if self._kill_at is not None and (pid or time.monotonic() > self._kill_at):
            self._signal(signal.SIGKILL)
        if not pid:
            return None
        code = self._process.returncode = os.waitstatus_to_exitcode(status)
        if code and not self.error:
            self.error = f"exit code {code}" if code > 0 else f"signal {-code}"
        return self.meter.finish() if self.meter else usage.ru_utime + usage.ru_stime

    def _prepare_child(self) -> None:
        if self.meter:
            self.meter.enter()
        if self.job.kind is Kind.COMPUTE:
            _lower_priority()

    def _signal(self, number: int) -> None:
        with contextlib.suppress(ProcessLookupError):
            os.killpg(self._process.pid, number)


class Queue:
    """Prints each job's output when the job ends, and keeps it in the directory `logs`."""

    def __init__(self, limits: Limits, logs: Path) -> None:
        self.results: dict[str, Result] = {}
        # The deferred jobs for which no time was left.
        self.left_out: list[str] = []
        # Called as soon as a job that has run has its result.
        self.on_end: Callable[[Result], None] = lambda _: None
        self._limits, self._logs = limits, logs
        self._pending: list[Job] = []
        self._running: list[Running] = []
        self._start = self._last_test_start = time.monotonic()
        self._is_interrupted = False

    def elapsed(self) -> float:
        return time.monotonic() - self._start

    def log(self, job: Job) -> Path:
        return self._logs / f"{job.name}.log"

    def output(self, job: Job) -> str:
        return self.log(job).read_text(errors="replace") if self.log(job).exists() else ""

    def interrupt(self) -> None:
        """Makes all unfinished jobs fail. A signal handler may call it."""
        self._is_interrupted = True

    def run(self, jobs: Iterable[Job]) -> None:
        self._add(jobs)
        load = Load()
        while self._pending or self._running:
            self._reap()
            self._drop_unrunnable()
            self._start_jobs(load.sample())
            time.sleep(POLL_SECONDS)

    def _add(self, jobs: Iterable[Job]) -> None:
        pending = [*self._pending, *jobs]
        names = [*self.results, *(it.job.name for it in self._running), *(it.name for it in pending)]
        for job in pending:
            if names.count(job.name) > 1:
                raise JobError(f"two jobs are named {job.name}")
            if unknown := set(job.needs).difference(names):
                raise JobError(f"{job.name} needs the unknown job {min(unknown)}")

        def rank(job: Job) -> tuple[bool, bool, float, float]:
            # Jobs that share a lock take as long as their sum. One that runs alone goes first, when it need not wait for others.
            serial = sum(it.seconds for it in pending if it is job or it.locks & job.locks)
            return job.alone, not job.is_deferred, serial, job.seconds

        self._pending = sorted(pending, key=rank, reverse=True)

    def _reap(self) -> None:
        for running in list(self._running):
            job, wall = running.job, time.monotonic() - running.start
            if self._is_interrupted:
                running.stop("interrupted")
            elif job.kind is Kind.TEST and wall > self._limits.test_timeout:
                running.stop("timed out")
            if (cpu := running.poll()) is None:
                continue
            self._running.remove(running)
            result = self.results[job.name] = Result(job, running.error, running.start - self._start, wall, cpu, not running.meter)
            if not result.error:
                try:
                    self._add(job.then(self.output(job)))
                except JobError as error:
                    result.error = str(error)
            self.on_end(result)
            verdict = f"FAILED ({result.error})" if result.error else "passed"
            self._print(f"== {job.name} {verdict} after {wall:.0f} s, {cpu:.0f} s of CPU time\n{self.output(job)}")

    def _drop_unrunnable(self) -> None:
        for job in list(self._pending):
            if self._is_interrupted:
                self._drop(job, "interrupted")
            elif failed := [name for name in job.needs if name in self.results and self.results[name].error]:
                self._drop(job, f"needs {failed[0]}")
            elif job.is_deferred and self.elapsed() > self._limits.start_within:
                self._pending.remove(job)
                self.log(job).unlink(missing_ok=True)
                self.left_out.append(job.name)

    def _drop(self, job: Job, reason: str) -> None:
        self._pending.remove(job)
        self.log(job).unlink(missing_ok=True)
        self.results[job.name] = Result(job, f"not run: {reason}", self.elapsed())

    def _start_jobs(self, load: float) -> None:
        # Shorter jobs do not overtake one that waits for slots, or it could wait until the end.
        full: set[Kind] = set()
        for job in list(self._pending):
            is_locked = any(job.locks & it.job.locks for it in self._running)
            if job.kind in full or is_locked or any(name not in self.results or self.results[name].error for name in job.needs):
                continue
            if not self._has_capacity(job, load):
                full.add(job.kind)
                continue
            try:
                self._running.append(Running(job, self.log(job)))
            except OSError as error:
                self._drop(job, str(error))
                continue
            self._pending.remove(job)
            if job.kind is Kind.TEST:
                self._last_test_start = time.monotonic()
            self._print(f"-- {job.name} started; {len(self._running)} running, {len(self._pending)} queued, load {load:.0%}")

    def _has_capacity(self, job: Job, load: float) -> bool:
        others = [it.job for it in self._running if it.job.kind is job.kind]
        if job.kind is Kind.SETUP or not others:
            return True
        if job.kind is Kind.COMPUTE:
            return len(others) < self._limits.compute_jobs
        slots = job.slots + sum(it.slots for it in others)
        if slots > self._limits.max_tests or any(it.alone for it in [job, *others]):
            return False
        is_load_current = time.monotonic() - self._last_test_start >= LOAD_WINDOW_SECONDS
        return slots <= self._limits.min_tests or (is_load_current and load < self._limits.max_load)

    def _print(self, text: str) -> None:
        print(f"[{self.elapsed():4.0f} s] {text}", flush=True)


def _lower_priority() -> None:
    os.nice(LOW_PRIORITY)
    # With autogroups, a process's nice value counts only within its session; see sched(7). Ordinary users may set the session's
    # value only every 100 ms.
    for _ in range(5):
        try:
            Path("/proc/self/autogroup").write_text(str(LOW_PRIORITY))
        except BlockingIOError:
            time.sleep(0.1)
            continue
        except OSError:
            pass
        return

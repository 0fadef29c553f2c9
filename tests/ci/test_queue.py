"""The queue of `.ci/run`, with shell commands as jobs."""

import contextlib
import dataclasses
import io
import os
import sys
import tempfile
import unittest
from pathlib import Path
from typing import Any
from unittest import mock

from drigs_testing import ROOT, TIMEOUT

sys.path.insert(0, str(ROOT / ".ci"))
import job_queue
from job_queue import Job, JobError, Kind, Limits, Queue

LIMITS = Limits(min_tests=2, max_tests=3, max_load=0.7, compute_jobs=1, test_timeout=TIMEOUT)


def until_started(*names: str) -> str:
    return "; ".join(f"until [ -e {name}.started ]; do sleep 0.05; done" for name in names)


class QueueTest(unittest.TestCase):
    def setUp(self) -> None:
        self.dir = Path(self.enterContext(tempfile.TemporaryDirectory()))
        self.output = self.enterContext(contextlib.redirect_stdout(io.StringIO()))
        self.enterContext(mock.patch.object(job_queue, "LOAD_WINDOW_SECONDS", 0))
        self.load = self.enterContext(mock.patch.object(job_queue.Load, "sample", return_value=1))

    def job(self, name: str, script: str = ":", kind: Kind = Kind.TEST, seconds: float = 1, **options: Any) -> Job:
        return Job(name, ["sh", "-ec", f"touch {name}.started; {script}"], kind, seconds, cwd=self.dir, **options)

    def run_jobs(self, *jobs: Job, **limits: Any) -> dict[str, str | None]:
        """Returns the error of each job."""
        self.queue = Queue(dataclasses.replace(LIMITS, **limits), self.dir / "logs")
        self.queue.run(jobs)
        return {name: result.error for name, result in self.queue.results.items()}

    def most_at_once(self) -> int:
        return max(int(line.split("; ")[1].split()[0]) for line in self.output.getvalue().splitlines() if " started; " in line)

    def test_longest_job_starts_first(self) -> None:
        jobs = [self.job(name, seconds=seconds) for name, seconds in [("short", 1), ("long", 9), ("medium", 5)]]
        self.assertEqual(list(self.run_jobs(*jobs, max_tests=1)), ["long", "medium", "short"])

    def test_deferred_job_comes_last_and_is_left_out_only_when_the_time_is_up(self) -> None:
        jobs = self.job("deferred", seconds=9, is_deferred=True), self.job("other")
        self.assertEqual((list(self.run_jobs(*jobs, max_tests=1)), self.queue.left_out), (["other", "deferred"], []))
        self.assertEqual((self.run_jobs(*jobs, start_within=-1), self.queue.left_out), ({"other": None}, ["deferred"]))

    def test_busy_machine_runs_the_minimum(self) -> None:
        self.run_jobs(*(self.job(name) for name in "abcd"))
        self.assertEqual(self.most_at_once(), 2)

    def test_idle_machine_runs_the_maximum(self) -> None:
        self.load.return_value = 0
        self.run_jobs(*(self.job(name) for name in "abcd"))
        self.assertEqual(self.most_at_once(), 3)

    def test_job_with_more_slots_than_the_limit_runs_alone(self) -> None:
        self.assertEqual(self.run_jobs(self.job("a", slots=9), self.job("b")), {"a": None, "b": None})
        self.assertEqual(self.most_at_once(), 1)

    def test_locks_and_alone_keep_jobs_apart(self) -> None:
        lock = frozenset(["lock"])
        self.run_jobs(self.job("a", locks=lock), self.job("b", locks=lock), self.job("c", alone=True))
        self.assertEqual(self.most_at_once(), 1)

    def test_computing_job_overlaps_tests_at_low_priority(self) -> None:
        computing = self.job("c", f"nice; {until_started('a', 'b')}", Kind.COMPUTE)
        self.run_jobs(self.job("a", until_started("c")), self.job("b", until_started("c")), computing)
        self.assertEqual(int(self.queue.output(computing)), min(19, os.nice(0) + job_queue.LOW_PRIORITY))

    def test_cpu_time_includes_detached_processes_or_is_marked(self) -> None:
        (self.dir / "spin.py").write_text("import time\nwhile time.process_time() < 0.5: pass\nopen('spun.started', 'w')")
        self.run_jobs(self.job("a", f"(setsid {sys.executable} spin.py &); until [ -e spun.started ]; do sleep 1; done"))
        result = self.queue.results["a"]
        self.assertEqual(result.cpu < 0.5, result.is_cpu_partial, result.cpu)

    def test_failure_stops_only_the_jobs_that_need_it(self) -> None:
        missing = Job("missing", [self.dir / "missing"], Kind.SETUP, 1)
        jobs = [self.job("a", "echo cause; exit 3"), self.job("b", needs=["a"]), self.job("c", needs=["b"]), self.job("d")]
        errors = self.run_jobs(*jobs, missing, self.job("e", needs=["missing"]))
        self.assertIn("No such file", errors.pop("missing") or "")
        self.assertEqual(
            errors, {"a": "exit code 3", "b": "not run: needs a", "c": "not run: needs b", "d": None, "e": "not run: needs missing"}
        )
        self.assertIn("cause\n", self.output.getvalue())

    def test_job_can_add_jobs_or_reject_its_output(self) -> None:
        def reject(output: str) -> list[Job]:
            raise JobError(output.strip())

        errors = self.run_jobs(self.job("a", then=lambda _: [self.job("b", "echo wrong", then=reject)]))
        self.assertEqual(errors, {"a": None, "b": "wrong"})

    def test_hung_test_is_killed(self) -> None:
        with mock.patch.object(job_queue, "GRACE_SECONDS", 0):
            self.assertEqual(self.run_jobs(self.job("a", "trap '' INT; sleep 3600"), test_timeout=0.5), {"a": "timed out"})

    def test_interrupt_fails_the_unfinished_jobs(self) -> None:
        def interrupt(_: str) -> list[Job]:
            self.queue.interrupt()
            return []

        errors = self.run_jobs(self.job("a", "exec sleep 3600"), self.job("b", then=interrupt), self.job("c"))
        self.assertEqual(errors, {"a": "interrupted", "b": None, "c": "not run: interrupted"})

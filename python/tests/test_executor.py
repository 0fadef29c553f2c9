"""Python functions as jobs."""

from __future__ import annotations

import concurrent.futures
import os
import subprocess
import sys
import unittest
from dataclasses import dataclass

from local import controller

import drigs


@dataclass
class Point:
    x: int


def double(point: Point) -> Point:
    print("this is output, no result")
    return Point(2 * point.x)


def fail(text: str) -> None:
    raise KeyError(text)


def leave() -> None:
    os._exit(3)


def much(size: int) -> bytes:
    return os.urandom(size)


SCRIPT = """
from dataclasses import dataclass
from drigs import Client, Executor

@dataclass
class Point:
    x: int

def double(point):
    return Point(2 * point.x)

if __name__ == "__main__":
    with Executor() as pool:
        print(list(pool.map(double, [Point(1), Point(2)])))
"""


class Executor(unittest.TestCase):
    client: drigs.LocalController

    @classmethod
    def setUpClass(cls) -> None:
        cls.client = controller()

    def pool(self, **settings: object) -> drigs.Executor:
        return drigs.Executor(self.client, **settings)

    def test_results_come_back_in_order(self) -> None:
        with self.pool(cpus=0.1) as pool:
            self.assertEqual(list(pool.map(double, map(Point, range(4)))), [Point(0), Point(2), Point(4), Point(6)])

    def test_map_cancels_the_remaining_calls_at_its_timeout(self) -> None:
        with self.pool(name="timed", extra={"hold": True}) as pool, self.assertRaises(concurrent.futures.TimeoutError):
            list(pool.map(double, map(Point, range(3)), timeout=0.1, chunksize=2))
        self.assertEqual([job.status for job in self.client.jobs(name="timed.")], [drigs.JobStatus.CANCELLED] * 3)

    def test_exceptions_come_back_with_their_traceback(self) -> None:
        with self.pool() as pool, self.assertRaisesRegex(KeyError, "lost") as raised:
            pool.submit(fail, "lost").result()
        self.assertIn("in fail", str(raised.exception.__cause__))

    def test_a_job_that_ends_without_a_result_is_a_failure(self) -> None:
        with self.pool() as pool, self.assertRaises(drigs.JobFailed) as raised:
            pool.submit(leave).result()
        self.assertEqual(raised.exception.job.status, drigs.JobStatus.FAILED)

    def test_too_much_is_refused(self) -> None:
        with self.pool() as pool:
            self.assertEqual(len(pool.submit(much, 2 << 20).result()), 2 << 20)
            with self.assertRaisesRegex(ValueError, "write it to a file"):
                pool.submit(much, 4 << 20).result()
            with self.assertRaisesRegex(ValueError, "pass large data by path"):
                pool.submit(len, os.urandom(1 << 20))

    def test_a_waiting_call_can_be_cancelled(self) -> None:
        with self.pool(extra={"hold": True}) as pool:
            call = pool.submit(double, Point(1))
            self.assertTrue(call.cancel())
            self.assertEqual(concurrent.futures.wait([call]).done, {call})
            self.assertEqual(self.client.wait(call.job_id).status, drigs.JobStatus.CANCELLED)
            other = pool.submit(double, Point(1))
            self.client.cancel(other.job_id)
            with self.assertRaises(concurrent.futures.CancelledError):
                other.result()

    def test_nothing_is_taken_after_the_shutdown(self) -> None:
        pool = self.pool(extra={"hold": True})
        call = pool.submit(double, Point(1))
        pool.shutdown(cancel_futures=True)
        self.assertTrue(call.cancelled())
        with self.assertRaises(RuntimeError):
            pool.submit(double, Point(1))

    def test_a_script_travels_with_its_functions(self) -> None:
        self.assertEqual(self.run_script(SCRIPT), "[Point(x=2), Point(x=4)]\n")

    def test_a_script_without_a_guard_is_told_so(self) -> None:
        unguarded = SCRIPT.replace('if __name__ == "__main__":', "if True:")
        with self.assertRaisesRegex(RuntimeError, "move that code under"):
            self.run_script(unguarded)

    def run_script(self, text: str) -> str:
        import tempfile

        with tempfile.NamedTemporaryFile("w", suffix=".py") as script:
            script.write(text)
            script.flush()
            env = {**os.environ, **self.client.environment, "PYTHONPATH": os.pathsep.join(sys.path)}
            done = subprocess.run([sys.executable, script.name], env=env, capture_output=True, text=True)
        if done.returncode != 0:
            raise RuntimeError(done.stderr)
        return done.stdout


if __name__ == "__main__":
    unittest.main()

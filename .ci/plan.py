"""The jobs of .ci/run."""

import contextlib
import json
import math
import os
import re
import shlex
from collections.abc import Iterator
from fnmatch import fnmatchcase
from functools import partial
from pathlib import Path

import rust_tests
from job_queue import Job, JobError, Kind, Result

SUITES = {
    "ci": "tests/ci",
    "dashboard": "tests/dashboard",
    "machines": "tests/machines",
    "manual": "tests/manual",
    "python": "python/tests",
    "remote": "tests/remote",
    "slurm": "tests/slurm",
}
# The suites with a cluster for each module. They come last, because two slow cores cannot run them all within CI's 90 minutes.
DEFERRED = ["dashboard", "machines", "remote", "slurm"]
# Rust tests that only compute and do not depend on the wall clock.
COMPUTING = ["rust/drigs-core", "rust/sim-tests", "rust/core-sim"]
# Tests that keep all cores busy while their clusters must meet deadlines.
ALONE = ["demo", "dashboard/test_history"]
# Tests that cannot reserve a port, because a service, a tutorial or `LocalController` chooses it. Without a network of their own, they
# run alone.
UNRESERVED_PORTS = ["manual/test_tutorials", "python", "rust/it/release"]
# Runs a command in a new network namespace.
PRIVATE_NETWORK = Path(__file__).resolve().with_name("private-network")
LOCKS = {
    # Without a memory cgroup, a killed job is blamed for any OOM kill on the machine. These tests cause or rule out such kills.
    "OOM counter": ["machines/test_sharing", "rust/it/docker", "rust/it/supervision", "slurm/test_queries"],
    # Chromium aborts its requests when a network interface changes. These tests run it, or may change the machine's own interfaces.
    "network interfaces": ["dashboard", "rust/it/docker", "rust/chaos-tests/*"],
    # Cargo locks its target directory.
    "target/checks": ["clippy", "rustdoc"],
}
# Expected seconds of a job that has not yet been timed on this machine. The first match counts.
ESTIMATES = {
    "machines": 600,
    "rust/sim-tests/seeds": 600,
    "clippy": 500,
    "remote/test_fail*": 300,
    "rust/drigs-controller": 300,
    "rust/it/supervision": 300,
    "rust/core-sim": 300,
    "rust/it/cluster": 200,
    "rust/it/gangs": 200,
    "rust/it/gpus": 200,
    "rust/it/third_party": 200,
    "manual/test_tutorials": 200,
    "rustdoc": 200,
    "remote": 120,
    "slurm": 120,
    "rust": 60,
    "*": 30,
}


def matches(name: str, *patterns: str) -> bool:
    """Returns whether a pattern names this job, or a group that contains it."""
    return any(fnmatchcase(name, it) or fnmatchcase(name, f"{it.rstrip('/')}/*") for it in patterns)


class Durations:
    """The seconds that each job took when it last passed."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._seconds: dict[str, float] = {}
        with contextlib.suppress(OSError, ValueError, TypeError):
            self._seconds = {name: float(seconds) for name, seconds in dict(json.loads(path.read_text())).items()}

    def expected(self, name: str) -> float:
        return self._seconds.get(name, next(seconds for pattern, seconds in ESTIMATES.items() if matches(name, pattern)))

    def save(self, results: list[Result]) -> None:
        # The wall time of a computing job depends mostly on what ran beside it.
        seconds = {it.job.name: round(it.cpu if it.job.kind is Kind.COMPUTE else it.wall) for it in results if not it.error}
        # The file only orders the jobs, and is ignored if a concurrent write has damaged it.
        with contextlib.suppress(OSError):
            self._path.write_text(json.dumps(self._seconds | seconds, indent=0, sort_keys=True))


class Plan:
    """Defines the jobs, and selects those that match `patterns`."""

    # The job that finds the Rust tests, and the group of these.
    rust = "rust"

    def __init__(self, scratch: Path, durations: Durations, patterns: list[str], has_namespaces: bool) -> None:
        self._has_namespaces = has_namespaces
        self._record, self._durations, self._patterns = scratch / "test-programs", durations, patterns
        self._tools, self._sources = Path(os.environ["DRIGS_TEST_TOOLS"]), Path(os.environ["DRIGS_CI_SOURCES"])
        self._target = (self._sources / os.environ.get("CARGO_TARGET_DIR", "target")).resolve()

    def select(self, rust_command: list[str]) -> list[Job]:
        """Returns the selected jobs and those that they need."""
        jobs = self._all(rust_command)
        wanted = set()
        for pattern in self._patterns:
            names = [self.rust] if pattern.startswith(f"{self.rust}/") else [job.name for job in jobs if matches(job.name, pattern)]
            if not names:
                raise JobError(f"no job matches '{pattern}'; --list prints the jobs")
            wanted.update(names)
        # Each job comes after those that it needs.
        for job in reversed(jobs):
            if job.name in wanted:
                wanted.update(job.needs)
        return [job for job in jobs if job.name in wanted]

    def _all(self, rust_command: list[str]) -> list[Job]:
        return [*self._setup(), *self._checks(), self._rust(rust_command), *self._suites()]

    def _job(self, name: str, kind: Kind, command: list[str], *needs: str, **env: str) -> Job:
        locks = frozenset(lock for lock, patterns in LOCKS.items() if matches(name, *patterns))
        job = Job(name, command, kind, self._durations.expected(name), env, needs=needs, locks=locks, alone=matches(name, *ALONE))
        job.is_deferred = matches(name, *DEFERRED)
        if kind is Kind.TEST and self._has_namespaces:
            job.command = [PRIVATE_NETWORK, *command]
        elif matches(name, *UNRESERVED_PORTS):
            job.alone = True
        return job

    def _cargo(self, name: str, kind: Kind, command: list[str], *needs: str, **env: str) -> Job:
        job = self._job(name, kind, command, *needs, **env)
        job.cwd = self._sources
        return job

    def _setup(self) -> Iterator[Job]:
        yield self._job("tools", Kind.SETUP, [".ci/tools"])
        yield self._cargo("build", Kind.SETUP, shlex.split(".ci/time-crates cargo test --locked --workspace --no-run"))

    def _checks(self) -> Iterator[Job]:
        job, cargo, split, drigs = self._job, self._cargo, shlex.split, str(self._target / "debug/drigs")
        yield job("format", Kind.SETUP, split("cargo fmt --all --check"))
        yield job("layers", Kind.SETUP, [".ci/layers"])
        yield job("lint", Kind.SETUP, [".ci/lint"], "tools", PATH=f"{self._tools}/bin:{os.environ['PATH']}")
        yield job("deny", Kind.SETUP, split("cargo deny --locked check licenses bans sources"), "tools")
        # With their own target directory, these two can run during the build.
        checks = str(self._target / "checks")
        command = split(".ci/time-crates cargo clippy --locked --workspace --all-targets")
        clippy = cargo("clippy", Kind.COMPUTE, command, CARGO_TARGET_DIR=checks, CARGO_TERM_QUIET="false")
        clippy.then = reject_warnings
        yield clippy
        rustdoc = "cargo doc --locked --workspace --no-deps --document-private-items"
        yield cargo("rustdoc", Kind.COMPUTE, split(rustdoc), CARGO_TARGET_DIR=checks, RUSTDOCFLAGS="-D warnings")
        yield job("docs", Kind.COMPUTE, ["docs/build"], "tools", "build", DRIGS_BIN=drigs)
        yield job("demo", Kind.TEST, [drigs, "lab", "--demo"], "tools", "build")

    def _suites(self) -> Iterator[Job]:
        for suite, directory in SUITES.items():
            modules = sorted(path.stem for path in Path(directory).glob("test*.py"))
            if not modules:
                raise JobError(f"no tests found in {directory}")
            command, env = [".ci/unittests", directory], {"DRIGS_BIN": str(self._target / "debug/drigs")}
            if suite == "python":
                command, env = [str(self._tools / "client/bin/python3"), *command], {**env, "PYTHONPATH": "python"}
            for module in modules:
                yield self._job(f"{suite}/{module}", Kind.TEST, [*command, module], "tools", "build", **env)

    def _rust(self, command: list[str]) -> Job:
        """Returns a job that runs the doctests, and then queues the test programs."""
        job = self._cargo(self.rust, Kind.SETUP, command, "tools", "build", **rust_tests.recording_env(self._record))
        job.then = lambda _: self._rust_parts()
        return job

    def _rust_parts(self) -> list[Job]:
        jobs = [self._rust_part(part) for part in rust_tests.parts(self._record)]
        for pattern in self._patterns:
            if pattern.startswith(f"{self.rust}/") and not any(matches(job.name, pattern) for job in jobs):
                raise JobError(f"no job matches '{pattern}'; the Rust tests are {' '.join(job.name for job in jobs)}")
        return [job for job in jobs if matches(job.name, *self._patterns)]

    def _rust_part(self, part: rust_tests.Part) -> Job:
        name = f"{self.rust}/{part.name}"
        kind = Kind.COMPUTE if matches(name, *COMPUTING) else Kind.TEST
        # Small parts take one slot, and so fit between the other jobs.
        threads = min(int(os.environ["RUST_TEST_THREADS"]), len(part.tests) if kind is Kind.COMPUTE else math.ceil(len(part.tests) / 12))
        job = self._job(name, kind, part.command(threads))
        job.env, job.cwd, job.slots, job.then = part.env, part.cwd, threads, partial(check_part, part)
        return job


def check_part(part: rust_tests.Part, output: str) -> list[Job]:
    part.check(output)
    return []


def reject_warnings(output: str) -> list[Job]:
    """Replaces `-D warnings`, with which Cargo would not reuse the results of a plain `cargo clippy`."""
    if summary := re.search(r"^warning: (`.+ generated \d+ warnings?)", output, re.MULTILINE):
        raise JobError(summary[1])
    return []

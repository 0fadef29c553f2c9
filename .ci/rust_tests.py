#!/usr/bin/env python3
"""Finds the test programs of a `cargo test` command, so that they can run separately.

As a program, this file is Cargo's runner. It records each test program with the directory and the variables that Cargo gives it,
and runs each doctest at once.
"""

import json
import os
import re
import subprocess
import sys
from dataclasses import dataclass
from pathlib import Path

from job_queue import JobError

RECORD = "DRIGS_CI_TEST_PROGRAMS"
# Each top-level module of this program is a part of its own.
SPLIT = "it"


@dataclass
class Part:
    """Some tests of one program."""

    name: str
    program: str
    cwd: Path
    env: dict[str, str]
    tests: list[str]
    is_whole: bool

    def command(self, threads: int) -> list[str]:
        return [self.program, f"--test-threads={threads}", *([] if self.is_whole else ["--exact", *self.tests])]

    def check(self, output: str) -> None:
        """Fails unless `output` reports all tests of the part."""
        counts = re.findall(r"^test result: ok\. (\d+) passed; 0 failed; (\d+) ignored", output, re.MULTILINE)
        if (reported := sum(map(int, counts[-1])) if counts else 0) != len(self.tests):
            raise JobError(f"ran {reported} of {len(self.tests)} tests")


def recording_env(record: Path) -> dict[str, str]:
    """Returns the variables with which `cargo test` appends its test programs to `record`."""
    version = subprocess.check_output(["rustc", "-vV"], text=True)
    host = re.sub(r"\W", "_", version.split("host: ")[1].split()[0]).upper()
    # Cargo splits the runner at spaces, which an absolute path could contain, but resolves a relative one.
    return {f"CARGO_TARGET_{host}_RUNNER": os.path.join(".", os.path.relpath(__file__)), RECORD: str(record)}


def parts(record: Path) -> list[Part]:
    """Assigns every test of the recorded programs to one part."""
    found: list[Part] = []
    for line in record.read_text().splitlines() if record.exists() else []:
        program, cwd, env = json.loads(line)
        package, target = env["CARGO_PKG_NAME"], Path(program).name.rpartition("-")[0]
        modules: dict[str, list[str]] = {}
        for test in _list_tests(program, cwd, env):
            if target == SPLIT:
                name = f"{SPLIT}/{test.partition('::')[0]}"
            else:
                name = package if target == package.replace("-", "_") else f"{package}/{target}"
            modules.setdefault(name, []).append(test)
        for name, tests in modules.items():
            # A library and a program can have the same name.
            while any(it.name == name for it in found):
                name += "+"
            found.append(Part(name, program, Path(cwd), env, tests, target != SPLIT))
    if not found:
        raise JobError("Cargo named no test program with tests")
    return found


def _list_tests(program: str, cwd: str, env: dict[str, str]) -> list[str]:
    listing = subprocess.run([program, "--list"], cwd=cwd, env=env, stdin=subprocess.DEVNULL, capture_output=True, text=True, check=False)
    tests = re.findall(r"^(.+): test$", listing.stdout, re.MULTILINE)
    if listing.returncode or not re.search(rf"^{len(tests)} tests?, 0 benchmarks$", listing.stdout, re.MULTILINE):
        raise JobError(f"cannot list the tests of {program}: {listing.stderr.strip()}")
    return tests


def _run_for_cargo(command: list[str]) -> None:
    env = {name: value for name, value in os.environ.items() if not re.fullmatch(rf"{RECORD}|CARGO_TARGET_\w+_RUNNER", name)}
    # Only Cargo's own programs have a hash in their name. rustdoc deletes a doctest's program when the runner returns.
    if len(command) > 1 or not re.search(r"-[0-9a-f]{16}$", command[0]):
        os.execve(command[0], command, env)
    with Path(os.environ[RECORD]).open("a", encoding="utf-8") as record:
        print(json.dumps([os.path.abspath(command[0]), os.getcwd(), env]), file=record)


if __name__ == "__main__":
    _run_for_cargo(sys.argv[1:])

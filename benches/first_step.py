#!/usr/bin/env python3
"""Measures the time from a GPU's allocation to the end of the first training step, beside a run by hand in a warm environment.

Needs root, uv, micromamba, g++, access to PyPI and conda-forge, and 15 GB in $TMPDIR. DRIGS_BIN names the program.
Exits with 1 if a result misses its target.
"""

import argparse
import contextlib
import os
import re
import shutil
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from datetime import datetime
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[1] / "tests/support"))
from drigs_testing import DRIGS, Lab

TRANSFORMERS = ["torch", "transformers"]
PACKAGES = {"transformers": TRANSFORMERS, "compile": TRANSFORMERS, "cython": ["numpy"], "sweep": ["torch", "numpy"]}
WORKS = ["transformers", "conda", "cython", "sweep"]
CONDA_FILE = "channels: [conda-forge]\ndependencies: [python=3.11, scikit-learn, pip, pip: [tqdm]]\n"
EXTENSION = {
    "setup.py": "import setuptools, Cython.Build\nsetuptools.setup(py_modules=[], ext_modules=Cython.Build.cythonize('kernel.pyx'))\n",
    "kernel.pyx": "def scale(double x):\n    return 0.1 * x\n",
}
BUILD_SYSTEM = "[build-system]\nrequires = ['setuptools', 'cython']\nbuild-backend = 'setuptools.build_meta'\n"
TASKS, GPUS = 24, 2
TIMEOUT = 3600


class Project:
    """A directory to upload, and a copy of it with an environment for the runs by hand."""

    def __init__(self, root: Path, work: str, is_locked: bool) -> None:
        self.work, self.upload = work, root / f"{work}{'-locked' * is_locked}"
        self.own = self.upload.with_name(f"{self.upload.name}-by-hand")
        files = {"training.py": Path(__file__).with_name("training.py").read_text()}
        if work == "conda":
            files["environment.yml"] = CONDA_FILE
            self.install = "[ -e .venv ] || micromamba create -qy -p ./.venv -f environment.yml"
            self.resolution = "micromamba create -qy -p ./other --dry-run --repodata-ttl=0 -f environment.yml"
            self.resolution += "; .venv/bin/python -m pip install -q --dry-run --ignore-installed tqdm"
        else:
            is_built = work in ("cython", "sweep")
            files["pyproject.toml"] = f"[project]\nname = 'a'\nversion = '1'\ndependencies = {PACKAGES[work]}\n{BUILD_SYSTEM * is_built}"
            files |= EXTENSION if is_built else {}
            self.install = "uv sync -q --reinstall-package a"
            self.resolution = "uv pip compile -q --refresh pyproject.toml"
        for directory in self.upload, self.own:
            directory.mkdir(exist_ok=True)
            for name, text in files.items():
                (directory / name).write_text(text)
        self.shell(self.install)
        if is_locked:
            shutil.copy(self.own / "uv.lock", self.upload)
        self.command = f"python training.py {'sklearn' if work == 'conda' else work}"

    def shell(self, script: str) -> str:
        return subprocess.run(["sh", "-ec", script], cwd=self.own, check=True, stdout=subprocess.PIPE, text=True).stdout

    def timed(self, script: str) -> float:
        began = time.time()
        self.shell(script)
        return time.time() - began

    def by_hand(self) -> float:
        began = time.time()
        return first_step(self.shell(f".venv/bin/{self.command}")) - began

    def as_job(self, lab: Lab, *flags: str) -> float:
        """Returns the time of the job's last task."""
        job = self.run(lab, *flags)
        task = lab.json("inspect", job)["task_list"][-1]
        return first_step(lab.drigs("logs", task["task_id"]).stdout) - datetime.fromisoformat(task["placed_at"]).timestamp()

    def run(self, lab: Lab, *flags: str) -> str:
        job = lab.submit("--project", "-G", 1, *flags, "--", *self.command.split(), cwd=self.upload)
        lab.drigs("wait", job, timeout=TIMEOUT)
        return str(job)

    def sweep_by_hand(self) -> float:
        self.edit(self.own)
        return self.timed(f"{self.install}; seq {TASKS} | xargs -P {GPUS} -I % env lr=% .venv/bin/{self.command}")

    def sweep_as_job(self, lab: Lab) -> float:
        self.edit(self.upload)
        began = time.time()
        job = self.run(lab, "--build-once", "--sweep", "lr=" + ",".join(map(str, range(TASKS))))
        seconds = time.time() - began
        builds = sum("Built a @" in lab.drigs("logs", f"{job}.{it}").stdout for it in range(TASKS))
        assert builds == 1, f"{builds} tasks have built the extension"
        return seconds

    def edit(self, directory: Path) -> None:
        (directory / "kernel.pyx").write_text(f"{EXTENSION['kernel.pyx']}EDITED = {time.time()}\n")


def first_step(output: str) -> float:
    found = re.search(r"first step (\S+)", output)
    assert found, output
    return float(found[1])


def medians(work: str, ways: dict[str, Callable[[], float]], runs: int) -> dict[str, float]:
    """Alternates the ways, after a round that fills the caches."""
    for way in ways.values():
        way()
    os.sync()
    rounds = [[way() for way in ways.values()] for _ in range(runs)]
    seconds = dict(zip(ways, zip(*rounds, strict=True), strict=True))
    for name, times in seconds.items():
        print(f"{work}, {name}: {statistics.median(times):.2f} s; runs", *(f"{it:.2f}" for it in times), flush=True)
    return {name: statistics.median(times) for name, times in seconds.items()}


def measure(root: Path, lab: Lab, work: str, runs: int) -> bool:
    project = Project(root, work, is_locked=False)
    if work == "sweep":
        found = medians(work, {"by hand": project.sweep_by_hand, "job": lambda: project.sweep_as_job(lab)}, runs)
        print(f"sweep: ratio {found['job'] / found['by hand']:.2f}, limit 1.10")
        return found["job"] <= 1.1 * found["by hand"]
    ways: dict[str, Callable[[], float]] = {"by hand": project.by_hand, "resolution": lambda: project.timed(project.resolution)}
    ways |= {"second job": lambda: project.as_job(lab), "second task": lambda: project.as_job(lab, "--array", "0-1%1")}
    if work != "conda":
        locked = Project(root, work, is_locked=True)
        ways["second locked job"] = lambda: locked.as_job(lab)
    found = medians(work, ways, runs)
    limit, resolution = 1.05 * found.pop("by hand") + 0.5, found.pop("resolution")
    print(f"{work}: limit {limit:.2f} s, and {limit + resolution:.2f} s for the second job without a lock", flush=True)
    return found.pop("second job") <= limit + resolution and max(found.values()) <= limit


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.ArgumentDefaultsHelpFormatter)
    parser.add_argument("--work", nargs="+", choices=[*WORKS, "compile"], default=WORKS, help="what to measure")
    parser.add_argument("--runs", type=int, default=5, help="number of alternating rounds, after one that fills the caches")
    parser.add_argument("--dir", type=Path, help="a directory that keeps the lab and the environments for the next run")
    args = parser.parse_args()
    if args.runs < 1:
        parser.error("--runs must be at least 1")
    with contextlib.ExitStack() as stack:
        root = (args.dir or Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="drigs-bench-")))).resolve()
        root.mkdir(exist_ok=True)
        os.environ.pop("PYTHONDONTWRITEBYTECODE", None)
        # A job with one CPU gets the same.
        os.environ["OMP_NUM_THREADS"] = "1"
        flags = ["--controllers", "1", "--workers", "1", "--cpus", GPUS, "--gpus", f"simulated:{GPUS}xH100"]
        lab = stack.enter_context(Lab(*flags, program=DRIGS, directory=root / "lab"))
        results = [measure(root, lab, work, args.runs) for work in args.work]
    return 0 if all(results) else 1


if __name__ == "__main__":
    sys.exit(main())

#!/usr/bin/env python3
"""Measures the time from a GPU's allocation to the end of the first training step, beside a run by hand in a warm environment.

Needs root, uv, g++, access to PyPI, and 6 GB in $TMPDIR for each program and for the runs by hand. DRIGS_BIN names the program.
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
from collections.abc import Callable, Sequence
from datetime import datetime
from functools import partial
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[1] / "tests/support"))
import caching_index
from drigs_testing import DRIGS, Lab

TRANSFORMERS = "torch transformers"
PACKAGES = {"sklearn": "scikit-learn", "jax": "jax", "transformers": TRANSFORMERS, "compile": TRANSFORMERS, "sweep": "torch numpy"}
TASKS, TASK_SECONDS = 24, 20
TIMEOUT = 3600
#: uv's cache depends on the URL of the index, so the port is the same in each run.
INDEX_PORT = 18432
#: A task's start, the start and the end of its training loop, and its end.
Times = tuple[float, ...]


def by_hand(project: Path, command: str, tasks: int, gpus: int) -> list[Times]:
    """Runs one shell loop for each GPU."""
    script = f"for _ in $(seq $0); do echo $(date +%s.%N; .venv/bin/{command}; date +%s.%N); done"
    counts = [len(range(gpu, tasks, gpus)) for gpu in range(gpus)]
    loops = [subprocess.Popen(["sh", "-c", script, str(it)], cwd=project, stdout=subprocess.PIPE, text=True) for it in counts if it]
    found = [it for loop in loops for it in re.findall(r"(\S+) loop (\S+) (\S+) (\S+)", loop.communicate()[0])]
    assert len(found) == tasks, "a run by hand has failed"
    return [tuple(map(float, it)) for it in found]


def as_job(lab: Lab, project: Path, command: str, tasks: int, flags: Sequence[str]) -> list[Times]:
    job = lab.submit("--project", *flags, "-G", 1, "--array", f"0-{tasks - 1}", "--", *command.split(), cwd=project)
    lab.drigs("wait", job, timeout=TIMEOUT, check=False)
    times: list[Times] = []
    for task in (f"{job}.{index}" for index in range(tasks)):
        record, output = lab.json("inspect", task), lab.drigs("logs", task).stdout
        start, end = (datetime.fromisoformat(record[it]).timestamp() for it in ("placed_at", "ended_at"))
        loop = re.search(r"loop (\S+) (\S+)", output)
        assert loop, output
        times.append((start, float(loop[1]), float(loop[2]), end))
    return times


def prepare(root: Path, packages: list[str], is_locked: bool) -> Path:
    """Returns a project with a virtual environment."""
    project = root / "-".join(packages + ["locked"] * is_locked)
    project.mkdir(exist_ok=True)
    shutil.copy(Path(__file__).with_name("training.py"), project)
    if is_locked:
        (project / "pyproject.toml").write_text(f"[project]\nname = 'a'\nversion = '1'\ndependencies = {packages}\n")
    else:
        (project / "requirements.txt").write_text("\n".join(packages))
    install = "uv sync -q" if is_locked else "uv venv -q --allow-existing && uv pip install -q -p .venv -r requirements.txt"
    subprocess.run(install, shell=True, cwd=project, check=True)
    return project


def measure(work: str, project: Path, labs: dict[str, tuple[Lab, list[str]]], runs: int, gpus: int) -> bool:
    """`labs` has a lab and the flags of its jobs for each result."""
    ways: dict[str, Callable[[str, int], list[Times]]] = {"by hand": partial(by_hand, project, gpus=gpus)}
    ways |= {name: partial(as_job, lab, project, flags=flags) for name, (lab, flags) in labs.items()}
    kind, tasks, length = ("torch", TASKS, TASK_SECONDS) if work == "sweep" else (work, 1, 0)
    for run in ways.values():
        run(f"python training.py {kind} 0", 1)
    os.sync()
    seconds: dict[str, list[float]] = {name: [] for name in ways}
    for number in range(runs):
        for name in (it for it in ways if it != "baseline" or number == 0):
            times = ways[name](f"python training.py {kind} {length}", tasks)
            seconds[name].append(statistics.mean(first - start + (end - last if length else 0) for start, first, last, end in times))
    medians = {name: statistics.median(it) for name, it in seconds.items()}
    limit = 1.15 * medians["by hand"] if work == "sweep" else 1.1 * medians["by hand"] + 0.5
    for name, median in medians.items():
        print(f"{work}, {name}: {median:.2f} s, ratio {median / medians['by hand']:.2f}; runs", *(f"{it:.2f}" for it in seconds[name]))
    print(f"{work}, limit: {limit:.2f} s", flush=True)
    return all(medians[it] <= limit for it in labs if it != "baseline")


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.ArgumentDefaultsHelpFormatter)
    parser.add_argument("--work", nargs="+", choices=PACKAGES, default=list(PACKAGES), help="what to measure")
    parser.add_argument("--runs", type=int, default=5, help="number of alternating rounds, after one that fills the caches")
    parser.add_argument("--gpus", type=int, default=8, help="number of simulated GPUs, and of shell loops")
    parser.add_argument("--lock", action="store_true", help="use uv.lock instead of requirements.txt")
    indexes = "the machine's own, or a local one that adds PyPI's caching headers to its answers"
    parser.add_argument("--index", nargs="+", choices=["direct", "caching"], default=["direct"], help=indexes)
    parser.add_argument("--baseline", type=Path, help="another release's program, which takes part in the first round")
    parser.add_argument("--dir", type=Path, help="a directory that keeps the labs and the environments for the next run")
    args = parser.parse_args()
    if min(args.runs, args.gpus) < 1:
        parser.error("--runs and --gpus must be at least 1")
    with contextlib.ExitStack() as stack:
        root = (args.dir or Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="drigs-bench-")))).resolve()
        root.mkdir(exist_ok=True)
        os.environ.pop("PYTHONDONTWRITEBYTECODE", None)
        # A job with one CPU gets the same.
        os.environ["OMP_NUM_THREADS"] = "1"
        flags = ["--controllers", "1", "--workers", "1", "--cpus", args.gpus, "--gpus", f"simulated:{args.gpus}xH100"]
        lab, job_flags = stack.enter_context(Lab(*flags, program=DRIGS, directory=root / "DRIGS")), {"direct": list[str]()}
        if "caching" in args.index:
            job_flags["caching"] = ["-e", f"UV_DEFAULT_INDEX={stack.enter_context(caching_index.serve(INDEX_PORT))}"]
        labs = {f"DRIGS, {it} index": (lab, job_flags[it]) for it in args.index}
        if args.baseline:
            baseline = stack.enter_context(Lab(*flags, program=args.baseline, directory=root / "baseline"))
            labs["baseline"] = baseline, job_flags[args.index[0]]
        projects = ((it, prepare(root, PACKAGES[it].split(), args.lock)) for it in args.work)
        results = [measure(work, project, labs, args.runs, args.gpus) for work, project in projects]
    return 0 if all(results) else 1


if __name__ == "__main__":
    sys.exit(main())

"""Runs the cases of the differential test on DRIGS or on Slurm, and reads and writes the recording of Slurm's answers.

An answer maps keys to text: `exit`, `stdout`, and `NAME.KEY` for each line `KEY=VALUE` of the files `NAME.facts`. The values of the
files `NAME.RANK.facts` are joined with " | " in the order of the ranks, unless all are equal.
"""

import collections
import json
import os
import re
import signal
import subprocess
import tempfile
from pathlib import Path

from drigs_testing import TIMEOUT, wait_for

DIRECTORY = Path(__file__).resolve().parent / "differential"
RECORDING = DIRECTORY / "recording.jsonl"
# Both clusters number their jobs from here, so that no other number in an answer looks like a job id.
FIRST_ID = 70001
JOB_ID = re.compile(r"(?<!\d)7\d{4}(?!\d)")
# Keys whose values are process ids or ports.
NUMBERED = re.compile(r".*_(PID|PORT)")


def cases():
    text = re.sub(r"\n +", " ", (DIRECTORY / "cases.txt").read_text())
    return [line for line in text.splitlines() if line and not line.startswith("#")]


def run_case(cluster, case, timeout=TIMEOUT):
    """Returns the normalized answer and the standard error of a case. Ends the jobs that the case left."""
    cwd = Path(tempfile.mkdtemp(dir=cluster.shared))
    options = {"cwd": cwd, "env": {**cluster.env, "PATH": f"{cluster.env['PATH']}:{DIRECTORY}"}, "text": True}
    command = ["bash", "-c", f"source functions.sh\n{case}"]
    pipes = {"stdin": subprocess.DEVNULL, "stdout": subprocess.PIPE, "stderr": subprocess.PIPE}
    with subprocess.Popen(command, start_new_session=True, **pipes, **options) as process:
        try:
            stdout, stderr = process.communicate(timeout=timeout)
        except subprocess.TimeoutExpired:
            os.killpg(process.pid, signal.SIGKILL)
            stdout, stderr = process.communicate()
            stderr += f"timed out after {timeout} s"
    wait_for("the case's jobs to end", lambda: not _cancel_jobs(options))
    answer = {"exit": str(process.returncode), "stdout": stdout, **_read_facts(cwd)}
    return _normalize(case, answer, cwd, cluster.shared), stderr


def _cancel_jobs(options):
    jobs = subprocess.check_output(["squeue", "-h", "-o", "%F"], timeout=TIMEOUT, **options).split()
    if jobs:
        subprocess.run(["scancel", *jobs], capture_output=True, timeout=TIMEOUT, **options)
    return jobs


def _read_facts(cwd):
    ranks = collections.defaultdict(list)
    for path in sorted(cwd.glob("*.facts"), key=lambda path: (len(path.name), path.name)):
        ranks[path.name.split(".")[0]].append(dict(line.split("=", 1) for line in path.read_text().splitlines() if line))
    facts = {}
    for name, files in sorted(ranks.items()):
        for key in sorted(set().union(*files)):
            values = ["<number>" if NUMBERED.fullmatch(key) and it.get(key, "").isdigit() else it.get(key, "<unset>") for it in files]
            facts[f"{name}.{key}"] = values[0] if len(set(values)) == 1 else " | ".join(values)
    return facts


def _normalize(case, answer, cwd, shared):
    """Replaces ids, names, times and paths, and keeps the widths of columns."""
    ids = {}
    # Where a case leaves the choice of its one node open, either node is correct.
    free_choice = not re.search(r"worker-|-C ", case) and not re.search(r"worker-[1[]", json.dumps(answer))

    def normalize(key, text):
        text = text.replace(str(cwd), "<cwd>").replace(str(shared), "<shared>").replace("primary", "default")
        text = JOB_ID.sub(lambda match: ids.setdefault(match[0], f"<id{len(ids) + 1}>"), text)
        if key == "stdout":
            text = re.sub(r"(?<=R|G)( +)0:\d\d ", r"\g<1>0:00 ", text)
        if key.endswith(("_HOST", "_IPADDR", ".host")):
            text = re.sub(r"^10(\.\d+){3}( \| 10(\.\d+){3})*$", "<address>", text)
            text = "<client>" if text == os.uname().nodename else text
        return text.replace("worker-2", "worker-1") if free_choice else text

    return {key: normalize(key, text) for key, text in answer.items()}


def write_recording(version, answers):
    """The first line has the usual values of each group of keys, such as `task`. A case's line has only its other values."""
    groups = collections.defaultdict(list)
    for answer in answers.values():
        for name, values in _grouped(answer).items():
            groups[name].append(values)
    usual = {name: _usual_values(samples) for name, samples in groups.items()}
    lines = [{"version": version, "usual": usual}]
    for case, answer in answers.items():
        changes = {
            name: {key: values.get(key) for key in sorted({*values, *usual[name]}) if values.get(key) != usual[name].get(key)}
            for name, values in _grouped(answer).items()
        }
        lines.append([case, changes])
    RECORDING.write_text("".join(json.dumps(line, separators=(",", ":")) + "\n" for line in lines))


def _grouped(answer):
    groups = collections.defaultdict(dict)
    for key, value in answer.items():
        name, _, rest = key.rpartition(".")
        groups[name][rest] = value
    return groups


def _usual_values(samples):
    most_common = {key: collections.Counter(it.get(key) for it in samples).most_common(1)[0][0] for key in sorted(set().union(*samples))}
    return {key: value for key, value in most_common.items() if value is not None}


def read_recording():
    header, *lines = map(json.loads, RECORDING.read_text().splitlines())
    return {
        case: {
            f"{name}.{key}".removeprefix("."): value
            for name, changed in changes.items()
            for key, value in sorted({**header["usual"][name], **changed}.items())
            if value is not None
        }
        for case, changes in lines
    }

#!/usr/bin/env python3
"""Measures the time and memory in which DRIGS refuses oversized input, and fails if one takes over 1 s or 100 MiB.

Usage: benches/refusals.py DRIGS [NAME...]     DRIGS is the program. Without names, all cases run.

Each request goes to a new controller on the loopback address, so that memory which an earlier request freed hides nothing. The time
is CPU time, so that a busy machine does not change the result. Every process runs under a memory cap. Needs curl and GNU time.
"""

from __future__ import annotations

import os
import re
import resource
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[1] / "tests/support"))
from drigs_testing import reserved_address, wait_for

MIB = 1 << 20
MAX_SECONDS, MAX_MIB = 1.0, 100
# The cap counts address space, including thread stacks and what the allocator reserves.
CAP = 256 * MIB
TOKEN = "a-token-that-only-this-benchmark-uses"
ENV = {**os.environ, "DRIGS_TOKEN": TOKEN, "MIMALLOC_ARENA_RESERVE": "32MiB"}
REFUSAL = re.compile(r"limit|more than|too many|too large|at most|longer than|unknown key|unrecognized|not within")
LONG = "a" * 900_000
JOB = "\nexecution: {entrypoint: x}"
STEPPED = ",".join(f"{n * 2_000_000}-{n * 2_000_000 + 1_999_998}:2" for n in range(2000))
ALIASES = "".join(f"x-{n + 1}: &a{n + 1} [{f'*a{n},' * 9}]\n" for n in range(12))

JOB_FILES = {
    "body": "#" * (3 * MIB),
    "file": "#" * (MIB + 1),
    "stepped-ranges": f"array: {STEPPED}{JOB}",
    "one-stepped-range": f"array: 0-1999998:2{JOB}",
    "listed-indices": "array: " + ",".join(map(str, range(0, 280_000, 2))) + JOB,
    "tasks": f"array: 0-4294967295{JOB}",
    "nested-aliases": f"x-0: &a0 a\n{ALIASES}{JOB}",
    "long-aliases": f"x-a: &a {LONG}\nx-b: [{'*a,' * 9000}]{JOB}",
    "nested-anchors": "x-a: " + "".join(f"&a{n} [" for n in range(14)) + "1," * 49_000 + "]" * 14 + JOB,
    "depth": "x-a: " + "[" * 500_000,
    "values": "x-a: [" + "1," * 500_000 + "]",
    "long-key": f"? {LONG}\n: 1",
    "long-worker-names": f"exclude: {LONG}[1-1000]{JOB}",
    "worker-ranges": "exclude: [" + f"'{LONG[:190]}[1-1000]'," * 5000 + "]" + JOB,
    "dependencies": "depends_on: " + ":".join(map(str, range(1, 150_000))) + JOB,
    "inputs": "inputs: [" + ",".join(map(str, range(1, 49_000))) + "]" + JOB,
    "sweep-combinations": "sweep: {" + ",".join(f"a{n}: [1,2]" for n in range(5000)) + "}" + JOB,
    "sweep-values": f"sweep: {{a: [{LONG}]}}{JOB}",
    "sweep-substitution": f"sweep: {{a: [{LONG[:60_000]}]}}\nexecution: {{entrypoint: [" + f"'{'{a}' * 40_000}'," * 7 + "]}",
    "master-addr": f"distribution: {{world_size: 2, master_addr: {LONG}}}{JOB}",
    "mode": f"distribution: {{mode: {LONG}}}{JOB}",
    "path": f"checkpoint: {{checkpoint_dir: /{LONG}}}{JOB}",
    "argument": f"execution: {{entrypoint: [x, {LONG}]}}",
    "whole-job": f"labels: {{a: {LONG}}}\nexclude: {LONG[:196]}[1-1000]{JOB}",
}
# The name of each case, with the arguments of `drigs` and the contents of the file `input`.
COMMANDS = {
    **{f"submit-{name}": (["submit", "input.yaml"], text) for name, text in JOB_FILES.items()},
    "script": (["submit", "input"], "#!/bin/sh\n" + LONG),
    "directives": (["submit", "input"], "#!/bin/sh\n" + "#DRIGS -x a[1-1000]\n" * 6000),
    "sbatch-options": (["submit", "input"], "#!/bin/sh\n#SBATCH" + " -b1" * 30_000),
    "sbatch-array": (["slurm", "sbatch", f"--array={STEPPED}", "--wrap=true"], ""),
    "sbatch-long-option": (["slurm", "sbatch", "input"], f"#!/bin/sh\n#SBATCH --{LONG[:120_000]}\n"),
    "sbatch-pattern": (["slurm", "sbatch", "-J", LONG[:200], "-o", "%x" * 60_000, "--wrap=true"], ""),
    "sbatch-constraint": (["slurm", "sbatch", "-C", "&".join(["(a|b|c)"] * 100), "--wrap=true"], ""),
    "sbatch-dependencies": (["slurm", "sbatch", "-d", "afterok:1_[0-4000000000]", "--wrap=true"], ""),
    "sbatch-excluded-hosts": (["slurm", "sbatch", "-x", f"{LONG[:180]}[1-65536]{'[1]' * 7}", "--wrap=true"], ""),
    "sbatch-host-file": (["slurm", "sbatch", "-x", "/dev/zero", "--wrap=true"], ""),
    "host-list": (["slurm", "scontrol", "show", "hostnames", "a[1-99999]b[1-99999]"], ""),
    "host-list-file": (["slurm", "scontrol", "show", "hostlist", "/dev/zero"], ""),
    "job-ids": (["slurm", "scancel", *["1_[0-1999998:2]"] * 1000], ""),
}


def field(number: int, value: bytes) -> bytes:
    """Encodes a length-delimited protobuf field."""
    return varint(number << 3 | 2) + varint(len(value)) + value


def varint(number: int) -> bytes:
    return bytes([number]) if number < 128 else bytes([number & 127 | 128]) + varint(number >> 7)


def requests() -> Iterator[tuple[str, str, bytes]]:
    """Yields the name, the method and path, and the body of each request."""
    for name, text in JOB_FILES.items():
        yield f"http-{name}", "POST /v1/jobs", text.encode()
    yield "http-update", "PATCH /v1/jobs/1", f'{{"exclude": "{LONG}[1-1000]"}}'.encode()
    yield "http-update-list", "PATCH /v1/jobs/1", b'{"exclude": [' + b'"a",' * 500_000 + b'"a"]}'
    submit, sender = "POST /drigs.v1.Controller/Submit", field(2, b"ann") + field(3, b"key")
    yield "grpc-message", submit, bytes(17 * MIB)
    yield "grpc-arguments", submit, field(1, field(7, b"") * 8_000_000) + sender
    # Of all lists, this one grows most when it is decoded. The request is just small enough for that to happen.
    inputs = field(24, field(3, b"\x08\x01") * 290_000)
    request, layout, stop = field(4, b"\x08\x01"), field(5, field(1, b"")), field(15, b"\x08\x0f")
    spec = field(1, b"a") + field(2, b"q") + request + layout + b"\x30\x01" + field(7, b"x") + field(14, b"") + stop
    yield "grpc-inputs", submit, field(7, spec + inputs) + sender
    yield "grpc-wait", "POST /drigs.v1.Controller/Wait", field(1, b"\x01" * 15_000_000)


@dataclass
class Controller:
    pid: int
    grpc: str
    http: str

    def kib(self, name: str) -> int:
        return int(Path(f"/proc/{self.pid}/status").read_text().split(f"{name}:")[1].split()[0])

    def cpu_seconds(self) -> float:
        fields = Path(f"/proc/{self.pid}/stat").read_text().rsplit(")", 1)[1].split()
        return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")


@contextmanager
def controller(drigs: str) -> Iterator[Controller]:
    with reserved_address() as grpc, reserved_address() as http, tempfile.TemporaryDirectory() as directory:
        command = [drigs, "controller", "--listen", grpc, "--http", http, "--data-dir", directory]
        process = subprocess.Popen(command, env=ENV, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL)

        def accepts_job() -> bool:
            if process.poll() is not None:
                sys.exit("the controller did not start")
            probe = [drigs, "-H", grpc, "submit", "--hold", "--", "true"]
            return subprocess.run(probe, env=ENV, capture_output=True, check=False).returncode == 0

        try:
            wait_for("the controller to start", accepts_job)
            yield Controller(process.pid, grpc, http)
        finally:
            process.kill()
            process.wait()


def send(drigs: str, endpoint: str, body: bytes) -> tuple[float, int, str]:
    """Returns the controller's CPU seconds and additional KiB for one request, and its response."""
    method, path = endpoint.split()
    curl = ["curl", "-si", "--noproxy", "*", "-m", "300", "-X", method, "-H", f"Authorization: Bearer {TOKEN}", "--data-binary", "@-"]
    with controller(drigs) as server:
        if path.startswith("/drigs"):
            curl += ["--http2-prior-knowledge", "-H", "Content-Type: application/grpc", f"http://{server.grpc}{path}"]
            # The length alone refuses a message above 16 MiB, and curl drops a response that arrives during its upload.
            body = b"\0" + len(body).to_bytes(4, "big") + (body if len(body) <= 16 * MIB else b"")
        else:
            curl += ["-H", "Content-Type: application/json", f"http://{server.http}{path}"]
        cap = server.kib("VmData") * 1024 + CAP
        resource.prlimit(server.pid, resource.RLIMIT_DATA, (cap, cap))
        seconds, kib = server.cpu_seconds(), server.kib("VmRSS")
        reply = subprocess.run(curl, input=body, capture_output=True, check=False).stdout.decode(errors="replace")
        if "VmHWM" not in Path(f"/proc/{server.pid}/status").read_text():
            return server.cpu_seconds() - seconds, CAP // 1024, "the controller died"
        return server.cpu_seconds() - seconds, server.kib("VmHWM") - kib, reply.replace("%20", " ")


def run(drigs: str, address: str, arguments: list[str], text: str) -> tuple[float, int, str]:
    """Returns the CPU seconds, the peak KiB and the error output of a command."""
    with tempfile.TemporaryDirectory() as directory:
        for name in "input", "input.yaml":
            Path(directory, name).write_text(text)
        # GNU time measures only its child, whereas a child of this process would inherit its peak memory.
        command = ["/usr/bin/time", "-o", "usage", "-f", "%U %S %M", "prlimit", f"--data={CAP}", drigs, *arguments]
        env = {**ENV, "DRIGS_CONTROLLERS": address}
        result = subprocess.run(command, cwd=directory, env=env, capture_output=True, text=True, check=False)
        user, system, kib = Path(directory, "usage").read_text().split()[-3:]
        return float(user) + float(system), int(kib), result.stderr if result.returncode > 0 else ""


def report(name: str, seconds: float, kib: int, reply: str) -> bool:
    problem = "" if seconds <= MAX_SECONDS and kib <= MAX_MIB * 1024 else "OVER THE LIMIT"
    problem = problem if REFUSAL.search(reply) else f"NOT REFUSED FOR SIZE: {reply[-300:]!r}"
    print(f"{name:28} {seconds:5.2f} s {kib // 1024:4} MiB  {problem}", flush=True)
    return not problem


def main() -> None:
    if len(sys.argv) < 2:
        sys.exit(__doc__)
    drigs, names = os.path.abspath(sys.argv[1]), sys.argv[2:]
    results = [report(name, *send(drigs, path, body)) for name, path, body in requests() if name in (names or [name])]
    with controller(drigs) as server:
        for name in (name for name in COMMANDS if name in (names or [name])):
            results.append(report(name, *run(drigs, server.grpc, *COMMANDS[name])))
    sys.exit(0 if results and all(results) else 1)


if __name__ == "__main__":
    main()

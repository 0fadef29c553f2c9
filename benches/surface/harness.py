"""Runs the scripts of rows and inputs against local labs, and times them."""

import contextlib
import os
import re
import shlex
import statistics
import subprocess
import sys
import tempfile
import time
from dataclasses import dataclass, field
from pathlib import Path

from drigs_testing import ROOT, TOOLS, Lab, drigs_program

from surface.inputs import INPUTS
from surface.model import Amount, Row, python

PROGRAM = drigs_program("release")
PRELUDE = Path(__file__).with_name("prelude.sh")
TIMEOUT = 120
#: Selects the files that are deleted after each row, to save space.
LARGE = "-size", "+1M"


class Failure(Exception):
    """A script failed or timed out."""


@dataclass(frozen=True)
class Result:
    row: Row
    amount: str
    seconds: float
    mebibytes: float
    plain_seconds: float

    @property
    def share(self) -> float:
        """The time, as a share of what the goal allows."""
        return self.seconds / (2 * self.plain_seconds + 0.3)


@dataclass
class Scope:
    """The environment of scripts, and the values of the inputs that were built in it."""

    env: dict[str, str]
    values: dict[str, str] = field(default_factory=dict)


class Bench(contextlib.ExitStack):
    """The inputs and labs of one size, in `root`. Closing stops the labs."""

    def __init__(self, root: Path, scale: int, controllers: int) -> None:
        super().__init__()
        self.root, self.scale, self.controllers = root, scale, controllers
        (root / "bin").mkdir(parents=True)
        (root / "bin/drigs").symlink_to(PROGRAM)
        subprocess.run([PROGRAM, "slurm", "install", root / "bin"], check=True, capture_output=True)
        path = f"{root}/bin:{Path(sys.executable).parent}:{os.environ['PATH']}:{TOOLS}/conda/bin"
        modules = ":".join(map(os.path.abspath, (os.environ.get("PYTHONPATH") or str(ROOT / "python")).split(":")))
        self.env = {**os.environ, "PATH": path, "PYTHONPATH": modules, "DRIGS_BIN": str(PROGRAM), "LC_ALL": "C.UTF-8"}
        self.env.pop("PYTHONUNBUFFERED", None)
        # An installed client has compiled modules.
        self.env |= {"PYTHONDONTWRITEBYTECODE": "", "PYTHONPYCACHEPREFIX": f"{root}/bytecode"}
        self.local = Scope(self.env)
        self.labs: dict[str, Scope] = {}
        self.plain_seconds: dict[tuple[str, Amount, int], float] = {}
        self.callback(delete_files, root, *LARGE)

    def measure(self, row: Row, runs: int) -> Result:
        """Alternates the row and its plain tool. Raises `Failure` if a script fails, which includes a wrong result."""
        samples = []
        for run in range(runs):
            with contextlib.ExitStack() as stack:
                lab = self.start_lab(row.lab, stack) if row.is_cold else self.shared_lab(row.lab)
                directory = self.new_directory(stack)
                job = self.output(row.prepare, row.amount, lab, directory) if row.prepare else ""
                seconds, mebibytes = self.timed(row.script, row.amount, lab, directory, job)
                self.output(row.check, row.amount, lab, directory, job)
            key = row.plain.script, row.amount, run
            if key not in self.plain_seconds:
                with contextlib.ExitStack() as stack:
                    scope = self.local if row.is_cold else lab
                    self.plain_seconds[key], _ = self.timed(row.plain.script, row.amount, scope, self.new_directory(stack))
            samples.append((seconds, mebibytes, self.plain_seconds[key]))
        return Result(row, row.amount.text(self.scale), *map(statistics.median, zip(*samples, strict=True)))

    def shared_lab(self, name: str) -> Scope:
        if name not in self.labs:
            self.labs[name] = self.start_lab(name, self)
        return self.labs[name]

    def start_lab(self, name: str, stack: contextlib.ExitStack) -> Scope:
        """Starts a lab with one worker, and runs its first job. Its clients have a configuration and a cache of their own."""
        directory = self.new_directory(stack)
        env = {**self.env, "XDG_CACHE_HOME": f"{directory}/cache", "XDG_CONFIG_HOME": f"{directory}/config"}
        env |= {"DRIGS_TLS": "on"} if name == "tls" else {}
        flags = "--controllers", self.controllers, "--workers", 1
        lab = stack.enter_context(Lab(*flags, program=PROGRAM, env=env, directory=directory / "lab"))
        if name == "tls":
            ca = directory / "ca.pem"
            ca.write_text(lab.drigs("cluster", "ca").stdout)
            lab.env |= {"DRIGS_URL": lab.url.replace("http:", "https:"), "DRIGS_TLS_CA": str(ca), "CURL_CA_BUNDLE": str(ca)}
        scope = Scope(lab.env)
        self.output(f"drigs run -- true; {python('')}", Amount(0, ""), scope, directory)
        return scope

    def new_directory(self, stack: contextlib.ExitStack) -> Path:
        directory = Path(tempfile.mkdtemp(dir=self.root))
        stack.callback(delete_files, directory, *LARGE)
        return directory

    def value(self, name: str, lab: Scope) -> str:
        source = INPUTS[name]
        scope = lab if source.in_lab else self.local
        if name not in scope.values:
            scope.values[name] = self.output(source.script, source.amount, scope, Path(tempfile.mkdtemp(prefix=f"{name}-", dir=self.root)))
        return scope.values[name]

    def expand(self, script: str, amount: Amount, scope: Scope, job: str) -> list[str]:
        """Builds the inputs that a script mentions, and returns the command that runs it."""
        values = {name: self.value(name, scope) for name in re.findall(r"\$(\w+)", script) if name in INPUTS}
        values |= {"n": str(amount.usual * self.scale), "job": job}
        settings = " ".join(f"{name}={shlex.quote(value)}" for name, value in values.items())
        return ["bash", "-euo", "pipefail", "-c", f". {shlex.quote(str(PRELUDE))}; {settings}\n{script}"]

    def output(self, script: str, amount: Amount, scope: Scope, directory: Path, job: str = "") -> str:
        with tempfile.NamedTemporaryFile("r", dir=self.root) as file:
            execute(self.expand(script, amount, scope, job), scope.env, directory, Path(file.name))
            return file.read().strip()

    def timed(self, script: str, amount: Amount, scope: Scope, directory: Path, job: str = "") -> tuple[float, float]:
        """Returns the seconds that a script took, and the peak MiB of its largest process."""
        # A direct child's peak would include the memory of this process, so GNU time starts the script.
        command = ["time", "-f", "%M", "-o", f"{self.root}/peak", *self.expand(script, amount, scope, job)]
        os.sync()
        seconds = execute(command, scope.env, directory, directory / "out")
        return seconds, int((self.root / "peak").read_text()) / 1024


def execute(command: list[str], env: dict[str, str], directory: Path, output: Path) -> float:
    """Returns the seconds that a command took. `timeout` ends all its processes, and does not poll as `Popen.wait` would."""
    with output.open("wb") as stdout, tempfile.TemporaryFile() as stderr:
        began = time.monotonic()
        limited = ["timeout", "-v", "-k", "5", str(TIMEOUT), *command]
        with subprocess.Popen(limited, env=env, cwd=directory, stdin=subprocess.DEVNULL, stdout=stdout, stderr=stderr) as process:
            try:
                process.wait()
            finally:
                process.terminate()
        seconds = time.monotonic() - began
        if process.returncode:
            stderr.seek(0)
            raise Failure(f"exit code {process.returncode} from\n{command[-1]}\n{stderr.read()[-2000:].decode(errors='replace')}")
        return seconds


def delete_files(directory: Path, *tests: str) -> None:
    """Deletes the files that pass the tests of `find`. It runs in parallel, because with `discard` each deletion can wait for the disk."""
    script = 'find "$@" -type f -print0 | xargs -0r -P 32 -n 200 rm -f'
    subprocess.run(["sh", "-c", script, "sh", directory, *tests], stderr=subprocess.DEVNULL)

"""A lab from `drigs init` in which ordinary users run the examples of docs/guide, as the pages print them."""

import contextlib
import os
import re
import shutil
import subprocess
import tempfile
import unittest
import zipfile
from dataclasses import dataclass
from pathlib import Path

from .client import Client
from .machines import PATH, Machine, Network
from .paths import ROOT, TOOLS
from .waiting import TIMEOUT, wait_for

GUIDE = ROOT / "docs/guide"
# Stands for vLLM, llama.cpp, JupyterLab and the user's own server.
SERVER = Path(__file__).with_name("guide_server.py").read_text()
# Stands for the user's program.
TRAIN = """\
import json, os, pathlib, sys, time
pathlib.Path("out").mkdir(exist_ok=True)
pathlib.Path("out/model.pt").write_text("weights of " + os.environ["DRIGS_JOB_ID"])
pathlib.Path(os.environ["DRIGS_RESULTS_FILE"]).write_text(json.dumps({"loss": 9 - int(os.environ["DRIGS_TASK_ID"])}))
gpus = os.environ.get("CUDA_VISIBLE_DEVICES", "").replace(",", " ").split()
print("trained", sys.argv[1:], "gpus", len(gpus), "threads", os.environ.get("OMP_NUM_THREADS"))
"""


@dataclass(frozen=True)
class Example:
    """One shell command, or a whole block that is a file or an output."""

    language: str
    text: str


def examples(page):
    """Returns what the page has in fenced blocks, and in the last cell of a table whose last column is `command`."""
    text, found = page.read_text(), []
    blocks = re.findall(r"(?ms)^ *```(\w*)\n(.*?)^ *```$", text)
    assert len(re.findall("```|~~~", text)) == 2 * len(blocks), f"{page} has a block that cannot be read"
    for language, block in blocks:
        is_commands = language == "sh" and not block.startswith("#!")
        found += [Example(language, it) for it in (split_commands(block) if is_commands else [block])]
    for table in re.findall(r"(?m)^\|.*\| command \|\n\|[-|]+\n((?:\|.*\n)+)", text):
        found += [Example("sh", re.fullmatch(r".* \| `(.*)` \|", row)[1]) for row in table.splitlines()]
    return found


def split_commands(block):
    command = ""
    for line in block.splitlines(keepends=True):
        command += line
        # Bash warns of an unfinished here-document, and fails on an open quote.
        if not line.endswith("\\\n") and not subprocess.run(["bash", "-n"], input=command, text=True, capture_output=True).stderr:
            yield command.strip()
            command = ""
    assert not command, f"this command is incomplete: {command}"


class SmallServer(Machine):
    resources = tuple(f"--worker-env=DRIGS_{it}" for it in ("GPUS=simulated:4xA100", "CPUS=8", "MEMORY=32G"))


class User(Client):
    """A Unix account on a machine. Its shell has no variables of DRIGS."""

    program = "drigs"

    def __init__(self, machine, name, home):
        super().__init__()
        self.machine, self.name, self.home, self.dir = machine, name, home, home
        self.env = {"PATH": f"{home}/.local/bin:{PATH}", "HOME": str(home), "LANG": "C.UTF-8", "TERM": "xterm"}

    def _prefix(self):
        return [*self.machine.prefix, "setpriv", f"--reuid={self.name}", f"--regid={self.name}", "--clear-groups", "env", "-C", self.dir]

    def run(self, *command, **options):
        return super().run(*self._prefix(), *command, **options)

    def spawn(self, *command, **options):
        return super().spawn(*self._prefix(), *command, **options)

    def shell(self, script, **options):
        """Returns stdout and stderr together."""
        return self.run("bash", "-eo", "pipefail", "-c", f"exec 2>&1\n{script}", **options).stdout

    def write(self, files):
        """Creates files in the current directory. Those with a `#!` line are executable."""
        for name, text in files.items():
            (self.dir / name).parent.mkdir(parents=True, exist_ok=True)
            (self.dir / name).write_text(text)
            (self.dir / name).chmod(0o755 if text.startswith("#!") else 0o644)
        owner = self.home.stat()
        subprocess.run(["chown", "-R", f"{owner.st_uid}:{owner.st_gid}", self.dir], check=True)

    def read(self, path):
        return (self.dir / path).read_text()

    def output(self, job):
        """Returns the output of a job, once it has completed."""
        done = self.drigs("wait", job, check=False)
        output = self.shell(f"drigs logs --all {job}")
        assert done.returncode == 0, f"{done.stdout}{done.stderr}{output}"
        return output


class Terminal:
    """A command that runs in a terminal of its own."""

    def __init__(self, user, command):
        self._screen = user.enter_context(tempfile.TemporaryFile())  # noqa: SIM115
        script = ["script", "-qefc", f"stty cols 150 rows 40; {command}", "/dev/null"]
        self._process = user.spawn(*script, env={"SHELL": "/bin/bash"}, stdin=subprocess.PIPE, stdout=self._screen, stderr=self._screen)

    def shown(self):
        return os.pread(self._screen.fileno(), 1 << 24, 0).decode(errors="replace")

    def expect(self, pattern):
        def find():
            has_exited = self._process.poll() is not None
            match = re.search(pattern, self.shown())
            assert match or not has_exited, f"no {pattern!r} in {self.shown()}"
            return match

        return wait_for(lambda: f"{pattern!r} in {self.shown()}", find)

    def type(self, keys):
        os.write(self._process.stdin.fileno(), keys.encode())

    def wait(self):
        assert self._process.wait(TIMEOUT) == 0, self.shown()

    def interrupt(self):
        if self._process.poll() is None:
            self.type("\x03")
            self._process.wait(TIMEOUT)


class GuideTest(unittest.TestCase):
    """The lab has `gpu1` and `gpu2`. `ann` and `bob` are logged in on a laptop, and have no accounts on those machines.

    The directory `shared` is at the same path on all machines. No machine has a route out.
    """

    @classmethod
    def setUpClass(cls):
        cls.network = cls.enterClassContext(Network())
        cls.shared = Path(cls.enterClassContext(tempfile.TemporaryDirectory(prefix="drigs-guide-", dir="/tmp")))
        cls.shared.chmod(0o755)
        (cls.shared / "wheels").mkdir()
        cls.workers = [cls.add_machine(name) for name in ("gpu1", "gpu2")]
        cls.admin, cls.laptop = cls.workers[0], cls.network.add("laptop")
        cls.workers[1].start("join", cls.admin.init())
        cls.laptop.shell(f"echo {cls.admin.host} gpu1 >>/etc/hosts; ln -s /usr/bin/python3 /run/bin/python")
        cls.ann, cls.bob = (cls.add_user(name, uid, [cls.laptop]) for name, uid in (("ann", 41001), ("bob", 41002)))

    @classmethod
    def add_machine(cls, name):
        """Returns a machine with the tools that `init` would download. Its only Python packages are those of `add_wheel`."""
        machine = cls.network.add(name, kind=SmallServer)
        for tool in "uv", "micromamba":
            path = shutil.which(tool, path=f"{TOOLS}/conda/bin:{os.environ['PATH']}")
            assert path, f"cannot find {tool}; run .ci/tools"
            machine.shell(f"touch /run/bin/{tool}; mount --bind {path} /run/bin/{tool}")
        (machine.disk / "etc/uv").mkdir(exist_ok=True)
        (machine.disk / "etc/uv/uv.toml").write_text(f'offline = true\nno-index = true\nfind-links = ["{cls.shared}/wheels"]\n')
        (machine.disk / "etc/pip.conf").write_text(f"[global]\nno-index = true\nfind-links = {cls.shared}/wheels\n")
        machine.shell("ln -s /usr/bin/python3 /run/bin/python")
        return machine

    @classmethod
    def add_user(cls, name, uid, machines):
        """Returns a user who has an account on `machines`, and is logged in on the first."""
        for machine in machines:
            machine.shell(f"useradd -l -u {uid} -M -d {cls.shared / name} {name}")
        machines[0].shell(f"install -d -o {name} -g {name} {cls.shared / name}")
        user = cls.enterClassContext(User(machines[0], name, cls.shared / name))
        user.shell(re.search(r"(?m)^drigs login .*", cls.admin.drigs("user", "create", name).stdout)[0])
        assert user.json("whoami")["role"] == "user"
        return user

    @classmethod
    def add_wheel(cls, name, files=None, programs=None):
        """`programs` maps names to Python source."""
        info = f"{name}-1.0.dist-info"
        files = {
            **(files or {}),
            **{f"{name}-1.0.data/scripts/{program}": f"#!python\n{text}" for program, text in (programs or {}).items()},
            f"{info}/METADATA": f"Metadata-Version: 2.1\nName: {name}\nVersion: 1.0\n",
            f"{info}/WHEEL": "Wheel-Version: 1.0\nRoot-Is-Purelib: true\nTag: py3-none-any\n",
            f"{info}/RECORD": "",
        }
        with zipfile.ZipFile(cls.shared / f"wheels/{name}-1.0-py3-none-any.whl", "w") as wheel:
            for path, text in files.items():
                header = zipfile.ZipInfo(path)
                header.external_attr = 0o100755 << 16
                wheel.writestr(header, text)

    def setUp(self):
        self.addCleanup(self.cancel_all)

    def cancel_all(self):
        if jobs := [it["job_id"] for it in self.admin.json("jobs")]:
            self.admin.drigs("cancel", *jobs, check=False)
            wait_for("the jobs to end", lambda: not self.admin.json("jobs"))

    def open(self, page, user=None):
        """Makes `page` the source of examples, and gives the user a new project."""
        self.remaining, self.user, self.job = examples(page), user or self.ann, None
        self.user.dir = Path(tempfile.mkdtemp(prefix=page.stem, dir=self.user.home))
        self.user.dir.chmod(0o755)
        self.user.write({"requirements.txt": "", "train.py": TRAIN, "eval.py": TRAIN})

    def take(self, start, language="sh"):
        """Returns the page's first unused example that begins with `start`. The ids 12 and 13 become `self.job` and its successor."""
        example = next((it for it in self.remaining if it.language == language and it.text.startswith(start)), None)
        self.assertTrue(example, f"the page has no further {language} example that begins with {start!r}")
        self.remaining.remove(example)
        return re.sub(r"\b1[23]\b", lambda it: str(self.job + int(it[0]) - 12), example.text) if self.job else example.text

    def follow(self, start, *patterns, user=None, **options):
        """Runs a command of the page, checks its output, and returns that."""
        return self.check(self.take(start), *patterns, user=user, **options)

    def check(self, command, *patterns, user=None, **options):
        output = (user or self.user).shell(command, **options)
        for pattern in patterns:
            self.assertRegex(output, pattern, command)
        return output

    def submit(self, start, *patterns, **options):
        """Like `follow`, and returns the job that the command has submitted."""
        return int(re.search(r"submitted (?:\w+ )*job (\d+)", self.follow(start, *patterns, **options), re.I)[1])

    def terminal(self, start):
        terminal = Terminal(self.user, self.take(start))
        self.addCleanup(terminal.interrupt)
        return terminal

    def start_job(self, *args):
        """Starts the job that the page calls 12."""
        self.job = self.user.submit(*args)
        self.user.wait_for_state(self.job, "RUNNING")

    @contextlib.contextmanager
    def serving(self, machine, *command):
        """Runs a server that prints a line once it listens, and yields its stdout."""
        with subprocess.Popen([*machine.prefix, "sh", "-c", 'echo $$; exec "$@"', "-", *command], stdout=subprocess.PIPE, text=True) as it:
            pid = int(it.stdout.readline())
            try:
                self.assertTrue(it.stdout.readline(), command)
                yield it.stdout
            finally:
                machine.shell(f"kill {pid}")

"""A cluster of real processes on this machine, started by `drigs lab`."""

import json
import os
import re
import signal
import tempfile
from pathlib import Path

from .client import Client
from .paths import DRIGS
from .ports import reserve_lab_address
from .waiting import wait_for


def has_command_line(pid):
    try:
        return bool(Path(f"/proc/{pid}/cmdline").read_bytes())
    except OSError:
        return False


class Lab(Client):
    """Runs `drigs lab` with `flags`, and returns once it is ready. Closing stops the lab and its jobs.

    The lab and the client commands start from the variables in `env`, by default those of this process. The lab's files are in a
    temporary directory, or in `directory`, which is kept.

    `controllers` lists the `id` and the `grpc` and `http` address of each controller, and `workers` the workers' names. `secret` is
    the admin's token.
    """

    def __init__(self, *flags, program=DRIGS, env=None, directory=None):
        super().__init__()
        self.program, self.env = program, dict(os.environ if env is None else env)
        try:
            self.dir = Path(directory or self.enter_context(tempfile.TemporaryDirectory(prefix="drigs-lab-"))).resolve()
            self.drigs("lab", "--dir", self.dir, "--detach", *flags)
            self.callback(self.drigs, "lab", "stop", "--dir", self.dir)
            self.env.update(re.findall(r"export (\w+)=(.*)", (self.dir / "lab.env").read_text()))
            layout = json.loads((self.dir / "lab.json").read_text())
            self.controllers, self.workers = layout["controllers"], layout["workers"]
            for controller in self.controllers:
                for protocol in ("grpc", "http"):
                    self.enter_context(reserve_lab_address(controller[protocol]))
            self.url, self.secret = self.env["DRIGS_URL"], self.env["DRIGS_TOKEN"]
        except BaseException:
            self.close()
            raise

    def pids(self):
        """Returns the pid of each process by name, such as `controller-1` or `worker-1`."""
        pids = json.loads((self.dir / "pids.json").read_text())
        return {f"controller-{number}": pid for number, pid in pids["controllers"].items()} | pids["workers"]

    def kill(self, name, number=signal.SIGKILL):
        """Sends a signal to a controller or a worker agent. After SIGKILL, waits until the process has begun to exit."""
        pid = self.pids()[name]
        os.kill(pid, number)
        if number == signal.SIGKILL:
            wait_for(f"{name} to exit", lambda: not has_command_line(pid))

    def restart(self):
        """Starts the processes that have exited, and returns once they are ready."""
        self.drigs("lab", "start", "--dir", self.dir)

#!/usr/bin/env python3
"""Stands in for `ssh` and `scp` in the tutorial "Set up a lab". Each machine is a directory below $MACHINES.

`install` is the real program. `apt` copies the packaged settings. `systemctl` starts the real daemon as its packaged unit describes it,
but as the caller's user, on loopback and with a simulated GPU. Any other command fails.
"""

import json
import os
import re
import select
import shutil
import signal
import subprocess
import sys
from pathlib import Path

UNITS = Path(__file__).resolve().parents[2] / "deploy/systemd"


def settings(path: Path) -> dict[str, str]:
    """Returns the `KEY=VALUE` lines of a unit or an environment file."""
    return dict(re.findall(r"^(\w+)=(.*)$", path.read_text(), re.M))


class Machine:
    def __init__(self, name: str) -> None:
        self.name, self.root = name, Path(os.environ["MACHINES"], name)
        (self.root / "tmp").mkdir(parents=True, exist_ok=True)

    def path(self, path: str) -> Path:
        return self.root / path.lstrip("/")

    def run(self, command: list[str]) -> None:
        match command:
            case ["sudo", "apt", "install", "-y", package] if self.path(package).is_file():
                self.path("/etc/drigs").mkdir(parents=True)
                for file in UNITS.glob("*.env"):
                    shutil.copy(file, self.path("/etc/drigs"))
            case ["sudo", "install", "-m", mode, *group, "/dev/stdin", target] if group in ([], ["-g", "drigs"]):
                subprocess.run(["install", "-m", mode, "/dev/stdin", self.path(target)], check=True)
            case ["sudo", "systemctl", "enable", "--now", unit]:
                self.start(settings(UNITS / f"{unit}.service"))
            case ["sudo", "poweroff"]:
                self.stop()
            case _:
                sys.exit(f"{self.name}: cannot simulate `{' '.join(command)}`")

    def start(self, unit: dict[str, str]) -> None:
        addresses = json.loads((self.root.parent / "addresses.json").read_text())
        env = {"PATH": os.environ["PATH"], "DRIGS_NAME": self.name, "DRIGS_GPUS": "simulated:1xT4", "DRIGS_CPUS": "2"}
        env |= {"DRIGS_RUN_AS": "agent", "DRIGS_GATEWAY": "off"}
        for name, value in settings(self.path(unit["EnvironmentFile"])).items():
            if value.startswith("0.0.0.0:"):
                value = addresses[value.replace("0.0.0.0", self.name)]
            env[name] = str(self.path(value)) if value.startswith("/") else value
        program = Path(unit["ExecStart"]).name
        with (self.root / f"{program}.log").open("w") as log:
            daemon = subprocess.Popen(
                [program], cwd=self.root, env=env, stdin=subprocess.DEVNULL, stdout=log, stderr=log, start_new_session=True
            )
        (self.root / f"{program}.pid").write_text(str(daemon.pid))

    def stop(self) -> None:
        """Kills the daemons and the jobs, and waits until they have exited."""
        for file in self.root.glob("*.pid"):
            try:
                process = os.pidfd_open(int(file.read_text()))
            except ProcessLookupError:
                print(f"{self.name}: {file.stem} had exited:\n{file.with_suffix('.log').read_text()}")
                continue
            signal.pidfd_send_signal(process, signal.SIGKILL)
            select.select([process], [], [], 60)
        if (data := self.path("/var/lib/drigs/worker")).is_dir():
            subprocess.run(["drigs-worker", "stop-all", "--data-dir", data], check=True)


def main() -> None:
    if Path(sys.argv[0]).name == "scp":
        source, destination = sys.argv[1:]
        host, path = destination.split(":")
        shutil.copy(source, Machine(host).path(path))
    else:
        Machine(sys.argv[1]).run(sys.argv[2:])


if __name__ == "__main__":
    main()

"""Runs the commands of the two tutorials, as their pages print them, with the real programs."""

import contextlib
import os
import re
import shutil
import signal
import subprocess
import tempfile
import unittest
import zipfile
from pathlib import Path

from drigs_testing import DRIGS, ROOT, TIMEOUT, TOOLS, reserved_address
from drigs_testing.machines import MachinesTest

FIRST_RESULTS = ROOT / "docs/guide/first-results.md"
SET_UP_A_LAB = ROOT / "docs/administration/set-up-a-lab.md"
SEPARATOR = "-- end of block --\n"
UV = shutil.which("uv", path=f"{TOOLS}/conda/bin:{os.environ['PATH']}")
# A substitute for the package that the first tutorial installs.
WHEEL = {
    "tqdm.py": "trange = range\n",
    "tqdm-1.0.dist-info/METADATA": "Metadata-Version: 2.1\nName: tqdm\nVersion: 1.0\n",
    "tqdm-1.0.dist-info/WHEEL": "Wheel-Version: 1.0\nRoot-Is-Purelib: true\nTag: py3-none-any\n",
    "tqdm-1.0.dist-info/RECORD": "",
}


def steps(page: str) -> list[tuple[str, str]]:
    """Returns the commands of each `sh` block, with the output that a `text` block after it shows."""
    found: list[tuple[str, str]] = []
    for language, text in re.findall(r"^ *```(\w*)\n(.*?)^ *```$", page, re.M | re.S):
        assert language in ("sh", "text"), f"this block would not be checked:\n{text}"
        found.append((text, "") if language == "sh" else (found.pop()[0], text))
    return found


def comparable(output: str) -> str:
    """Removes the job ids and durations from a table of results, because they vary between runs."""
    output = re.sub(r"^\d+(\.\d+ .*COMPLETED) .*", r"\1", output, flags=re.M)
    return re.sub(" +", " ", output)


def configure_uv(directory: Path) -> None:
    """Writes a `uv.toml` with which uv uses no network, and installs the wheel that is next to it."""
    assert UV, "cannot find uv; run .ci/tools"
    (directory / "wheels").mkdir(parents=True, exist_ok=True)
    (directory / "uv.toml").write_text('offline = true\nno-index = true\nfind-links = ["wheels"]\n')
    with zipfile.ZipFile(directory / "wheels/tqdm-1.0-py3-none-any.whl", "w") as wheel:
        for name, text in WHEEL.items():
            wheel.writestr(name, text)


class Tutorials(unittest.TestCase):
    def setUp(self) -> None:
        self.dir = Path(self.enterContext(tempfile.TemporaryDirectory(prefix="drigs-manual-")))
        self.env = {"PATH": f"{DRIGS.parent}:{TOOLS}/conda/bin:{os.environ['PATH']}", "DRIGS_RUN_AS": "agent"}

    def home(self, user: str) -> Path:
        (self.dir / user).mkdir(exist_ok=True)
        return self.dir / user

    def shell(self, user: str, script: str) -> str:
        """Runs `script` in the home directory of `user`. Returns its output, and fails if any command does."""
        command = ["bash", "-e", "-o", "pipefail", "-c", script]
        env = {**self.env, "HOME": str(self.home(user))}
        with tempfile.TemporaryFile("w+") as output:
            process = subprocess.Popen(
                command, cwd=self.home(user), env=env, stdin=subprocess.DEVNULL, stdout=output, stderr=output, start_new_session=True
            )
            with contextlib.suppress(subprocess.TimeoutExpired):
                process.wait(TIMEOUT)
            if process.returncode is None:
                os.killpg(process.pid, signal.SIGKILL)
            process.wait()
            output.seek(0)
            text = output.read()
        self.assertEqual(process.returncode, 0, text)
        return text

    def follow(self, user: str, blocks: list[tuple[str, str]]) -> str:
        """Runs the blocks in one shell, and checks the output that the page shows for each. Returns all output."""
        self.assertTrue(any(expected for _, expected in blocks), "the page shows no output")
        output = self.shell(user, f"printf %s '{SEPARATOR}'\n".join(commands for commands, _ in blocks))
        for (commands, expected), actual in zip(blocks, output.split(SEPARATOR), strict=True):
            self.assertIn(comparable(expected), comparable(actual), commands)
        return output

    def test_from_my_project_to_my_results(self) -> None:
        # If the cluster does not start, later commands must not reach another one at the default address.
        self.env["DRIGS_CONTROLLERS"] = self.enterContext(reserved_address())
        # The tutorial stops its cluster, unless it fails first.
        self.addCleanup(self.shell, "ann", "drigs lab stop --dir ~/drigs-lab || true")
        configure_uv(self.home("ann") / ".config/uv")
        self.follow("ann", steps(FIRST_RESULTS.read_text()))
        self.assertEqual((self.home("ann") / "my-project/results/model.txt").read_text(), "rate 0.1: weight 2.97\n")


class SetUpALab(MachinesTest):
    """These machines have no systemd, so `init` and `join` get `--foreground`. `tests/systemd` runs them without it."""

    def test_set_up_a_lab(self) -> None:
        machines, printed = {name: self.network.add(name) for name in ("gpu1", "gpu2", "gpu3", "laptop")}, ""
        for name in ("gpu1", "gpu2", "gpu3"):
            configure_uv(machines[name].disk / "etc/uv")
            machines[name].shell(f"touch /run/bin/uv; mount --bind {UV} /run/bin/uv")
        for commands, expected in steps(SET_UP_A_LAB.read_text()):
            start = len(printed)
            for line in commands.splitlines():
                command, name = (it.strip() for it in line.rsplit("#", 1))
                if command.endswith("…"):
                    (command,) = re.findall(f"^{command[:-1]}.*", printed, re.M)
                if command.startswith("sudo "):
                    printed += machines[name].start(*command.split()[2:], until=r" is ready: .*\n")
                    if "init" in line:
                        printed += machines[name].on_terminal("init", root=True)
                else:
                    printed += machines[name].run("sh", "-c", command).stdout
            self.assertIn(expected, printed[start:], commands)

        # The invited user follows the first tutorial without its local cluster.
        blocks = [block for block in steps(FIRST_RESULTS.read_text()) if "drigs lab" not in block[0]]
        script = "exec 2>&1\n" + f"printf %s '{SEPARATOR}'\n".join(commands for commands, _ in blocks)
        output = machines["laptop"].run("bash", "-e", "-o", "pipefail", "-c", script).stdout
        for (commands, expected), actual in zip(blocks, output.split(SEPARATOR), strict=True):
            self.assertIn(comparable(expected), comparable(actual), commands)

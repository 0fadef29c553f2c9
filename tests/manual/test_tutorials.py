"""Runs the commands of the two tutorials, as their pages print them, with the real programs on loopback."""

import contextlib
import json
import os
import re
import signal
import subprocess
import tempfile
import unittest
from pathlib import Path

from drigs_testing import DRIGS, ROOT, TIMEOUT, reserved_address

FIRST_RESULTS = ROOT / "docs/guide/first-results.md"
SET_UP_A_LAB = ROOT / "docs/administration/set-up-a-lab.md"
SEPARATOR = "-- end of block --\n"


def steps(page: str) -> list[tuple[str, str]]:
    """Returns the commands of each `sh` block, with the output that a `text` block after it shows."""
    found: list[tuple[str, str]] = []
    for language, text in re.findall(r"^ *```(\w*)\n(.*?)^ *```$", page, re.M | re.S):
        assert language in ("sh", "text"), f"this block would not be checked:\n{text}"
        found.append((text, "") if language == "sh" else (found.pop()[0], text))
    return found


class Tutorials(unittest.TestCase):
    def setUp(self) -> None:
        self.dir = Path(self.enterContext(tempfile.TemporaryDirectory(prefix="drigs-manual-")))
        self.env = {"PATH": f"{DRIGS.parent}:{os.environ['PATH']}", "DRIGS_RUN_AS": "agent"}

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
            self.assertIn(expected, actual, commands)
        return output

    def test_from_my_project_to_my_results(self) -> None:
        # If the cluster does not start, later commands must not reach another one at the default address.
        self.env["DRIGS_CONTROLLERS"] = self.enterContext(reserved_address())
        # The tutorial stops its cluster, unless it fails first.
        self.addCleanup(self.shell, "ann", "drigs lab stop --dir ~/drigs-lab || true")
        self.follow("ann", steps(FIRST_RESULTS.read_text()))
        self.assertEqual((self.home("ann") / "my-project/results/model.txt").read_text(), "rate 0.1: weight 2.97\n")

    def test_set_up_a_lab(self) -> None:
        addresses = {f"ctl{number}:{port}": self.enterContext(reserved_address()) for number in (1, 2, 3) for port in (7070, 8000)}
        self.simulate_machines(addresses)
        page = re.sub(r"ctl\d:\d+", lambda address: addresses[address[0]], SET_UP_A_LAB.read_text())

        output = self.follow("admin", steps(page))

        self.shell("admin", "drigs cluster inspect-backup drigs-admin/lab.drigs")
        self.assertFalse(list(self.dir.glob("machines/**/ca.key")), "the authority's key has left the admin's computer")
        self.assertFalse((self.dir / "machines/gpu1/etc/drigs/token").exists(), "the worker has the cluster secret")

        # The invited user logs in, and follows the first tutorial without its local cluster.
        (login,) = re.findall(r"^drigs login \S+$", output, re.M)
        self.follow("ann", [(login + "\n", ""), *(block for block in steps(FIRST_RESULTS.read_text()) if "drigs lab" not in block[0])])
        self.assertIn('"ann"', self.shell("ann", "drigs jobs -a -o json"))
        dashboard = re.search(r"`(https://\S+)`", page)
        assert dashboard, "the page has no address of the dashboard"
        address = addresses["ctl1:8000"]
        curl = f"curl -fsS --noproxy '*' --cacert drigs-admin/ca.pem --connect-to ctl1:8000:{address} "
        self.assertIn("<title>", self.shell("admin", curl + dashboard[1].replace(address, "ctl1:8000")))

    def simulate_machines(self, addresses: dict[str, str]) -> None:
        """Makes `ssh` and `scp` act on directories below `machines`, and gives the admin a package to install."""
        machines, programs = self.home("machines"), self.home("bin")
        (machines / "addresses.json").write_text(json.dumps(addresses))
        for name in ("ssh", "scp"):
            (programs / name).symlink_to(Path(__file__).resolve().with_name("machine.py"))
        self.env |= {"PATH": f"{programs}:{self.env['PATH']}", "MACHINES": str(machines)}
        (self.home("admin") / "dist").mkdir()
        (self.home("admin") / "dist/drigs_0_amd64.deb").touch()
        self.addCleanup(self.shell, "admin", "for host in gpu1 ctl1 ctl2 ctl3; do ssh $host sudo poweroff; done")

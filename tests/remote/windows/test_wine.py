"""Installs the client's wheel in a Python for Windows, and runs `on_windows.py` under Wine against a cluster with TLS."""

import os
import sys
from pathlib import Path

from cluster import ClusterTest
from drigs_testing import ROOT


class Wine(ClusterTest):
    options = {"controllers": 1, "tls": True}

    def test_the_wheel_on_windows(self):
        cluster, python = self.cluster, os.environ["DRIGS_WINDOWS_PYTHON"]
        site, wheels = cluster.dir / "site", os.environ["DRIGS_WHEELS"]
        for_windows = ["--platform", "win_amd64", "--only-binary", ":all:", "--no-index", "--find-links", wheels]
        cluster.run(sys.executable, "-m", "pip", "install", "--target", site, *for_windows, "drigs")
        env = {"WINEPREFIX": str(cluster.dir / "wine"), "WINEDEBUG": "-all", "PYTHONPATH": f"Z:{site}"}
        env |= {"DRIGS_URL": cluster.controllers[0].url, "DRIGS_TLS_CA": f"Z:{cluster.ca}", "DRIGS_TOKEN": cluster.token("ann")}
        self.addCleanup(cluster.run, "wineserver", "--wait", env=env)
        tests = Path(__file__).with_name("on_windows.py").relative_to(ROOT)
        done = cluster.run("wine", python, "-B", tests, env=env, cwd=ROOT, timeout=600, errors="replace")
        self.assertRegex(done.stderr, r"Ran [1-9]\d* tests.*\s+OK\s*$")

"""A wall clock that a test shifts reaches the cluster's time. Without that, no test of a wrong clock could fail."""

import os
import subprocess
import unittest
from datetime import UTC, datetime, timedelta

from drigs_testing import Lab

SHIFT = timedelta(days=400)


class ClockTest(unittest.TestCase):
    def test_faketime_shifts_the_cluster_time(self):
        library = subprocess.check_output(["faketime", "-f", "+0", "printenv", "LD_PRELOAD"], text=True).strip()
        shifted = {"LD_PRELOAD": library, "FAKETIME": f"+{SHIFT.days}d", "DONT_FAKE_MONOTONIC": "1"}
        with Lab("--controllers=1", "--workers=1", env=os.environ | shifted) as lab:
            job = lab.submit("--", "true")
            lab.wait_for_state(job, "COMPLETED")
            submitted = datetime.fromisoformat(lab.json("inspect", job)["submitted_at"])
        self.assertAlmostEqual(submitted, datetime.now(UTC) + SHIFT, delta=timedelta(hours=1))

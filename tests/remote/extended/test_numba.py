"""Numba compiles in each job as in a fresh checkout, so no job gets another's constants. Needs PyPI."""

import os
import tempfile
import unittest
from pathlib import Path

from drigs_testing import DRIGS, Lab

KERNELS = """import enum, os, numba, numpy
import helper, settings
VARIABLE, TABLE = int(os.environ["VARIABLE"]), numpy.loadtxt("table.txt", ndmin=1)
class Mode(enum.IntEnum):
    CHOSEN = int(os.environ["MODE"])
@numba.njit(cache=True)
def kernel():
    return 1, settings.VALUE, helper.inner(), VARIABLE, int(numpy.sum(TABLE)), Mode.CHOSEN.value
"""
TRAIN = "from kernels import kernel\nprint('got', *kernel(), 'reused' if kernel.stats.cache_hits else 'compiled')\n"
HELPER = "import numba\n@numba.njit\ndef inner():\n    return 1\n"


class Numba(unittest.TestCase):
    def setUp(self):
        self.dir = Path(self.enterContext(tempfile.TemporaryDirectory()))
        self.lab = self.enterContext(Lab("--controllers", "1", "--workers", "1", program=DRIGS))

    def got(self, files, variable=1, mode=1):
        """All files have one time, and an edit keeps the size."""
        for name, text in files.items():
            (self.dir / name).write_text(text)
            os.utime(self.dir / name, (1e9, 1e9))
        job = self.lab.submit("--project", "-e", f"VARIABLE={variable}", "-e", f"MODE={mode}", "--", "python", "train.py", cwd=self.dir)
        self.lab.drigs("wait", job, timeout=600)
        return self.lab.drigs("logs", job).stdout.split("got ")[-1].strip()

    def test_each_job_compiles_its_own_values(self):
        files = {"kernels.py": KERNELS, "train.py": TRAIN, "helper.py": HELPER, "settings.py": "VALUE = 1", "table.txt": "1"}
        self.assertEqual(self.got({**files, "requirements.txt": "numba"}), "1 1 1 1 1 1 compiled")
        self.assertEqual(self.got({"settings.py": "VALUE = 2"}), "1 2 1 1 1 1 compiled")
        self.assertEqual(self.got({}, variable=2), "1 2 1 2 1 1 compiled")

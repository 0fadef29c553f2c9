"""A retry in a cluster that has no blob store yet, as during an upgrade from 0.2.0."""

import tempfile
import unittest
from pathlib import Path

from drigs_testing import Lab


class OldLevelRetry(unittest.TestCase):
    def test_a_job_with_embedded_files_runs_again(self):
        with tempfile.TemporaryDirectory() as top, Lab("--controllers", "1", "--workers", "1", env={"DRIGS_MAX_FEATURE_LEVEL": "8"}) as lab:
            Path(top, "job.sh").write_text('test "$DRIGS_ATTEMPT" = 2')
            lab.drigs("submit", "--wait", "--retry", "1", "--files", "job.sh", "--", "sh", "job.sh", cwd=top)

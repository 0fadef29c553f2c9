"""Programs of this machine that the package asks, with others in their place."""

from __future__ import annotations

import os
import subprocess
import sys
import tempfile
import unittest
from pathlib import Path
from unittest import mock

import drigs
from drigs.hardware import CUDABackend

SMI = """echo '0, NVIDIA A100-SXM4-80GB, 81920, 81000, 3, 34, 61.20, 8.0, GPU-1'
echo '1, NVIDIA A100-SXM4-80GB, 81920, 1024, [N/A], 40, [N/A], 8.0, GPU-2'"""
SWEPT = """echo 'python (pid 4) has 3G of GPU-1, and DRIGS did not start it'
echo '1.0.1 is over, and has left sleep (pid 12), python3 (pid 13)'"""
NOTEBOOK = """
from drigs.hardware.cuda import CUDABackend
from drigs.scheduler.gang import GangScheduler
from drigs.scheduler.memory_aware import MemoryAwareScheduler

print(CUDABackend().cleanup_orphan_processes())
GangScheduler(inner_scheduler=MemoryAwareScheduler())
"""


class Hardware(unittest.TestCase):
    def setUp(self) -> None:
        directory = tempfile.TemporaryDirectory()
        self.addCleanup(directory.cleanup)
        self.directory = directory.name

    def program(self, name: str, text: str) -> str:
        path = Path(self.directory, name)
        path.write_text(f"#!/bin/sh\n{text}\n")
        path.chmod(0o700)
        return str(path)

    def test_gpus_are_those_of_the_driver(self) -> None:
        self.program("nvidia-smi", SMI)
        with mock.patch.dict(os.environ, PATH=f"{self.directory}:{os.environ['PATH']}"):
            first, second = CUDABackend().discover_devices()
            self.assertEqual(CUDABackend().get_device_status("gpu-2"), drigs.DeviceState.UNAVAILABLE)
        self.assertEqual((first.device_id, first.total_memory_bytes, first.power_usage_watts), ("gpu-0", 80 << 30, 61.2))
        self.assertEqual((second.available_memory_bytes, second.utilization_pct), (1 << 30, None))

    def test_sweeping_names_who_was_ended(self) -> None:
        with mock.patch.dict(os.environ, DRIGS_BIN=self.program("drigs", SWEPT)):
            self.assertEqual(CUDABackend().cleanup_orphan_processes(self.directory), [12, 13])

    def test_the_default_directory_is_swept_only_after_a_worker_has_run(self) -> None:
        env = {"PYTHONPATH": str(Path(drigs.__file__).parents[1]), "DRIGS_BIN": self.program("fake", SWEPT)}
        command = [sys.executable, "-c", NOTEBOOK]
        self.assertEqual(subprocess.check_output(command, cwd=self.directory, env=env), b"[]\n")
        Path(self.directory, "drigs-data/worker/attempts").mkdir(parents=True)
        self.assertEqual(subprocess.check_output(command, cwd=self.directory, env=env), b"[12, 13]\n")

    def test_a_failed_sweep_says_why(self) -> None:
        with mock.patch.dict(os.environ, DRIGS_BIN=self.program("drigs", "echo no such worker >&2; exit 1")):
            with self.assertRaisesRegex(drigs.DrigsError, "no such worker"):
                CUDABackend().cleanup_orphan_processes(self.directory)


if __name__ == "__main__":
    unittest.main()

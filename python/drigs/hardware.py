"""This machine's GPUs, without a cluster. With one, `Client.gpus` lists those of all workers."""

from __future__ import annotations

import os
import re
import subprocess
from pathlib import Path

from drigs import program
from drigs.errors import DrigsError
from drigs.gone import __getattr__ as __getattr__  # What 0.1 had here beside.
from drigs.models import ComputeDevice, DeviceState, DeviceType

#: Directories of the workers that this program has started.
own_workers: list[Path] = []


class CUDABackend:
    """What the NVIDIA driver says."""

    FIELDS = "index,name,memory.total,memory.free,utilization.gpu,temperature.gpu,power.draw,compute_cap,uuid"

    def discover_devices(self) -> list[ComputeDevice]:
        """None where there is no driver."""
        command = ["nvidia-smi", f"--query-gpu={self.FIELDS}", "--format=csv,noheader,nounits"]
        try:
            done = subprocess.run(command, capture_output=True, text=True, timeout=30, check=True)
        except (OSError, subprocess.SubprocessError):
            return []
        return [_device(line.split(", ")) for line in done.stdout.splitlines()]

    def get_device_status(self, device_id: str) -> DeviceState:
        known = {device.device_id: device.state for device in self.discover_devices()}
        return known.get(device_id, DeviceState.UNAVAILABLE)

    def cleanup_orphan_processes(self, data_dir: str | Path | None = None) -> list[int]:
        """Ends what jobs that are over have left behind, and returns its pids: `drigs worker sweep`."""
        return sweep(data_dir)


def sweep(data_dir: str | Path | None = None) -> list[int]:
    """Of the worker that keeps its files in `data_dir`, or else of those that this program has started."""
    workers = [Path(data_dir)] if data_dir else own_workers
    flags = [["--data-dir", str(worker)] for worker in workers or _default_workers()]
    ended: list[int] = []
    for flag in flags:
        done = subprocess.run([program.find(), "worker", "sweep", *flag], capture_output=True, text=True)
        if done.returncode != 0:
            raise DrigsError(done.stderr.strip())
        left = [line for line in done.stdout.splitlines() if " has left " in line]
        ended += [int(pid) for line in left for pid in re.findall(r"\(pid (\d+)\)", line)]
    return ended


def _default_workers() -> list[Path]:
    """Returns the default data directory of `drigs worker` or `drigs server`, if a worker has ever run in it."""
    root = Path(os.environ.get("DRIGS_DATA_DIR") or "drigs-data")
    return [path for path in (root, root / "worker") if os.path.isdir(path / "attempts")]


def _device(row: list[str]) -> ComputeDevice:
    index, name, total, free, busy, celsius, watts, capability, uuid = row
    return ComputeDevice(
        device_id=f"gpu-{index}",
        device_type=DeviceType.GPU,
        model_name=name,
        total_memory_bytes=int(_number(total) or 0) << 20,
        available_memory_bytes=int(_number(free) or 0) << 20,
        utilization_pct=_number(busy),
        temperature_celsius=_number(celsius),
        power_usage_watts=_number(watts),
        compute_capability=capability,
        uuid=uuid,
    )


def _number(text: str) -> float | None:
    """The driver says `[N/A]` where a card does not tell."""
    return float(text) if re.fullmatch(r"[\d.]+", text) else None

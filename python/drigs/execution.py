"""How jobs run that do not say it themselves. The workers run them: these only name it."""

from __future__ import annotations

from typing import Any

from drigs.errors import DrigsError
from drigs.gone import __getattr__ as __getattr__  # What 0.1 had here beside.
from drigs.hardware import sweep


class ExecutionBackend:
    defaults: dict[str, Any] = {}

    def laid_under(self, job: dict[str, Any]) -> dict[str, Any]:
        """The job file, with what it leaves open."""
        parts = {name: {**said, **job.get(name, {})} for name, said in self.defaults.items()}
        return {**job, **parts}

    def launch(self, *_: object) -> None:
        raise NotImplementedError("launch() is not supported; use `LocalController(backend=…).submit_job(spec)`")


class NativeProcessBackend(ExecutionBackend):
    """As processes of the worker's machine."""

    def sweep_orphan_processes(self) -> list[int]:
        return sweep()


class DockerBackend(ExecutionBackend):
    """In containers of `image`, unless a job names its own."""

    def __init__(self, image: str | None = None) -> None:
        self.defaults = {"execution": {"backend": "docker"}, "runtime": {"container_image": image} if image else {}}


class DistributedBackend(ExecutionBackend):
    """A process for each GPU, which all know their rank, as from `torchrun`."""

    defaults = {"execution": {"backend": "distributed"}}


ExecutionError = DrigsError

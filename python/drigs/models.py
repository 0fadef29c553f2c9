"""What the cluster speaks of: jobs, what they ask for, workers and their GPUs.

Each is a frozen dataclass. `read` makes one of the server's JSON, `written` turns it back.
"""

from __future__ import annotations

import dataclasses
import functools
import types
import typing
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from datetime import datetime
from enum import Enum
from typing import Any, TypeVar


class Word(str, Enum):
    """An enum whose members are, and print as, their words."""

    def __str__(self) -> str:
        return str(self.value)


class JobStatus(Word):
    PENDING = "PENDING"
    QUEUED = "QUEUED"
    SCHEDULED = "SCHEDULED"
    RUNNING = "RUNNING"
    COMPLETED = "COMPLETED"
    FAILED = "FAILED"
    CANCELLED = "CANCELLED"
    RECOVERING = "RECOVERING"

    @property
    def is_finished(self) -> bool:
        """Whether the job has completed, failed or been cancelled."""
        return self in (JobStatus.COMPLETED, JobStatus.FAILED, JobStatus.CANCELLED)


class DeviceType(Word):
    CPU = "CPU"
    GPU = "GPU"
    ACCELERATOR = "ACCELERATOR"


class DeviceState(Word):
    HEALTHY = "HEALTHY"
    DEGRADED = "DEGRADED"
    QUARANTINED = "QUARANTINED"
    UNAVAILABLE = "UNAVAILABLE"
    OFFLINE = "OFFLINE"


class ResourceState(Word):
    AVAILABLE = "AVAILABLE"
    RESERVED = "RESERVED"
    ALLOCATED = "ALLOCATED"
    DEGRADED = "DEGRADED"
    UNAVAILABLE = "UNAVAILABLE"


class SchedulingPolicy(Word):
    FIFO = "FIFO"
    PRIORITY = "PRIORITY"
    FIRST_FIT = "FIRST_FIT"
    BEST_FIT = "BEST_FIT"
    WORST_FIT = "WORST_FIT"
    BIN_PACK = "BIN_PACK"
    MEMORY_AWARE = "MEMORY_AWARE"
    TOPOLOGY_AWARE = "TOPOLOGY_AWARE"


class ExecutionBackendType(Word):
    NATIVE = "NATIVE"
    DOCKER = "DOCKER"
    PYTORCH = "PYTORCH"
    DISTRIBUTED = "DISTRIBUTED"


@dataclass(frozen=True)
class ResourceRequirements:
    """Sizes are bytes, or texts such as `16GB`."""

    gpus: int = 0
    gpu_memory_bytes: int | str = 0
    cpus: float = 1
    memory_bytes: int | str = 0
    topology_aware: bool = False
    min_compute_capability: str | None = None


@dataclass(frozen=True)
class WorkloadExecutionConfig:
    """An `entrypoint` string with shell syntax (`&&`, `|`, `$NAME`) runs in a shell that stops at the first failure. A list never does."""

    entrypoint: str | Sequence[str]
    backend: ExecutionBackendType | None = None
    args: Sequence[str] = ()
    env: Mapping[str, str] = field(default_factory=dict)
    working_dir: str | None = None


@dataclass(frozen=True)
class WorkloadDistributionConfig:
    mode: str = "single"
    world_size: int = 1
    master_addr: str | None = None
    master_port: int | None = None


@dataclass(frozen=True)
class WorkloadRuntimeConfig:
    container_image: str | None = None
    volumes: Mapping[str, str] = field(default_factory=dict)


@dataclass(frozen=True)
class WorkloadCheckpointConfig:
    enabled: bool = False
    interval_seconds: int = 300
    checkpoint_dir: str | None = None


@dataclass(frozen=True)
class WorkloadSpec:
    """A job to submit. `command` is short for `execution=WorkloadExecutionConfig(entrypoint=…)`.

    `more` holds what else a job file may say: `{"time_limit": "4h", "retry": 3, "resources": {"gpu": "A100:2"}}`.
    """

    name: str = ""
    command: str | Sequence[str] | None = None
    resources: ResourceRequirements = ResourceRequirements()
    execution: WorkloadExecutionConfig | None = None
    distribution: WorkloadDistributionConfig = WorkloadDistributionConfig()
    runtime: WorkloadRuntimeConfig = WorkloadRuntimeConfig()
    checkpoint: WorkloadCheckpointConfig = WorkloadCheckpointConfig()
    more: Mapping[str, Any] = field(default_factory=dict)

    def __post_init__(self) -> None:
        if (self.command is None) == (self.execution is None):
            raise ValueError(f"workload {self.name!r}: set exactly one of `command` and `execution`")

    def job_file(self) -> dict[str, Any]:
        """The same as `drigs submit` reads it from a file."""
        said: dict[str, Any] = written(self)
        command, more = said.pop("command", None), said.pop("more", {})
        if command is not None:
            said["execution"] = {"entrypoint": command}
        for name, value in more.items():
            said[name] = {**said.get(name, {}), **value} if name in PARTS else value
        return said

    @classmethod
    def from_dict(cls, job_file: Mapping[str, Any]) -> WorkloadSpec:
        """Builds a spec from the keys of a job file."""
        for key in ("memory", "gpu_memory"):
            _check_unit(key, (job_file.get("resources") or {}).get(key))
        parts: dict[str, Any] = {"name": job_file.get("name") or ""}
        more = {name: value for name, value in job_file.items() if name not in (*parts, *PARTS)}
        for name, kind in PARTS.items():
            said = {ALIASES.get(key, key): value for key, value in (job_file.get(name) or {}).items() if value is not None}
            known = {it.name for it in dataclasses.fields(kind)}
            if said.keys() & known:
                parts[name] = read(kind, said)
            if said.keys() - known:
                more[name] = {key: value for key, value in said.items() if key not in known}
        return cls(**parts, more=more)


#: A smaller size without a unit is taken for a mistake.
MIN_BARE_BYTES = 1_000_000


def _check_unit(key: str, size: object) -> None:
    """Rejects `memory: 16` as the server does. The server cannot, once the key is renamed to `memory_bytes`."""
    try:
        number = float(str(size))
    except ValueError:
        return
    if 0 < number < MIN_BARE_BYTES:
        unit = "G" if number < 500 else "M"
        raise ValueError(f"{key}: `{size}` has no unit, so it means {size} bytes; did you mean {size}{unit}?")


#: The parts of a job file that have keys of their own.
PARTS: dict[str, type[Any]] = {
    "resources": ResourceRequirements,
    "execution": WorkloadExecutionConfig,
    "distribution": WorkloadDistributionConfig,
    "runtime": WorkloadRuntimeConfig,
    "checkpoint": WorkloadCheckpointConfig,
}
#: What a job file may also call their fields.
ALIASES = {
    "gpu_memory": "gpu_memory_bytes",
    "memory": "memory_bytes",
    "container": "container_image",
    "interval": "interval_seconds",
}


@dataclass(frozen=True)
class ResourceAllocation:
    allocation_id: str
    job_id: str
    worker_id: str
    assigned_device_ids: list[str] = field(default_factory=list)
    assigned_cpu_cores: list[int] = field(default_factory=list)
    memory_bytes: int = 0
    allocated_at: datetime | None = None


@dataclass(frozen=True)
class Ended:
    """How a job's last attempt ended: `OUT_OF_MEMORY_GPU`, exit code 1, and the like."""

    reason: str
    exit_code: int | None = None
    signal: int | None = None
    message: str | None = None


@dataclass(frozen=True)
class Job:
    """A job as it was when the server was asked. It prints as its id."""

    job_id: str
    name: str
    status: JobStatus
    user: str = ""
    queue: str = ""
    reason: str | None = None
    priority: int = 0
    submitted_at: datetime | None = None
    started_at: datetime | None = None
    completed_at: datetime | None = None
    tasks: dict[str, int] = field(default_factory=dict)
    cpus: float = 0
    memory: int = 0
    gpus: int = 0
    gpus_per_node: int = 0
    nodes: int = 1
    is_array: bool = False
    workers: list[str] = field(default_factory=list)
    ended: Ended | None = None
    time_limit: float | None = None
    spec: WorkloadSpec | None = None
    allocation: ResourceAllocation | None = None
    error_message: str | None = None
    warnings: list[str] = field(default_factory=list)
    #: The start of the command, and the name of the directory from which the job was submitted. A private job has neither.
    command: str | None = None
    project: str | None = None
    #: The users whom the owner has granted read access; `*` is everyone.
    readers: list[str] = field(default_factory=list)

    @property
    def id(self) -> str:
        return self.job_id

    def __str__(self) -> str:
        return self.job_id


@dataclass(frozen=True)
class ForeignProgram:
    """A program that uses a GPU outside DRIGS."""

    account: str
    program: str
    since: datetime


@dataclass(frozen=True)
class ComputeDevice:
    device_id: str
    device_type: DeviceType
    model_name: str
    total_memory_bytes: int
    available_memory_bytes: int
    vendor: str = "NVIDIA"
    worker: str | None = None
    uuid: str | None = None
    used_memory_bytes: int | None = None
    foreign_memory_bytes: int | None = None
    utilization_pct: float | None = None
    temperature_celsius: float | None = None
    power_usage_watts: float | None = None
    compute_capability: str | None = None
    state: DeviceState = DeviceState.HEALTHY
    reason: str | None = None
    held_by: list[str] = field(default_factory=list)
    foreign_programs: list[ForeignProgram] = field(default_factory=list)


@dataclass(frozen=True)
class WorkerInfo:
    worker_id: str
    hostname: str
    ip_address: str | None
    name: str = ""
    status: DeviceState = DeviceState.HEALTHY
    condition: str = ""
    reason: str | None = None
    version: str | None = None
    total_cpus: float = 1
    cpus_used: float = 0
    total_memory_bytes: int = 0
    memory_used: int = 0
    gpus: int = 0
    gpus_used: int = 0
    labels: dict[str, str] = field(default_factory=dict)
    ephemeral: bool = False
    registered_at: datetime | None = None
    last_heartbeat: datetime | None = None
    devices: list[ComputeDevice] = field(default_factory=list)
    owner: str | None = None

    @property
    def state(self) -> str:
        """The worker's `condition`, under the name that the command line uses."""
        return self.condition


@dataclass(frozen=True)
class ClusterState:
    workers: dict[str, WorkerInfo] = field(default_factory=dict)
    active_jobs: dict[str, Job] = field(default_factory=dict)


T = TypeVar("T")


def read(kind: type[T], data: Mapping[str, Any]) -> T:
    """Makes a `kind` of what the server said; what a newer server says beyond it is left out."""
    hints = _hints(typing.cast(Any, kind))
    return kind(**{name: _value(hints[name], value) for name, value in data.items() if name in hints})


def written(value: Any) -> Any:
    """As JSON has it, without what is as it would be anyway."""
    if dataclasses.is_dataclass(value):
        said = {it.name: getattr(value, it.name) for it in dataclasses.fields(value) if not _is_default(value, it)}
        return {name: written(it) for name, it in said.items()}
    if isinstance(value, Enum):
        return value.value
    if isinstance(value, Mapping):
        return {name: written(it) for name, it in value.items()}
    if isinstance(value, Sequence) and not isinstance(value, str):
        return [written(it) for it in value]
    return value


def _is_default(owner: Any, it: dataclasses.Field[Any]) -> bool:
    value = getattr(owner, it.name)
    return bool(value == it.default or (it.default_factory is not dataclasses.MISSING and not value))


@functools.cache
def _hints(kind: Any) -> dict[str, Any]:
    return typing.get_type_hints(kind)


def _value(hint: Any, value: Any) -> Any:
    """`value` as `hint` wants it."""
    if value is None or hint is Any:
        return value
    kind, inner = typing.get_origin(hint), typing.get_args(hint)
    if kind is types.UnionType:
        return _value(inner[0], value)
    if kind is list:
        return [_value(inner[0], it) for it in value]
    if kind is dict:
        return {name: _value(inner[1], it) for name, it in value.items()}
    if hint is WorkloadSpec:
        return WorkloadSpec.from_dict(value)
    if dataclasses.is_dataclass(hint):
        return read(typing.cast("type[Any]", hint), value)
    if hint is datetime:
        return _time(value)
    if isinstance(hint, type) and issubclass(hint, Enum):
        # A newer server may have a word more.
        return hint(value) if value in [it.value for it in hint] else value
    return value


def _time(text: str) -> datetime:
    # Python 3.10 knows neither `Z` nor any number of digits but three and six.
    whole, _, rest = text.replace("Z", "+00:00").partition(".")
    digits = rest[: len(rest) - len(rest.lstrip("0123456789"))]
    return datetime.fromisoformat(f"{whole}.{digits[:6]:0<6}{rest[len(digits) :]}" if rest else whole)

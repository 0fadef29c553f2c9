"""DRIGS, a highly available scheduler for GPU work, from Python."""

from drigs import original as _original  # noqa: F401  # Makes the import paths of 0.1.
from drigs.aio import AsyncClient
from drigs.client import Client
from drigs.controller import LocalController
from drigs.download import Artifact
from drigs.errors import ApiError, Conflict, Denied, DrigsError, Invalid, JobFailed, NotFound, Unavailable, Unreachable
from drigs.execution import DistributedBackend, DockerBackend, ExecutionBackend, NativeProcessBackend
from drigs.executor import Executor
from drigs.gone import AdmissionController, HardwareBackend, JobQueue, ResourceManager, WorkerAgent, WorkerRegistryProtocol
from drigs.models import (
    ClusterState,
    ComputeDevice,
    DeviceState,
    DeviceType,
    Job,
    JobStatus,
    ResourceAllocation,
    ResourceRequirements,
    WorkerInfo,
    WorkloadSpec,
)
from drigs.projects import Dataset
from drigs.results import Comparison, Curve, MeanCurve, TaskCurves, TaskResult
from drigs.scheduler import (
    BestFitScheduler,
    BinPackScheduler,
    DRFScheduler,
    FIFOScheduler,
    FirstFitScheduler,
    GangScheduler,
    MemoryAwareScheduler,
    PriorityScheduler,
    Scheduler,
    TopologyAwareScheduler,
)
from drigs.services import Service
from drigs.upload import Files

__version__ = "0.8.0"

__all__ = [
    "AdmissionController",
    "ApiError",
    "Artifact",
    "AsyncClient",
    "BestFitScheduler",
    "BinPackScheduler",
    "Client",
    "ClusterState",
    "Comparison",
    "ComputeDevice",
    "Conflict",
    "Curve",
    "DRFScheduler",
    "Dataset",
    "Denied",
    "DeviceState",
    "DeviceType",
    "DistributedBackend",
    "DockerBackend",
    "DrigsError",
    "ExecutionBackend",
    "Executor",
    "FIFOScheduler",
    "Files",
    "FirstFitScheduler",
    "GangScheduler",
    "HardwareBackend",
    "Invalid",
    "Job",
    "JobFailed",
    "JobQueue",
    "JobStatus",
    "LocalController",
    "MeanCurve",
    "MemoryAwareScheduler",
    "NativeProcessBackend",
    "NotFound",
    "PriorityScheduler",
    "ResourceAllocation",
    "ResourceManager",
    "ResourceRequirements",
    "Scheduler",
    "Service",
    "TaskCurves",
    "TaskResult",
    "TopologyAwareScheduler",
    "Unavailable",
    "Unreachable",
    "WorkerAgent",
    "WorkerInfo",
    "WorkerRegistryProtocol",
    "WorkloadSpec",
    "__version__",
]

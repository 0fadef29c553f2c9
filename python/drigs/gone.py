"""Names of DRIGS 0.1 that stood for its insides. They can still be imported; whoever uses one is told what does its work now."""

from __future__ import annotations

from typing import Any

INSTEAD = {
    "AdmissionController": "the server checks each job: `Client.submit(…, strict=True)`",
    "JobQueue": "the cluster keeps the queue: `Client.jobs()`",
    "ResourceManager": "the controllers track resources: `Client.workers()`, `Client.gpus()`",
    "SQLiteStore": "the controllers store the state: `LocalController(data_dir=…)`",
    "WorkerAgent": "start workers from the command line: `drigs worker --join HOST:7070`",
    "WorkerRegistry": "workers register automatically: `Client.workers()`",
    "WorkerRegistryProtocol": "workers register automatically: `Client.workers()`",
    "RemoteDispatcher": "the cluster sends jobs to its workers: `Client.submit(…)`",
    "RemoteHTTPWorkerRegistryClient": "start workers from the command line: `drigs worker --join HOST:7070`",
    "create_remote_worker_agent": "start workers from the command line: `drigs worker --join HOST:7070`",
    "run_remote_worker_agent": "start workers from the command line: `drigs worker --join HOST:7070`",
    "APIServer": "the controllers serve the API: `drigs server`, or `LocalController()`",
    "APIKeyAuth": "the controllers check tokens: `drigs server --token-file FILE`",
    "create_hmac_token": "pass the token directly: `Client(token=…)`",
    "verify_bearer_token": "the controllers check tokens: `drigs server --token-file FILE`",
    "HardwareBackend": "workers detect their GPUs: `Client.gpus()`",
    "CPUBackend": "workers report their resources: `Client.workers()`",
    "SimulatedBackend": 'use simulated GPUs: `LocalController(gpus="simulated:4xT4")`',
    "TopologyGraph": "workers detect the GPU topology: `LocalController(scheduler=TopologyAwareScheduler())`",
    "TopologyMatrix": "workers detect the GPU topology: `LocalController(scheduler=TopologyAwareScheduler())`",
    "InterconnectLinkType": "workers detect the GPU topology: `drigs inspect WORKER`",
    "ExecutionHandle": "refer to a job by its id: `Client.job(id)`",
    "GPUIsolationManager": "workers give each job its own GPUs: `Client.submit(…, gpus=1)`",
    "build_isolated_environment": "workers give each job its own GPUs: `Client.submit(…, gpus=1)`",
    "format_cuda_visible_devices": "workers give each job its own GPUs: `Client.submit(…, gpus=1)`",
    "clean_gpu_id": "workers give each job its own GPUs: `Client.submit(…, gpus=1)`",
    "find_free_port": "DRIGS chooses the rendezvous port: `LocalController(backend=DistributedBackend())`",
    "CheckpointManager": "set the checkpoint directory in the job: `WorkloadCheckpointConfig(checkpoint_dir=…)`",
    "FailureDetector": "the controllers detect failures: `Client.wait(job)`",
    "Rescheduler": 'the controllers retry failed jobs: `Client.submit(…, extra={"retry": 3})`',
    "MetricsCollector": "the controllers export metrics: `GET /metrics`",
    "MetricValue": "the controllers export metrics: `GET /metrics`",
    "DiagnosticAnalyzer": "the controllers diagnose jobs: `Client.explain(job)`",
    "DiagnosticReport": "the controllers diagnose jobs: `Client.explain(job)`",
    "DiagnosticFinding": "the controllers diagnose jobs: `Client.explain(job)`",
    "DiagnosticSeverity": "the controllers diagnose jobs: `Client.explain(job)`",
}


class Gone:
    def __init__(self, *_: object, **__: object) -> None:
        name = type(self).__name__
        raise NotImplementedError(f"{name} was removed after DRIGS 0.1; {INSTEAD[name]}")


def __getattr__(name: str) -> Any:
    if name not in INSTEAD:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    # Kept, so that it is the same class each time.
    return globals().setdefault(name, type(name, (Gone,), {"__module__": __name__}))

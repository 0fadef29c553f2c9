"""A cluster of one machine, for as long as a program runs."""

from __future__ import annotations

import atexit
import os
import secrets
import socket
import subprocess
import sys
import tempfile
import time
import warnings
from collections.abc import Mapping
from pathlib import Path
from types import TracebackType
from typing import Any

from drigs import hardware, program
from drigs.aio import in_thread
from drigs.client import Client
from drigs.errors import Conflict, DrigsError, NotFound
from drigs.execution import ExecutionBackend
from drigs.models import DeviceState, Job, JobStatus, WorkloadSpec
from drigs.scheduler import Scheduler
from drigs.spec import job_file, parse_workload_spec

#: Ends the server when the program that holds the other end of its input is gone, however it went: with it whatever it runs, and
#: the directory named by $REMOVE.
GUARD = """
exec 3<&0
"$@" </dev/null 3<&- & server=$!
{ read -r _ <&3; kill $server; } & reader=$!
wait $server; code=$?
kill $reader
"$1" worker stop-all --data-dir "$WORKER"
[ -z "$REMOVE" ] || rm -rf "$REMOVE"
exit $code
"""
#: For machines without a GPU, where jobs that ask for one can still be tried.
MADE_UP = "simulated:8xA100-80GB"
#: Seconds until a server must answer.
START = 60.0


class LocalController(Client):
    """Starts `drigs server`, and ends it with the program, after the jobs that are not over yet. All calls of `Client` work on it.

    `data_dir` keeps what it knows for the next time; without it a temporary directory does. `scheduler` says the policy, `backend` how
    jobs run that do not say it themselves, `gpus` what is offered as with `drigs server --gpus`.
    """

    python = sys.executable

    def __init__(
        self,
        scheduler: Scheduler | None = None,
        backend: ExecutionBackend | None = None,
        *,
        execution_backend: ExecutionBackend | None = None,
        data_dir: str | Path | None = None,
        gpus: str | None = None,
    ) -> None:
        self.scheduler = scheduler
        self.backend = backend or execution_backend or ExecutionBackend()
        self.data_dir = Path(data_dir).absolute() if data_dir else None
        has_gpus = gpus is not None or bool(hardware.CUDABackend().discover_devices())
        self._gpus = gpus or ("auto" if has_gpus else MADE_UP)
        self._gpus_are_made_up = not has_gpus
        self._guard: subprocess.Popen[bytes] | None = None
        self.start()

    def start(self) -> None:
        """Only after `stop`: a new controller is running already."""
        if self._guard is not None:
            return
        if sys.platform != "linux":
            raise DrigsError("LocalController needs Linux; use `drigs.Client` with the URL of a cluster")
        drigs = program.find()
        home = self.data_dir or Path(tempfile.mkdtemp(prefix="drigs-"))
        home.mkdir(parents=True, exist_ok=True, mode=0o700)
        grpc, http = _free_addresses()
        token = secrets.token_hex(16)
        #: With these, `drigs jobs` and other programs find it.
        self.environment = {"DRIGS_CONTROLLERS": grpc, "DRIGS_URL": f"http://{http}", "DRIGS_TOKEN": token}
        super().__init__(f"http://{http}", token)
        self._transport.proxy = None
        self._is_laptop = False
        server = [drigs, "server", "--data-dir", str(home), "--listen", grpc, "--http", http, "--gpus", self._gpus]
        self._worker = home / "worker"
        env = {**_surroundings(), "DRIGS_TOKEN": token, "WORKER": str(self._worker), "REMOVE": "" if self.data_dir else str(home)}
        with open(home / "server.log", "a+b") as log:
            self._guard = subprocess.Popen(
                ["sh", "-c", GUARD, "sh", *server, "--run-as", "agent"],
                stdin=subprocess.PIPE,
                stdout=log,
                stderr=log,
                env=env,
                start_new_session=True,
            )
            hardware.own_workers.append(self._worker)
            atexit.register(self._end_with_program)
            if not self._gets_ready():
                self.stop()
                log.seek(0)
                said = log.read().decode(errors="replace").splitlines()[-5:]
                raise DrigsError("`drigs server` failed to start: " + "\n".join(said))
        if self.scheduler is not None:
            self.set_scheduler(self.scheduler)

    def stop(self) -> None:
        """Ends the server and all that it runs, now."""
        if self._guard is None:
            return
        atexit.unregister(self._end_with_program)
        assert self._guard.stdin is not None
        self._guard.stdin.close()
        self._guard.wait()
        self._guard = None
        hardware.own_workers.remove(self._worker)

    def set_scheduler(self, scheduler: Scheduler) -> None:
        """Changes the cluster's policy, also while jobs run."""
        self._command("policy", "set", scheduler.policy)
        self.scheduler = scheduler

    def finish(self) -> list[Job]:
        """Waits for all jobs, and returns those that were not over yet."""
        return [self.wait(job) for job in list(self.jobs(active=True))]

    def submit_job(self, spec_or_content: WorkloadSpec | Mapping[str, Any] | str, priority: int = 0, job_name: str | None = None) -> Job:
        """Takes a spec, or a job file. One that asks for more CPUs or memory than this machine has gets what there is."""
        spec = spec_or_content if isinstance(spec_or_content, WorkloadSpec) else parse_workload_spec(spec_or_content)
        job = self.backend.laid_under(self._fitted(job_file(spec, {})))
        if priority:
            job["priority"] = priority
        return self.job(self.submit(job, name=job_name, strict=True))

    def cancel_job(self, job_id: str | Job) -> bool:
        """False where there is nothing to cancel."""
        try:
            self.cancel(job_id)
        except (NotFound, Conflict):
            return False
        return True

    def get_job(self, job_id: str | Job) -> Job | None:
        try:
            return self.job(job_id)
        except NotFound:
            return None

    def get_job_status(self, job_id: str | Job) -> JobStatus | None:
        job = self.get_job(job_id)
        return job.status if job else None

    def step(self) -> int:
        """Says how many jobs are not over yet. The server goes on by itself."""
        return sum(1 for _ in self.jobs(active=True))

    async def async_step(self) -> int:
        return await in_thread(self.step)

    async def start_async(self) -> None:
        await in_thread(self.start)

    async def stop_async(self) -> None:
        await in_thread(self.stop)

    def __enter__(self) -> LocalController:
        return self

    def __exit__(self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None) -> None:
        if kind is None:
            self.finish()
        self.stop()

    def _gets_ready(self) -> bool:
        """Waits until the machine's own worker is there."""
        deadline = time.monotonic() + START
        while self._guard is not None and self._guard.poll() is None and time.monotonic() < deadline:
            try:
                workers = self._json("GET", "/v1/workers", patience=0)
                if any(worker["status"] == DeviceState.HEALTHY for worker in workers):
                    return True
            except DrigsError:
                pass  # Not yet.
            time.sleep(0.02)
        return False

    def _end_with_program(self) -> None:
        try:
            for job in self.finish():
                print(f"drigs: job {job} ({job.name}) is {job.status}", file=sys.stderr)
                if job.status == JobStatus.FAILED:
                    print(self._failure_output(job), file=sys.stderr)
        except KeyboardInterrupt:
            pass
        finally:
            self.stop()

    def _fitted(self, job: dict[str, Any]) -> dict[str, Any]:
        machine = self.workers()[0]
        asked = dict(job.get("resources") or {})
        for name, most in (("cpus", machine.total_cpus), ("memory_bytes", machine.total_memory_bytes)):
            if isinstance(asked.get(name), (int, float)) and asked[name] > most:
                warnings.warn(f"{job.get('name')} requests {name}={asked[name]}; reduced to this machine's {most}", stacklevel=3)
                asked[name] = most
        if self._gpus_are_made_up and asked.get("gpus"):
            warnings.warn(f"{job.get('name')} runs without a GPU: this machine has none, so its GPUs are simulated", stacklevel=3)
        return {**job, "resources": asked}

    def _command(self, *words: str) -> None:
        done = subprocess.run([program.find(), *words], capture_output=True, text=True, env={**_surroundings(), **self.environment})
        if done.returncode != 0:
            raise DrigsError(done.stderr.strip())


def _surroundings() -> dict[str, str]:
    """Without what is meant for another cluster."""
    return {name: value for name, value in os.environ.items() if not name.startswith("DRIGS_") or name == "DRIGS_LOG"}


def _free_addresses() -> tuple[str, str]:
    """For gRPC and HTTP. Both are held until both are found, so that they differ."""
    with socket.create_server(("127.0.0.1", 0)) as one, socket.create_server(("127.0.0.1", 0)) as other:
        return f"127.0.0.1:{one.getsockname()[1]}", f"127.0.0.1:{other.getsockname()[1]}"

"""Python functions as jobs, behind the interface of `concurrent.futures`."""

from __future__ import annotations

import base64
import concurrent.futures
import inspect
import os
import pickle
import secrets
import sys
import textwrap
import threading
import time
import zlib
from collections.abc import Callable, Iterable, Iterator
from pathlib import Path
from typing import Any, ParamSpec, TypeVar

from drigs import call, laptop
from drigs.client import POLL, Client
from drigs.errors import Conflict, DrigsError, JobFailed, Unavailable, Unreachable
from drigs.models import Job, JobStatus

P = ParamSpec("P")
T = TypeVar("T")

#: Characters in one variable of a job, and in all of them: the kernel's limit, and the cluster's.
LONGEST = 100_000
MOST = 900_000

# What a job returns may be of a class that the submitting script defines; there it is of this module.
sys.modules.setdefault("__mp_main__", sys.modules["__main__"])


class RemoteTraceback(Exception):
    """Where it happened on the worker: the cause of an exception that came from there."""

    def __str__(self) -> str:
        return f"\n{self.args[0]}"


class JobFuture(concurrent.futures.Future[T]):
    """The result of job `job_id`."""

    def __init__(self, client: Client, job_id: str) -> None:
        super().__init__()
        self.job_id = job_id
        self._client = client
        self._moves = threading.Lock()

    def cancel(self) -> bool:
        """Takes the job back, unless it is known to run: `Client.cancel` ends one that does."""
        if not self.running() and not self.done():
            try:
                self._client.cancel(self.job_id)
            except Conflict:
                return False  # It has just ended.
            self.was_cancelled()
        return self.cancelled()

    def was_cancelled(self) -> None:
        with self._moves:
            if self.running():
                self.set_exception(concurrent.futures.CancelledError(f"job {self.job_id} was cancelled"))
            elif not self.done():
                super().cancel()
                self.set_running_or_notify_cancel()

    def runs(self) -> None:
        with self._moves:
            if not self.running() and not self.done():
                self.set_running_or_notify_cancel()

    def ends(self, result: Any = None, error: BaseException | None = None) -> None:
        """Somebody may have cancelled it at the same moment."""
        self.runs()
        with self._moves:
            if self.done():
                return
            if error is None:
                self.set_result(result)
            else:
                self.set_exception(error)


class _Submitted(concurrent.futures.Executor):
    """Gives futures that already exist to the standard library's `map`, which handles their order, timeout and cancellation."""

    def submit(self, fn: Callable[..., T], /, *args: Any, **kwargs: Any) -> concurrent.futures.Future[T]:
        future: concurrent.futures.Future[T] = args[0]
        return future


class Executor(concurrent.futures.Executor):
    """Runs each call as a job of the cluster: `Executor(gpus=1).submit(train, 0.1).result()`.

    Function, arguments and result are pickled. The function must stand at the top of a module that the workers have too, or of the
    script itself, which then travels along and must do its own work under `if __name__ == "__main__"`. Of a notebook only the
    function's own text travels, so it has to import what it uses. A call may have about 650 KiB when packed, its result 2.2 MiB.

    `python` is the interpreter on the workers, `python3` unless said; `settings` are those of `Client.submit`. Results are unpickled
    here: use it only with a cluster that you trust.
    """

    def __init__(self, client: Client | None = None, *, python: str | None = None, **settings: Any) -> None:
        if "DRIGS_LOADS_MAIN" in os.environ:
            raise RuntimeError('this script submits jobs when it is imported; move that code under `if __name__ == "__main__":`')
        self._client = client or Client()
        self._python = python or self._client.python
        self._settings = settings
        self._mark = f"py-{secrets.token_hex(4)}"
        self._lock = threading.Lock()
        self._open: dict[str, JobFuture[Any]] = {}
        self._watcher: threading.Thread | None = None
        self._is_shut = False

    def submit(self, fn: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs) -> JobFuture[T]:
        """Returns once the cluster has the job. What can not be pickled is told at once."""
        settings = self._settings_for(fn)
        env = {**settings.get("env", {}), **_packed(self._mark, fn, args, kwargs, self._client._is_laptop)}
        return self._follow(self._client.submit([self._python, "-c", inspect.getsource(call)], **{**settings, "env": env}))

    def map(self, fn: Callable[..., T], *iterables: Iterable[Any], timeout: float | None = None, **options: Any) -> Iterator[T]:
        """As in the standard library, but submits the calls in few requests."""
        if options.keys() - {"chunksize"} or type(self).submit is not Executor.submit:
            return super().map(fn, *iterables, timeout=timeout, **options)
        began, settings = time.monotonic(), self._settings_for(fn)
        command = [self._python, "-c", inspect.getsource(call)]
        calls = (_packed(self._mark, fn, args, {}, self._client._is_laptop) for args in zip(*iterables, strict=False))
        try:
            jobs = self._client.submit_many([{"execution": {"entrypoint": command, "env": env}} for env in calls], **settings)
        except DrigsError as error:
            for job in filter(None, error.job_ids or ()):
                self._follow(job)
            raise
        left = None if timeout is None else timeout - (time.monotonic() - began)
        return _Submitted().map(fn, [self._follow(job) for job in jobs], timeout=left)

    def _settings_for(self, fn: Callable[..., Any]) -> dict[str, Any]:
        if self._is_shut:
            raise RuntimeError("cannot schedule new futures after shutdown")
        name = self._settings.get("name") or getattr(fn, "__name__", type(fn).__name__)
        return {**self._settings, "name": f"{name}.{self._mark}"}

    def _follow(self, job: str) -> JobFuture[Any]:
        future: JobFuture[Any] = JobFuture(self._client, job)
        with self._lock:
            self._open[job] = future
            if self._watcher is None:
                # No daemon: as with the standard library's executors, the program ends when its calls have.
                self._watcher = threading.Thread(target=self._watch, name="drigs-executor")
                self._watcher.start()
        return future

    def shutdown(self, wait: bool = True, *, cancel_futures: bool = False) -> None:
        self._is_shut = True
        with self._lock:
            watcher, futures = self._watcher, list(self._open.values())
        if cancel_futures:
            for future in futures:
                future.cancel()
        if wait and watcher is not None:
            watcher.join()

    def _watch(self) -> None:
        while True:
            with self._lock:
                self._open = {job: future for job, future in self._open.items() if not future.done()}
                if not self._open:
                    self._watcher = None
                    return
                futures = dict(self._open)
            try:
                self._look(futures)
            except (Unreachable, Unavailable):
                time.sleep(POLL)  # The jobs go on without us.
            except Exception as error:
                for future in futures.values():
                    future.ends(error=error)

    def _look(self, futures: dict[str, JobFuture[Any]]) -> None:
        """Returns after a second, or as soon as the oldest is over."""
        try:
            self._client.wait(next(iter(futures)), timeout=1)
        except TimeoutError:
            pass
        active = {job.job_id: job for job in self._client.jobs(name=self._mark, active=True, page_size=1000)}
        for job_id, future in futures.items():
            # A controller that lags behind may not list a job yet, so only the job's own word counts for its end.
            job = active.get(job_id) or self._client.job(job_id)
            if job.status == JobStatus.CANCELLED:
                future.was_cancelled()
            elif job.status.is_finished:
                self._settle(future, job)
            elif job.status == JobStatus.RUNNING:
                future.runs()

    def _settle(self, future: JobFuture[Any], job: Job) -> None:
        try:
            lines = list(self._client.logs(job, tail=50))
            packed = next((line for line in reversed(lines) if line.startswith(f"{self._mark} ")), None)
            if packed is None:
                raise JobFailed(job, "\n".join(lines[-20:]))
            value, trace = pickle.loads(zlib.decompress(base64.b64decode(packed.split(" ")[1])))
            result = pickle.loads(value)
        except Unreachable:
            raise
        except Exception as error:
            future.ends(error=error)
            return
        if trace:
            result.__cause__ = RemoteTraceback(trace)
            future.ends(error=result)
        else:
            future.ends(result)


def _packed(mark: str, fn: Callable[..., Any], args: Any, kwargs: Any, is_laptop: bool) -> dict[str, str]:
    """The call, as variables of the job: other users of the worker see a program's arguments, but not those."""
    pickled = (laptop.pickled if is_laptop else pickle.dumps)((fn, args, kwargs))
    script = _script(fn) if b"__main__" in pickled or b"__mp_main__" in pickled else None
    installed = (sys.prefix, sys.base_prefix)
    paths = [os.path.abspath(path) for path in sys.path if not path.startswith(installed)]
    if is_laptop:
        paths = [name for name in map(laptop.relative, paths) if name]
        if script and os.path.exists(script[0]):
            script = laptop.relative(script[0]) or os.path.basename(script[0]), script[1]
    packed = base64.b64encode(zlib.compress(pickle.dumps((mark, paths, script, pickled)))).decode()
    if len(packed) > MOST:
        raise ValueError(f"the serialized call is {len(packed) >> 10} KiB and the limit is {MOST >> 10} KiB; pass large data by path")
    return {f"PYTHON_CALL_{at:07}": packed[at : at + LONGEST] for at in range(0, len(packed), LONGEST)}


def _script(fn: Callable[..., Any]) -> tuple[str, str]:
    """The text that defines what `__main__` has."""
    file = getattr(sys.modules["__main__"], "__file__", None)
    if file and os.path.exists(file):
        return file, Path(file).read_text(encoding="utf-8-sig")
    try:
        return "<notebook>", textwrap.dedent(inspect.getsource(fn))
    except (OSError, TypeError):
        raise ValueError(f"cannot send {fn!r} to a worker because it has no source file; define it in a module") from None

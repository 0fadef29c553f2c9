"""The cluster, as a program sees it."""

from __future__ import annotations

import contextlib
import dataclasses
import functools
import os
import shlex
import time
import uuid
import warnings
from collections.abc import Iterable, Iterator, Mapping, Sequence
from datetime import datetime, timedelta
from pathlib import Path, PurePath, PurePosixPath
from typing import Any, cast
from urllib.parse import quote

from drigs import laptop
from drigs.batch import Submission, submit_all
from drigs.context import Origin, with_context
from drigs.download import Artifact, extract, reporting_interruption, unchanged
from drigs.errors import DrigsError, JobFailed, NotFound, Unavailable, Unreachable, warn
from drigs.login import SavedUrls, present_user, saved_login
from drigs.models import ComputeDevice, Ended, Job, JobStatus, WorkerInfo, read
from drigs.names import is_name, job_of, source_with_id, with_ids
from drigs.projects import Dataset, is_project, with_project
from drigs.results import Comparison, MeanCurve, TaskCurves, TaskResult
from drigs.selection import Selection, top_of
from drigs.services import Service
from drigs.spec import Work, command_words, job_file, with_settings, with_time_texts
from drigs.transfers import Transfers
from drigs.transport import EVENTS, QUIET, Query, Transport, event_lines, is_relayed, text_lines
from drigs.upload import Files, Paths, StrPath, Upload, path_list, select

DEFAULT_URL = "http://127.0.0.1:8000"
#: Seconds that one call waits for a job's end. The server allows 60.
LONG_POLL = 30
#: Seconds between looks at what can only be looked at.
POLL = 0.2
TAR = "application/x-tar"


class Client:
    """Talks to a cluster through any of its controllers.

    `url` may name several: a list, or a text with commas. Without it DRIGS_URL says where, without `token` DRIGS_API_KEY or
    DRIGS_TOKEN. `ca` is a file with the authority's certificate by which `https` controllers are known, or DRIGS_TLS_CA. While no
    controller answers, each call retries for `timeout` seconds (default 30).

    Without any URL, the client uses the settings of `drigs login`. DRIGS_PROXY names an HTTP CONNECT proxy.

    Where a method takes a job, a name means your newest job of that name. A method that changes a job raises `Conflict` if the name
    fits several.
    """

    #: With what `Executor` runs functions on the workers.
    python = "python3"

    def __init__(
        self,
        url: str | Iterable[str] | None = None,
        token: str | None = None,
        *,
        ca: str | None = None,
        timeout: float | None = None,
    ) -> None:
        url = url or os.environ.get("DRIGS_URL")
        # The saved token must never go to another cluster's URL.
        login = {} if url else saved_login()
        url = url or login.get("url") or DEFAULT_URL
        token = token or os.environ.get("DRIGS_API_KEY") or os.environ.get("DRIGS_TOKEN") or login.get("token")
        ca = ca or os.environ.get("DRIGS_TLS_CA") or login.get("tls_ca")
        proxy = os.environ.get("DRIGS_PROXY", login.get("proxy"))
        self._access_token = token
        self._is_laptop = laptop.is_laptop()
        urls = url.split(",") if isinstance(url, str) else url
        self._transport = Transport(urls, token, ca, 30.0 if timeout is None else timeout, proxy)
        self._transfers = Transfers(self._transport)
        if token and token == login.get("token"):
            self._transport.saved = SavedUrls(login)

    def submit(
        self,
        work: Work,
        *,
        name: str | None = None,
        gpus: int | None = None,
        gpu_memory: str | int | None = None,
        cpus: float | None = None,
        memory: str | int | None = None,
        time_limit: str | int | timedelta | None = None,
        begin: str | datetime | timedelta | None = None,
        env: Mapping[str, str] | None = None,
        working_dir: str | None = None,
        container: str | None = None,
        priority: int | None = None,
        queue: str | None = None,
        extra: Mapping[str, Any] | None = None,
        strict: bool = False,
        idempotency_key: str | None = None,
        export: str | None = None,
        files: Files | Paths | None = None,
        artifacts: Paths | None = None,
        inputs: str | Job | Iterable[str | Job] | None = None,
        secrets: str | Iterable[str] | None = None,
        service: str | Mapping[str, Any] | None = None,
        port: int | None = None,
        notify: str | Iterable[str] | None = None,
        notify_to: str | Iterable[str] | None = None,
        project: bool = False,
        project_file: StrPath | None = None,
        setup: str | None = None,
        datasets: str | Iterable[str] | None = None,
        min_cuda: str | None = None,
        sweep: Mapping[str, Iterable[object]] | None = None,
        python: str | None = None,
        extras: str | Iterable[str] | None = None,
        with_packages: str | Iterable[str] | None = None,
        launcher: str | None = None,
        build_once: bool = False,
        rebuild: bool = False,
        results: StrPath | None = None,
        results_patterns: str | Iterable[str] | None = None,
    ) -> str:
        """Returns the job's id, once the cluster will not lose it any more.

        `extra` holds other keys of a job file: `{"retry": 3, "depends_on": "afterok:12"}`. With `strict`, what no worker could run
        is refused rather than left waiting. Submissions with the same `idempotency_key` are one job.

        The job gets this process's umask, its venv or conda environment, and its variables, except credentials and settings of this
        machine. `export="NONE"` gives it only the umask, and `export="ALL"` passes all variables. From macOS and Windows, it gets only
        the variables, and not the current directory. `extra={"empty_dir": True}` is `--empty-dir`.

        `files`, `artifacts`, `results`, `inputs`, `secrets`, `service` and `port` work like the flags of `drigs submit`. `files` also takes
        the result of `upload`, and `service` also takes `{"name": "chat", "ready_path": "/health", "shared": True}`.

        `results_patterns` are regular expressions whose named groups are the values that the job prints, or writes to `results`.

        `notify` lists the events to be notified of: "start", "end", "fail", "time-limit" or "all". `notify_to` names destinations
        or mail addresses, and defaults to all destinations that are open to you.

        `project`, `project_file`, `setup`, `datasets` and `min_cuda` also work like the flags, but `[tool.drigs]` does not apply.
        `python`, `extras` and `with_packages` are `--python`, `--extra` and `--with`. `build_once` and `rebuild` are those flags.
        `sweep={"lr": [0.1, 0.01]}` runs one task for each combination of values.

        `launcher="command"` connects the nodes of a command that runs `torchrun` or `accelerate launch`; add `extra={"nodes": 2}`.

        `begin` is the earliest start. A `datetime` without a zone is local time, but a text without one is UTC.
        """
        said = {
            "name": name,
            "gpus": gpus,
            "gpu_memory": gpu_memory,
            "cpus": cpus,
            "memory": memory,
            "time_limit": time_limit,
            "begin": begin,
            "env": env,
            "working_dir": working_dir,
            "container": container,
            "priority": priority,
            "queue": queue,
            "files": files,
            "artifacts": artifacts,
            "results": results,
            "results_patterns": results_patterns,
            "inputs": inputs,
            "secrets": secrets,
            "service": service,
            "port": port,
            "notify": notify,
            "notify_to": notify_to,
            "project": project or None,
            "project_file": project_file,
            "setup": setup,
            "datasets": datasets,
            "min_cuda": min_cuda,
            "sweep": sweep,
            "python": python,
            "extras": extras,
            "with_packages": with_packages,
            "launcher": launcher,
            "build_once": build_once or None,
            "rebuild": rebuild or None,
        }
        said = {**_as_job_keys(said), **(extra or {})}
        job = job_file(work, {name: it for name, it in said.items() if it is not None}, self._is_laptop)
        Origin(export, self._access_token, self._is_laptop).add_to(job)
        return self._send("/v1/jobs", job, self._take_files(job), strict, idempotency_key)

    def rerun(
        self,
        /,
        job: str | Job,
        command: Sequence[str] | str | None = None,
        *,
        extra: Mapping[str, Any] | None = None,
        strict: bool = False,
        idempotency_key: str | None = None,
        resume: bool = False,
        from_snapshot: bool = False,
        attempt: int | None = None,
        prefer_upload: bool = False,
        **changes: Any,
    ) -> str:
        """Submits a job or task again with the same files, versions and settings, and returns the new job's id.

        `changes` and `extra` are the settings of `submit`, except `export`. `project=True` uploads the current directory in place of
        the original files. With `resume`, the new job waits for the original's end, and continues from its files. `from_snapshot` then
        starts it now from the present snapshot, `attempt` chooses among several attempts, and `prefer_upload` takes your version of a
        file that the original has changed too.
        """
        # A retry by name would find the new job.
        path = _path(self._id(job), "rerun")
        said = {name: it for name, it in {**_as_job_keys(changes), **(extra or {})}.items() if it is not None}
        env = said.pop("env", {})
        changed = with_settings({}, said)
        execution = changed["execution"] = dict(changed.get("execution", {}))
        execution["env"] = {**execution.get("env", {}), **env}
        if command is not None:
            execution["entrypoint"] = command if isinstance(command, str) else list(command)
        files = changed.pop("files", None)
        if self._is_laptop:
            laptop.check_settings(changed)
        files = with_project(files, changed) if changed.get("project") else files
        flags = {"resume": resume or None, "from_snapshot": from_snapshot or None, "prefer_upload": prefer_upload or None}
        return self._send(path, changed, files, strict, idempotency_key, attempt=attempt, **flags)

    def submit_many(
        self,
        works: Iterable[Work],
        /,
        *,
        extra: Mapping[str, Any] | None = None,
        strict: bool = False,
        idempotency_key: str | None = None,
        export: str | None = None,
        **settings: Any,
    ) -> list[str]:
        """Submits one job for each of `works`, in order and in few requests, and returns their ids.

        The other arguments are those of `submit`, and apply to all jobs. For jobs with different settings, pass job files as mappings.
        The same `files` are uploaded once.

        Each job is accepted or rejected by itself. The first rejection is raised at the end, and its `job_ids` has the other jobs'
        ids. After any error, a call with the same `idempotency_key` submits only the jobs that are missing.
        """
        if isinstance(works, (str, Mapping)):
            raise TypeError("submit_many takes a list of jobs; use `submit` for one")
        key = idempotency_key or str(uuid.uuid4())
        said = {**_as_job_keys({**settings, "project": settings.get("project") or None}), **(extra or {})}
        said = {name: it for name, it in said.items() if it is not None}
        if said.get("files") and not isinstance(said["files"], Files):
            said["files"] = path_list(said["files"])
        origin = Origin(export, self._access_token, self._is_laptop)
        uploads: dict[str, tuple[Files | None, dict[str, Any]]] = {}
        submissions, resolve = [], functools.cache(self._id)
        for index, work in enumerate(works):
            job = with_ids(job_file(work, said, self._is_laptop), resolve)
            origin.add_to(job)
            files = self._take_files(job)
            files = files if isinstance(files, Files) or not files else path_list(files)
            if repr(files) not in uploads:
                uploads[repr(files)] = self._uploaded(files, job)
            self._place(job, uploads[repr(files)][0], is_rerun=False)
            submissions.append(_submission(job, *uploads[repr(files)], f"{key}/{index}"))
        self._warn_of_earlier_attempts(source for it in submissions for source in _texts(it.job.get("inputs") or ()))
        query, headers = _submit_query(strict), {"Content-Type": "application/json"}
        return submit_all(
            submissions,
            lambda body: self._json("POST", "/v1/batches", content=body, headers=headers, query=query),
            lambda submission: self._post_job("/v1/jobs", submission, strict),
        )

    def _take_files(self, job: dict[str, Any]) -> Files | Paths | None:
        """Removes `files` from a job file, and returns what must be uploaded for it."""
        files: Files | Paths | None = job.pop("files", None)
        if self._is_laptop:
            laptop.check_settings(job)
            for message in laptop.check_files(job, bool(files or is_project(job) or job.get("files_handle"))):
                warn(message)
        return with_project(files, job) if is_project(job) else files

    def _uploaded(self, files: Files | Paths | None, job: Mapping[str, Any]) -> tuple[Files | None, dict[str, Any]]:
        """Uploads `files` unless that is done, and also returns the keys that record their origin."""
        if isinstance(files, Files):
            return files, {}
        return self._upload(path_list(files), job, is_project(job)) if files else (None, {})

    def _place(self, job: dict[str, Any], files: Files | None, is_rerun: bool) -> None:
        """Tells a job where it runs in its upload."""
        if files:
            job["execution"]["env"] = {**files.variables(self._is_laptop, is_rerun), **job["execution"]["env"]}

    def _send(
        self, path: str, job: dict[str, Any], files: Files | Paths | None, strict: bool, key: str | None, **query: int | None
    ) -> str:
        job = with_ids(job, self._id)
        self._warn_of_earlier_attempts(job.get("inputs"))
        uploaded, origin = self._uploaded(files, job)
        self._place(job, uploaded, is_rerun=path.endswith("/rerun"))
        answer = self._post_job(path, _submission(job, uploaded, origin, key or str(uuid.uuid4())), strict, **query)
        for warning in answer.get("warnings", ()):
            warnings.warn(f"job {answer['job_id']}: {warning}", stacklevel=3)
        return str(answer["job_id"])

    def _warn_of_earlier_attempts(self, sources: str | Iterable[str] | None) -> None:
        """Lists the artifacts that each `JOB[:PATH][=DIR]` selects, for the warning in the response."""
        for job in dict.fromkeys(map(job_of, _texts(sources or ()))):
            # The request that uses the source reports what is wrong with it.
            with contextlib.suppress(DrigsError):
                self._json("GET", _path(job, "artifacts"), query={"limit": 1}, patience=0)

    def _post_job(self, path: str, submission: Submission, strict: bool, **query: int | None) -> Any:
        job, origin, key = submission
        headers = {"Idempotency-Key": key}
        return self._json("POST", path, body={**job, **origin}, headers=headers, query={**_submit_query(strict), **query})

    def map(
        self,
        command: Sequence[str] | str,
        values: Iterable[object],
        /,
        *,
        max_running: int | None = None,
        **settings: Any,
    ) -> str:
        """Runs `command` once for each value, as the tasks of one job, and returns its id.

        The value takes the place of each `{}` in the command, or follows it. `settings` are those of `submit`.
        `max_running` limits the number of concurrent tasks.
        """
        words = command_words(command)
        texts = [str(value) for value in values]
        if not texts:
            raise ValueError("`values` is empty; map() needs at least one value")
        if not any("{}" in word for word in words):
            words.append("{}")
        line = " ".join('"$1"'.join(shlex.quote(part) if part else "" for part in word.split("{}")) or "''" for word in words)
        # A task's index says how many of the values come before its own.
        program = f'shift "$DRIGS_TASK_ID"; exec {line}'
        array = f"0-{len(texts) - 1}" + (f"%{max_running}" if max_running else "")
        script_or_program = next((word for word in words if word.endswith((".py", ".sh"))), words[0])
        settings = {"name": os.path.basename(script_or_program), **settings}
        settings["extra"] = {**(settings.get("extra") or {}), "array": array}
        return self.submit(["sh", "-c", program, "map", *texts], **settings)

    def job(self, job: str | Job) -> Job:
        return read(Job, self._json("GET", _path(job), query=_owner_query(job)))

    def jobs(
        self,
        *,
        status: JobStatus | str | None = None,
        user: str | None = None,
        queue: str | None = None,
        name: str | None = None,
        active: bool = False,
        spec: bool = False,
        page_size: int | None = None,
        since: str | None = None,
        search: str | None = None,
    ) -> Iterator[Job]:
        """The newest first, with their specs only if asked for. `active` leaves out those that are over, `name` may be a part of it.

        Fetches `page_size` jobs at a time (default 100), as they are needed.
        `since` (`7d`, a day in UTC, or a time) leaves out the jobs that finished earlier.
        `search` selects the jobs whose name, command, project or sweep has each of its words, in any case.
        """
        query: dict[str, str | int | bool | None] = {
            "status": status and str(status),
            "user": user,
            "queue": queue,
            "name": name,
            "search": search,
            "active": active,
            "since": since,
            "spec": spec,
            "limit": 100 if page_size is None else page_size,
        }
        yield from (read(Job, job) for job in self._pages("/v1/jobs", query))

    def tasks(self, job: str | Job) -> Iterator[dict[str, Any]]:
        """The tasks of an array, or the one of any other job."""
        yield from self._pages(_path(self._id(job), "tasks"), {"limit": 1000})

    def _pages(self, path: str, query: Query, **how: Any) -> Iterator[dict[str, Any]]:
        while True:
            answer = self._transport.read("GET", path, query=query, **how)
            yield from answer.said
            if not answer.next_cursor:
                return
            query = {**query, "cursor": answer.next_cursor}

    def results(self, job: str | Job) -> list[TaskResult]:
        """Returns each task's parameters, and what it last wrote to `$DRIGS_RESULTS_FILE`. Warns if values are missing or private."""
        tasks = [read(TaskResult, task) for task in self.tasks(job)]
        _warn_of_first((it.task_id, it.results_error) for it in tasks)
        return tasks

    def curves(self, job: str | Job, key: str | None = None, *, axis: str | None = None, smooth: float | None = None) -> list[TaskCurves]:
        """Returns each task's curves. With `key`, returns only those with that name or tag.

        `axis` chooses among a curve's `axes`; a curve that lacks it keeps its own. `smooth` adds a moving mean, whose window is that
        share of the curve's points.
        """
        query = {"key": key, "axis": axis, "smooth": smooth}
        tasks = [read(TaskCurves, it) for it in self._pages(_path(self._id(job), "curves"), query, silence=QUIET)]
        _warn_of_first((it.task_id, it.error) for it in tasks)
        # The cluster lists the curves that do not match, without their points.
        return [dataclasses.replace(task, curves=[it for it in task.curves if key is None or it.steps or it.abandoned]) for task in tasks]

    def compare(
        self,
        *jobs: str | Job,
        min: str | None = None,
        max: str | None = None,
        group_by: str | Iterable[str] = (),
        column: str | None = None,
    ) -> Comparison:
        """Returns the last values of jobs or tasks. With `min` or `max`, the best value of that curve comes first.

        `group_by` names sweep parameters, results or `job`, and adds the mean and the spread of each group. `column` is a name that is
        looked up in the curves if the last values lack it.
        """
        return read(Comparison, self._compared("/v1/results", jobs, group_by, {"min": min, "max": max, "column": column}))

    def mean_curves(
        self, *jobs: str | Job, key: str, group_by: str | Iterable[str] = (), axis: str | None = None, smooth: float | None = None
    ) -> list[MeanCurve]:
        """Returns the mean and the spread of the curve `key`, for each group and axis. See `compare` and `curves` for the arguments."""
        answer = self._compared("/v1/curves", jobs, group_by, {"key": key, "axis": axis, "smooth": smooth})
        return [read(MeanCurve, it) for it in answer["groups"]]

    def _compared(self, path: str, jobs: Iterable[str | Job], group_by: str | Iterable[str], query: Query) -> Any:
        query = {"jobs": ",".join(map(self._id, jobs)), "group_by": ",".join(_texts(group_by)) or None, **query}
        answer = self._json("GET", path, query=query, silence=QUIET)
        for warning in answer["warnings"]:
            warnings.warn(warning, stacklevel=3)
        return answer

    def wait(self, job: str | Job, timeout: float | None = None, *, check: bool = False) -> Job:
        """The job once it is over. With `check`, one that did not complete raises `JobFailed`.

        Raises `TimeoutError` where it is not over after `timeout` seconds.
        """
        deadline = None if timeout is None else time.monotonic() + timeout
        job = self._id(job)
        while True:
            left = LONG_POLL if deadline is None else max(deadline - time.monotonic(), 0)
            seconds = max(1, min(LONG_POLL, round(left)))
            answer = self._json("GET", _path(job, "wait"), query={"timeout": seconds}, silence=seconds + 10.0)
            seen = read(Job, answer)
            if seen.status.is_finished:
                break
            if deadline is not None and time.monotonic() >= deadline:
                raise TimeoutError(f"job {job} is still {seen.status} after {timeout:g} s")
        for warning in seen.warnings:
            warnings.warn(warning, stacklevel=2)
        if check and seen.status != JobStatus.COMPLETED:
            raise JobFailed(seen, self._failure_output(seen))
        return seen

    def _failure_output(self, job: Job) -> str:
        """Returns the last output of the task that `job.ended` describes, or the reason why there is none."""
        try:
            tasks = self._json("GET", _path(job, "tasks"), query={"status": str(job.status), "limit": 1000})
            alike = [it for it in tasks if it["ended"] and read(Ended, it["ended"]) == job.ended]
            task = min(alike or tasks, key=lambda it: it["ended_at"] or "Z")["task_id"] if tasks else job
            lines = list(self.logs(task, tail=20, all_ranks=True))
        except DrigsError as error:
            return f"({error})"
        return "\n".join([f"last output of task {task}:", *lines] if job.is_array and lines else lines)

    def logs(
        self,
        job: str | Job,
        *,
        follow: bool = False,
        tail: int | None = None,
        attempt: int | None = None,
        rank: int | None = None,
        node: int | None = None,
        all_ranks: bool = False,
        timestamps: bool = False,
    ) -> Iterator[str]:
        """The lines of its output, of both streams. `job` may name a task: `12.3`.

        With `follow` they go on until the job ends, also when the controller that sent them does not. A job that is tried again
        goes on with its next attempt, unless `attempt` names one.

        Of several ranks or nodes, the default is the first. `all_ranks` merges them, with `[N] ` before each line. `timestamps` are UTC.
        """
        view = {"rank": rank, "node": node, "all_ranks": all_ranks or None, "timestamps": timestamps or None}
        for lines in self._outputs(self._id(job), follow, tail, attempt, view):
            yield from lines

    def _outputs(self, job: str, follow: bool, tail: int | None, attempt: int | None, view: Query) -> Iterator[list[str]]:
        """Yields lists of lines, because each generator that a single line passes costs as much as reading it."""
        if not follow or attempt is not None:
            yield from self._output(job, follow, tail, attempt, view)
            return
        shown = 0
        while (found := self._next_attempt(job, shown)) is not None:
            number, is_finished = found
            yield from self._output(job, not is_finished, None if shown else tail, None if is_finished and not shown else number, view)
            shown = max(number, 1)

    def _output(self, job: str | Job, follow: bool, tail: int | None, attempt: int | None, view: Query) -> Iterator[list[str]]:
        """That of one attempt: the latest, unless `attempt` names one."""
        query = {"tail": tail, "attempt": attempt, **view, "follow": follow or None}
        # Plain text is much faster than events, but has no signs of life, and merges ranks differently.
        seen, is_text = 0, not follow and not view["all_ranks"]
        while True:
            try:
                answer = self._transport.open("GET", _path(job, "logs"), query=query, headers={} if is_text else EVENTS, silence=QUIET)
            except Unavailable:
                # Also said of a job that runs, but has not printed anything yet.
                if not follow or self._task(job)["status"] != JobStatus.RUNNING:
                    raise
                continue
            with answer, contextlib.suppress(EOFError):
                # Behind a proxy that uses HTTP/1.0, only the last event shows that the output is complete.
                if is_text and is_relayed(answer):
                    is_text = False
                    continue
                received = 0
                for lines in text_lines(answer) if is_text else event_lines(answer):
                    yield lines[seen - received :]
                    received += len(lines)
                    seen = max(seen, received)
                return
            if tail is not None:
                # Nobody could say where the last lines began.
                raise Unreachable(f"the log stream of job {job} was interrupted and cannot resume with `tail`; call logs() again")
            if view["all_ranks"] and seen:
                # The lines of the ranks would arrive in another order.
                raise Unreachable(f"the log stream of job {job} was interrupted and cannot resume with `all_ranks`; call logs() again")

    def explain(self, job: str | Job) -> dict[str, Any]:
        """Why it waits, and what would end the wait."""
        return cast("dict[str, Any]", self._json("GET", _path(job, "explain"), query=_owner_query(job)))

    def cancel(self, job: str | Job) -> None:
        self._act(job, "cancel")

    def hold(self, job: str | Job) -> None:
        self._act(job, "hold")

    def release(self, job: str | Job) -> None:
        self._act(job, "release")

    def requeue(self, job: str | Job, *, status: JobStatus | str | None = None) -> None:
        """Stops what runs of it, and runs it again. With `status`, such as `"failed"`, requeues only the tasks in that state."""
        self._json("POST", _path(job, "requeue"), query={"status": status and str(status), **_owner_query(job)}, twice=False)

    def update(self, /, job: str | Job, **settings: StrPath | float | datetime | timedelta | Sequence[str]) -> None:
        """Changes the settings of a job, like `drigs update`: `update(job, time_limit="8h")`.

        `time_limit`, `priority`, `max_running`, `exclude` and `resumable=True` also apply to a running job. `queue`, `depends_on`,
        `begin`, `cpus`, `memory`, `gpus`, `gpus_per_node`, `gpu_memory`, `gpu_sharing`, `min_compute_capability` and `nodes` can change
        while it waits. `results` and `results_patterns` also apply to a finished job.
        """
        results = {name: settings[name] for name in settings.keys() & {"results", "results_patterns"}}
        body = with_ids(with_time_texts({**settings, **_as_job_keys(results)}), self._id)
        for warning in self._json("PATCH", _path(job), body=body, query=_owner_query(job)).get("warnings", ()):
            warnings.warn(f"job {job}: {warning}", stacklevel=2)

    def grant(self, job: str | Job, user: str) -> None:
        """Lets `user`, or with `*` everyone, read a job and use it as an input. Its variables, secrets and files stay private."""
        self._json("PUT", _path(job, "readers", quote(user, safe="")), query=_owner_query(job))

    def revoke(self, job: str | Job, user: str) -> None:
        """Takes back the `grant` with the same `user`. `Job.readers` lists the grants."""
        self._json("DELETE", _path(job, "readers", quote(user, safe="")), query=_owner_query(job))

    def workers(self) -> list[WorkerInfo]:
        return [read(WorkerInfo, it) for it in self._json("GET", "/v1/workers")]

    def gpus(self) -> list[ComputeDevice]:
        return [read(ComputeDevice, it) for it in self._json("GET", "/v1/gpus")]

    def queues(self) -> list[dict[str, Any]]:
        return cast("list[dict[str, Any]]", self._json("GET", "/v1/queues"))

    def status(self) -> dict[str, Any]:
        """The cluster at a glance."""
        return cast("dict[str, Any]", self._json("GET", "/v1/status"))

    def metrics(self, job: str | Job, *, attempt: int | None = None, series: bool = False, limit: int = 100) -> dict[str, Any]:
        """Returns the peak memory, CPU time, peak VRAM and GPU utilization of each attempt of a job or task, and their total.

        With `series`, each attempt also has its measurements over time.
        """
        query = {"attempt": attempt, "series": series, "limit": limit, **_owner_query(job)}
        return cast("dict[str, Any]", self._json("GET", _path(job, "metrics"), query=query))

    def share(self) -> dict[str, Any]:
        """Returns the fair-share standings: the rank, weight and recent usage of each queue, and of each user in it."""
        return cast("dict[str, Any]", self._json("GET", "/v1/share"))

    def usage(
        self, *, by: str = "user", since: str = "30d", until: str | None = None, user: str | None = None, limit: int = 100
    ) -> dict[str, Any]:
        """Who held how many GPU hours, what was used of them, what was in vain, and how long they were waited for.

        `by` is `user`, `queue`, `name` or `job`; `since` and `until` are so long ago (`7d`), a day in UTC, or a time.
        """
        query = {"by": by, "since": since, "until": until, "user": user, "limit": limit}
        return cast("dict[str, Any]", self._json("GET", "/v1/usage", query=query))

    def events(
        self,
        *,
        job: str | Job | None = None,
        worker: str | None = None,
        user: str | None = None,
        since: str | None = None,
        limit: int = 100,
    ) -> list[dict[str, Any]]:
        """What happened, the latest last."""
        query = {"job": job and self._id(job), "worker": worker, "user": user, "since": since, "limit": limit}
        return cast("list[dict[str, Any]]", self._json("GET", "/v1/events", query=query))

    def utilization(self, *, since: str = "24h", until: str | None = None, step: str | None = None) -> dict[str, Any]:
        """Returns allocated GPUs, GPU utilization and waiting tasks over time, for up to 30 days.

        Each of the `points` averages one `step`, such as `15m`. By default, the period has at most 720 steps.
        """
        query = {"since": since, "until": until, "step": step}
        return cast("dict[str, Any]", self._json("GET", "/v1/utilization", query=query))

    def upload(self, paths: Paths) -> Files:
        """Uploads files and directories for `submit(files=…)`, except those that Git ignores."""
        return self._upload(path_list(paths), {"execution": {"env": with_context({}, None, None)}}, None)[0]

    def _upload(self, paths: list[str], job: Mapping[str, Any], is_project: bool | None) -> tuple[Files, dict[str, Any]]:
        top = top_of(Path(os.path.abspath(it)) for it in paths)
        place = {"top": str(top), "subdirectory": Path.cwd().relative_to(top).as_posix()}
        upload = select(paths, job, is_project, self._is_laptop, self._transfers)
        return read(Files, {**(upload.stored or self._post_files(upload)), **place}), upload.origin

    def _post_files(self, upload: Upload) -> Any:
        query, headers = {"user": present_user()}, {"Content-Type": TAR}
        return self._json("POST", "/v1/files", content=upload, query=query, headers=headers, silence=QUIET)

    def artifacts(
        self, job: str | Job, path: StrPath = "", *, checkpoint: bool = False, attempt: int | None = None, node: int | None = None
    ) -> Iterator[Artifact]:
        """Lists the artifacts of a job or task at and below `path`, or with `checkpoint` the files of its synced checkpoint."""
        job = self._id(job)
        query = {**_stored(path, checkpoint, attempt, node), "limit": 10_000, "offset": 0}
        while query["offset"] is not None:
            page = self._json("GET", _path(job, "artifacts"), query=query, silence=QUIET)
            yield from (read(Artifact, it) for it in page["artifacts"])
            query["offset"] = page["next_offset"]

    def read_artifact(
        self, job: str | Job, path: StrPath, *, checkpoint: bool = False, attempt: int | None = None, node: int | None = None
    ) -> bytes:
        """Returns the contents of one stored file. For an array, `job` must name a task."""
        query = {**_stored(path, checkpoint, attempt, node), **_owner_query(job)}
        with self._transport.open("GET", _path(job, "artifacts", "download"), query=query, silence=QUIET) as response:
            if response.headers.get_content_type() == TAR:
                raise IsADirectoryError(f"{job}:{path} is a directory, or is in several tasks; use download(), or name a task")
            with reporting_interruption():
                return response.read()

    def download(
        self,
        job: str | Job,
        path: StrPath = "",
        directory: StrPath = ".",
        *,
        checkpoint: bool = False,
        attempt: int | None = None,
        node: int | None = None,
        overwrite: bool = False,
    ) -> None:
        """Copies a stored file or directory, by default all artifacts, into `directory`. Each task of an array gets a subdirectory.

        Without `overwrite`, the job's unchanged upload replaces no different file. The rest is copied, and `FileExistsError` names those.
        """
        # A snapshot leaves out the uploaded files that the job has not touched.
        self._extract(job, _stored(path, checkpoint, attempt, node), directory, overwrite or checkpoint)

    def download_code(self, job: str | Job, directory: StrPath, *, overwrite: bool = False) -> None:
        """Copies the files that were uploaded with a job into `directory`. `overwrite` is as in `download`."""
        self._extract(job, {"kind": "code"}, directory, overwrite)

    def _extract(self, job: str | Job, selection: Query, directory: StrPath, overwrite: bool) -> None:
        route, query = _path(job, "artifacts", "download"), {**selection, **_owner_query(job), "format": "tar"}
        name = f"warnings-{uuid.uuid4()}"
        is_direct = self._transfers.is_direct()
        with self._transport.open("GET", route, query=query, headers={"Drigs-Warnings-File": name}, silence=QUIET) as response:
            if is_direct:
                # The response has shown that the files exist, and has brought the cluster's warnings.
                response.close()
                return self._copy(job, selection, directory, overwrite, response.headers.get_all("Drigs-Warning", []))
            upload, has_tasks = response.headers["Drigs-Upload"], response.headers["Drigs-Array"] == "true"

            def edits(extracted: Path, different: list[Path]) -> list[Path]:
                if upload != "stored":
                    return different
                try:
                    with self._transport.open("GET", route, query={**query, "kind": "code"}, silence=QUIET) as code:
                        return unchanged(code, extracted, different, has_tasks)
                except NotFound:
                    return []

            keep = None if overwrite or upload == "none" else edits
            # An upload records only which files are executable.
            kept = extract(response, Path(directory), name, keep, has_modes=selection.get("kind") != "code")
        if kept:
            cause = "is just its unchanged upload" if upload == "stored" else "may be just its upload, which cannot be read"
            names = ", ".join(repr(it.as_posix()) for it in kept)
            raise FileExistsError(f"kept your different {names}, because the job's version {cause}; to replace them, pass overwrite=True")

    def _copy(self, job: str | Job, selection: Query, directory: StrPath, overwrite: bool, reported: list[str]) -> None:
        flags = [f"--{it}={selection[it]}" for it in ("attempt", "node") if selection.get(it) is not None] + ["--overwrite"] * overwrite
        place = {"checkpoint": "--checkpoint", "code": "--from=code"}.get(str(selection["kind"]), "--from=store")
        # Without a final `/.`, a directory keeps its name.
        source = f"{self._id(job)}:{PurePosixPath(str(selection.get('path', '')))}"
        Path(directory).mkdir(parents=True, exist_ok=True)
        self._transfers.download("cp", place, *flags, "--", source, str(Path(directory).absolute()), reported=reported)

    def create_dataset(
        self,
        name: str,
        path: StrPath | None = None,
        *,
        from_job: str | Job | None = None,
        command: str | None = None,
        worker_path: str | None = None,
        shared: bool = False,
    ) -> Dataset:
        """Creates a dataset, or its next version, from exactly one source, like `drigs dataset create`."""
        if [path, from_job, command, worker_path].count(None) != 3:
            raise ValueError("give exactly one of `path`, `from_job`, `command` and `worker_path`")
        if path is not None and self._transfers.is_direct():
            os.stat(path)
            created = self._transfers.run("dataset", "create", *["--shared"] * shared, "--", name, os.fspath(path))["id"]
            return next(it for it in self.datasets() if created.items() <= vars(it).items())
        handle = None if path is None else self._post_files(Upload.of(Selection.whole(Path(path))))["handle"]
        from_job = None if from_job is None else source_with_id(str(from_job), self._id)
        self._warn_of_earlier_attempts(from_job)
        source = {"files_handle": handle, "from_job": from_job, "command": command, "worker_path": worker_path}
        body, headers = {"name": name, "shared": shared, **source}, {"Idempotency-Key": str(uuid.uuid4())}
        answer = self._json("POST", "/v1/datasets", body=body, headers=headers, query={"default_user": present_user()}, silence=QUIET)
        return read(Dataset, answer)

    def datasets(self) -> list[Dataset]:
        """Returns the versions of your datasets, and of those that others have shared."""
        return [read(Dataset, it) for it in self._json("GET", "/v1/datasets", query={"default_user": present_user()})]

    def download_dataset(self, name: str, directory: StrPath) -> None:
        """Copies the files of `[USER/]NAME[@VERSION]` into `directory`, like `drigs dataset download`."""
        if self._transfers.is_direct():
            return self._transfers.download("dataset", "download", "--", name, str(Path(directory).absolute()))
        path = f"/v1/datasets/{quote(name, safe='')}/download"
        with self._transport.open("GET", path, query={"default_user": present_user()}, silence=QUIET) as response:
            extract(response, Path(directory))

    def delete_dataset(self, name: str) -> None:
        """Deletes `NAME@VERSION`, or all versions of `NAME`, if they exist."""
        self._json("DELETE", f"/v1/datasets/{quote(name, safe='')}", query={"default_user": present_user()})

    def set_secret(self, name: str, value: str) -> None:
        """Stores a secret. A job that lists it in `secrets` gets it as an environment variable."""
        self._json("PUT", f"/v1/secrets/{quote(name, safe='')}", body={"value": value}, query={"default_user": present_user()})

    def secrets(self) -> list[str]:
        """Returns the names of your secrets. Their values cannot be read back."""
        return [it["name"] for it in self._json("GET", "/v1/secrets", query={"default_user": present_user()})["secrets"]]

    def delete_secret(self, name: str) -> None:
        """Deletes a secret if it exists."""
        self._json("DELETE", f"/v1/secrets/{quote(name, safe='')}", query={"default_user": present_user()})

    def services(self) -> list[Service]:
        return [read(Service, it) for it in self._json("GET", "/v1/services")]

    def wait_for_service(self, name: str, timeout: float = 600) -> Service:
        """Returns a service once it is ready or asleep. Raises `NotFound` if all of its jobs have ended, or `TimeoutError`."""
        deadline = time.monotonic() + timeout
        while service := next((it for it in self.services() if it.name == name), None):
            if service.ready or service.asleep:
                return service
            if time.monotonic() >= deadline:
                raise TimeoutError(f"service {name} is not ready after {timeout:g} s: {service.problem or 'no task is running'}")
            time.sleep(POLL)
        raise NotFound(404, f"no unfinished job provides the service {name}; check the name, and the job's logs")

    def _next_attempt(self, job: str | Job, shown: int) -> tuple[int, bool] | None:
        """The one after `shown`, once it has begun, and whether the task is over; `None` where the task is over without another."""
        began = time.monotonic()
        while True:
            task = self._task(job)
            number, is_finished = task["attempt"], JobStatus(task["status"]).is_finished
            reason = (task["ended"] or {}).get("reason")
            # One that another will follow has printed what it had to, and one that could not start says why.
            has_output = task["started_at"] or reason == "START_FAILED" or (reason and not is_finished)
            if (number > shown and has_output) or (is_finished and not shown):
                return int(number), is_finished
            if is_finished:
                return None
            # On a free worker, a task starts within milliseconds.
            time.sleep(min(POLL, (time.monotonic() - began) / 2))

    def _task(self, task: str | Job) -> dict[str, Any]:
        """That, or the first one of a job."""
        return cast("dict[str, Any]", self._json("GET", _path(task, "tasks"), query={"limit": 1})[0])

    def _act(self, job: str | Job, action: str) -> None:
        self._json("POST", _path(job, action), query=_owner_query(job))

    def _id(self, job: str | Job) -> str:
        """Resolves a name, so that several requests mean the same job."""
        if not is_name(text := str(job)):
            return text
        found = self.job(text)
        return found.job_id + text.removeprefix(found.name)

    def _json(self, method: str, path: str, **how: Any) -> Any:
        return self._transport.read(method, path, **how).said


def _path(job: str | Job, *more: str) -> str:
    """Of a job or a task. Whatever the caller takes for an id stays one."""
    return "/".join(("/v1/jobs", quote(str(job), safe=""), *more))


def _warn_of_first(errors: Iterable[tuple[str, str | None]]) -> None:
    """Gives one warning for the errors of several tasks, each with its task's ID."""
    if found := [f"task {task}: {error}" for task, error in errors if error]:
        warnings.warn(found[0] + (f" ({len(found)} tasks have errors)" if len(found) > 1 else ""), stacklevel=3)


def _owner_query(job: str | Job) -> dict[str, str | None]:
    """Says whose job a name means if the token does not, as for a submission."""
    return {"default_user": present_user()} if is_name(job) else {}


def _submission(job: dict[str, Any], files: Files | None, origin: dict[str, Any], key: str) -> Submission:
    origin = {} if "git_commit" in job else origin
    if files and files.times:
        origin = {**origin, "files_times": files.times}
    return Submission({**job, "files_handle": files.handle} if files else job, origin, key)


def _submit_query(strict: bool) -> dict[str, str | bool | None]:
    return {"strict": strict or None, "default_user": present_user()}


def _as_job_keys(settings: Mapping[str, Any]) -> dict[str, Any]:
    """Converts the arguments of `submit` to the names and types that a job file has. Leaves out those that are None."""
    converted = {name: it for name, it in settings.items() if it is not None}
    if isinstance(converted.get("python"), float):
        raise TypeError('`python` must be a string such as "3.10", because the number 3.10 is 3.1')
    if "with_packages" in converted:
        converted["with"] = converted.pop("with_packages")
    for name in converted.keys() & {"inputs", "secrets", "notify", "notify_to", "datasets", "extras", "with", "results_patterns"}:
        converted[name] = _texts(converted[name])
    if "artifacts" in converted:
        paths = converted["artifacts"]
        converted["artifacts"] = [_posix(it) for it in ([paths] if isinstance(paths, (str, os.PathLike)) else paths)]
    if "results" in converted:
        converted["results"] = _posix(converted["results"])
    if "project_file" in converted:
        converted["project_file"] = os.fspath(converted["project_file"]).replace(os.sep, "/")
    if "port" in converted:
        converted["ports"] = [converted.pop("port")]
    return converted


def _posix(path: StrPath) -> str:
    """Returns a path on a worker. A string stays as it is, because a backslash in it escapes a wildcard."""
    return path.as_posix() if isinstance(path, PurePath) else os.fspath(path)


def _texts(values: str | Job | Iterable[str | Job]) -> list[str]:
    return [str(values)] if isinstance(values, (str, int, Job)) else [str(it) for it in values]


def _stored(path: StrPath, checkpoint: bool, attempt: int | None, node: int | None) -> dict[str, str | int | None]:
    """Returns the query parameters that select stored files."""
    return {"path": _posix(path), "kind": "checkpoint" if checkpoint else None, "attempt": attempt, "node": node}

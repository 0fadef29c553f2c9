"""Projects, datasets and results."""

from __future__ import annotations

import glob
import os
from collections.abc import Mapping
from dataclasses import dataclass
from datetime import datetime
from typing import Any

from drigs.models import JobStatus
from drigs.upload import Files, Paths, path_list

#: Files that an environment needs, and that Git often ignores.
PINS = ("uv.lock", "pixi.lock", "*.py.lock", ".python-version")


@dataclass(frozen=True)
class Dataset:
    """One version of a dataset."""

    owner: str
    name: str
    version: int
    #: A description of where workers get the contents.
    source: str
    shared: bool
    created_at: datetime


@dataclass(frozen=True)
class TaskResult:
    """A task's parameters and results. Values are text, exactly as they were written: use `float(task.results["loss"])`."""

    task_id: str
    status: JobStatus
    parameters: dict[str, str]
    results: dict[str, str]
    #: Why the task's results file was rejected.
    results_error: str | None = None


def is_project(job: Mapping[str, Any]) -> bool:
    return bool(job.get("project", job.get("project_file")))


def with_project(files: Files | Paths | None, job: Mapping[str, Any]) -> Files | Paths | None:
    """Returns what to upload for the job file `job`: `files`, and for a project also the current directory."""
    if isinstance(files, Files) or not is_project(job) or "files_handle" in job:
        return files
    named = str(job.get("project_file") or "")
    directories = {"", glob.escape(os.path.dirname(named))}
    pins = [it for directory in directories for pattern in PINS for it in glob.glob(os.path.join(directory, pattern))]
    return [*path_list(files or ()), ".", *sorted(pins), *filter(os.path.isfile, [named])]

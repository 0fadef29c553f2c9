"""Job names, which stand for IDs as they do on the command line."""

from __future__ import annotations

import re
from collections.abc import Callable
from typing import Any

#: Returns the ID for a job's or task's ID or name.
Resolve = Callable[[str], str]
DEPENDENCY_KINDS = ("afterok", "afterany", "afternotok", "after", "aftercorr")


def is_name(job: object) -> bool:
    return any(map(str.isalpha, str(job)))


def job_of(source: str) -> str:
    """Returns the job in `JOB[:PATH][=DIR]`."""
    return re.split("[:=]", source)[0]


def source_with_id(source: str, resolve: Resolve) -> str:
    return resolve(job_of(source)) + source.removeprefix(job_of(source))


def with_ids(job: dict[str, Any], resolve: Resolve) -> dict[str, Any]:
    """Replaces the names in a job file's inputs and dependencies. The cluster rejects values of other types."""
    replaced = dict(job)
    for key, replace in ("inputs", _input_with_id), ("depends_on", _dependencies_with_ids):
        if isinstance(value := job.get(key), str):
            replaced[key] = replace(value, resolve)
        elif isinstance(value, (list, tuple)):
            replaced[key] = [replace(it, resolve) if isinstance(it, str) else it for it in value]
    return replaced


def _input_with_id(text: str, resolve: Resolve) -> str:
    # The job's command cannot know the ID, which names the default directory.
    needs_directory = is_name(job_of(text)) and "=" not in text
    return source_with_id(f"{text}=inputs/{job_of(text)}" if needs_directory else text, resolve)


def _dependencies_with_ids(text: str, resolve: Resolve) -> str:
    parts = []
    for part in map(str.strip, text.split(",")):
        first, *jobs = part.split(":")
        if first in DEPENDENCY_KINDS:
            parts.append(":".join([first, *map(resolve, jobs)]))
        else:
            parts.append(part if jobs or first in ("singleton", "none") else resolve(first))
    return ",".join(parts)

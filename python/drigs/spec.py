"""Job files: what `drigs submit` reads, and the cluster takes."""

from __future__ import annotations

import codecs
import importlib
import json
import math
import os
import re
import shlex
import warnings
from collections.abc import Iterable, Mapping, Sequence
from datetime import datetime, timedelta, timezone
from pathlib import Path
from typing import Any

from drigs.models import ALIASES, WorkloadSpec

#: A command as words, a command as one text, a spec, or what a job file says.
Work = Sequence[str] | str | WorkloadSpec | Mapping[str, Any]

#: Under which part of a job file these stand.
PART_OF = {
    "gpus": "resources",
    "gpu_memory": "resources",
    "cpus": "resources",
    "memory": "resources",
    "min_cuda": "resources",
    "env": "execution",
    "working_dir": "execution",
    "container": "runtime",
    "launcher": "distribution",
}
TIME_KEYS = ("begin", "time_limit", "grace", "lost_after", "stall_after")
#: A date, a time of day or both, without a time zone.
ZONELESS = r"\d{4}-\d\d-\d\d([Tt ][\d:.]+)?|\d+:[\d:.]+"
PROJECT_KEYS = ("min_cuda", "resolve_at", "setup", "datasets", "git_commit", "python", "extras", "with")
#: Keys whose values are text, even where they look like numbers, booleans or dates.
TEXT_KEYS = (
    *("name", "queue", "entrypoint", "args", "env", "labels", "gpu", "depends_on", "exclude", "sweep", "results", "results_patterns"),
    *TIME_KEYS,
    *PROJECT_KEYS,
)


class SpecParseError(ValueError):
    """A text is no job file, or no size."""


def job_file(work: Work, settings: Mapping[str, Any], is_laptop: bool = False) -> dict[str, Any]:
    """What is submitted for `work`, with the `settings` laid over it."""
    if isinstance(work, WorkloadSpec):
        job = work.job_file()
    elif isinstance(work, Mapping):
        job = dict(work)
    else:
        job = {"execution": {"entrypoint": work if isinstance(work, str) else list(work)}}
    execution = dict(job.get("execution") or {})
    # The worker starts the job there, if it has this directory too.
    here = {} if is_laptop or execution.get("working_dir") else {"DRIGS_SUBMIT_DIR": os.getcwd()}
    execution["env"] = {**here, **(execution.get("env") or {}), **settings.get("env", {})}
    job["execution"] = execution
    return with_settings(job, {name: value for name, value in settings.items() if name != "env"})


def with_settings(job: dict[str, Any], settings: Mapping[str, Any]) -> dict[str, Any]:
    """Puts each setting into its part of the job file `job`."""
    for name, value in settings.items():
        if name == "sweep" and isinstance(value, Mapping):
            value = {key: _sweep_values(it) for key, it in value.items()}
        if name not in PART_OF:
            job[name] = value
            continue
        part = dict(job.get(PART_OF[name]) or {})
        part.pop(ALIASES.get(name, name), None)
        job[PART_OF[name]] = {**part, name: value}
    return with_time_texts(job)


def with_time_texts(settings: Mapping[str, Any]) -> dict[str, Any]:
    """Converts the `datetime` and `timedelta` values of `TIME_KEYS` to text. A `datetime` without a zone is local time."""
    converted = dict(settings)
    for key in converted.keys() & TIME_KEYS:
        if isinstance(value := converted[key], datetime):
            converted[key] = value.astimezone(timezone.utc).isoformat()
        elif isinstance(value, timedelta):
            seconds = math.ceil(value.total_seconds())
            converted[key] = f"now+{max(seconds, 0)}s" if key == "begin" else f"{seconds}s"
        elif key == "begin" and re.fullmatch(ZONELESS, str(value)) and datetime.now().astimezone().utcoffset():
            warnings.warn(f"begin={value!r} has no time zone, so it is UTC; for local time, pass a datetime", stacklevel=2)
    return converted


def command_words(command: Sequence[str] | str) -> list[str]:
    """The words of a single command. Raises `ValueError` for a string with unquoted shell operators, which would become arguments."""
    if not isinstance(command, str):
        return list(command)
    unquoted = re.sub(r"""\\.|'[^']*'|"(?:\\.|[^"\\])*["]""", "", command.strip(), flags=re.DOTALL)
    if operator := re.search(r"[;&|<>\n]+", unquoted):
        raise ValueError(f"""{operator[0]!r} needs a shell; pass a list such as ["sh", "-ec", 'first "$1" && second', "sh", "{{}}"]""")
    return shlex.split(command)


def parse_memory_bytes(value: str | float) -> int:
    """`16GB` and `512M` in bytes; K, M, G and T count by 1024."""
    if isinstance(value, (int, float)):
        return int(value)
    found = re.fullmatch(r"(\d+(?:\.\d+)?)\s*([KMGT]?)I?B?", value.strip().upper())
    if not found:
        raise SpecParseError(f"{value!r} is not a valid size; use a value such as 512M or 16GB")
    return int(float(found[1]) * 1024 ** " KMGT".index(found[2] or " "))


def parse_workload_spec(content: str | Mapping[str, Any]) -> WorkloadSpec:
    """A job file's text, or what it says."""
    said = _parsed(content) if isinstance(content, str) else content
    if not isinstance(said, Mapping):
        raise SpecParseError("a job file must be a mapping, with entries such as `name: train`")
    try:
        return WorkloadSpec.from_dict(said)
    except (TypeError, ValueError, AttributeError) as error:
        raise SpecParseError(f"invalid job: {error}") from error


def load_workload_spec(filepath: str | Path) -> WorkloadSpec:
    data = Path(filepath).read_bytes()
    is_utf16 = data.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE))
    return parse_workload_spec(data.decode("utf-16" if is_utf16 else "utf-8-sig"))


def dump_workload_spec(spec: WorkloadSpec) -> str:
    """JSON, which every reader of YAML reads as well."""
    return json.dumps(spec.job_file(), indent=2)


def _sweep_values(values: object) -> object:
    """Converts any collection, such as a range or a NumPy array, to a list. Booleans stay as they are in a job file."""
    if isinstance(values, str) or not isinstance(values, Iterable):
        return values
    return [it if it is None or isinstance(it, bool) else str(it) for it in values]


def _parsed(text: str) -> object:
    try:
        return json.loads(text)
    except ValueError:
        pass
    try:
        yaml: Any = importlib.import_module("yaml")
    except ImportError:
        raise SpecParseError("parsing YAML needs PyYAML; install it, or pass the text to `LocalController.submit_job`") from None
    try:
        return yaml.load(text, _loader(yaml))
    except yaml.YAMLError as error:
        raise SpecParseError(f"invalid YAML: {error}") from error


def _loader(yaml: Any) -> Any:
    """A safe loader that keeps keys, and the values of `TEXT_KEYS`, as typed, as `drigs submit` does.

    PyYAML by itself reads `1:30:00` as 5400, `3.10` as 3.1, `007` as 7, and the key `on` as True.
    """

    def value(loader: Any, node: Any, *, is_text: bool) -> object:
        if is_text and isinstance(node, yaml.MappingNode):
            loader.flatten_mapping(node)
            return {str(key.value): value(loader, item, is_text=True) for key, item in node.value}
        if is_text and isinstance(node, yaml.SequenceNode):
            return [as_typed(loader, item) for item in node.value]
        return as_typed(loader, node) if is_text else loader.construct_object(node, deep=True)

    def as_typed(loader: Any, node: Any) -> object:
        parsed = loader.construct_object(node, deep=True)
        is_exact = parsed is None or (isinstance(parsed, (int, float)) and json.dumps(parsed) == node.value)
        return node.value if isinstance(node, yaml.ScalarNode) and not is_exact else parsed

    def mapping(loader: Any, node: Any) -> dict[str, object]:
        loader.flatten_mapping(node)
        return {str(key.value): value(loader, item, is_text=key.value in TEXT_KEYS) for key, item in node.value}

    job_loader: Any = type("JobLoader", (yaml.SafeLoader,), {})
    job_loader.add_constructor("tag:yaml.org,2002:map", mapping)
    return job_loader

"""The submitter's umask and environment, as the reserved variables that `src/core/model/jobs/submit_context.rs` defines."""

from __future__ import annotations

import json
import os
import re
import sys
from collections.abc import Mapping
from pathlib import Path
from typing import Any, NamedTuple

from drigs import directory, exports
from drigs.login import job_defaults
from drigs.projects import is_project

#: Setting one of these explicitly chooses the interpreter.
INTERPRETER_VARIABLES = ("PATH", "VIRTUAL_ENV", "CONDA_PREFIX", "DRIGS_VIRTUAL_ENV", "DRIGS_CONDA_PREFIX")
#: The keys of a job file with which a worker makes the job's directory anyway.
OWN_DIRECTORY_KEYS = ("files", "files_handle", "empty_dir")


def with_context(env: Mapping[str, str], export: str | None, token: str | None, is_laptop: bool = False) -> dict[str, str]:
    """Returns `env` with this process's context added, except on a laptop. Values that contain an access token are never captured."""
    mode = None if export is None else export.upper()
    if mode not in (None, "ALL", "NONE"):
        raise ValueError(f"export must be 'ALL', 'NONE' or None, not {export!r}; pass single variables in `env`")
    if is_laptop and mode == "ALL":
        raise ValueError("export='ALL' would send this laptop's PATH and other paths; pass the variables that the job needs in `env`")
    if is_laptop:
        return dict(env)
    context = _umask()
    if mode != "NONE" and not any(name in env for name in INTERPRETER_VARIABLES):
        context.update(_active_environments())
    if mode == "ALL":
        context.update(exports.everything(env, token))
    return {**context, **env}


class Origin:
    """Adds to the jobs of one call what they take from this process."""

    def __init__(self, export: str | None, token: str | None, is_laptop: bool) -> None:
        defaults = job_defaults()
        words = [] if export is not None else [it.strip() for it in defaults.get("export", "").split(",")]
        self._export = next((it for it in words if it.upper() in ("ALL", "NONE")), export)
        self._named = {name: os.environ[name] for name in words if name in os.environ}
        self._allows_copies = defaults.get("placement") == "same-path"
        self._token, self._is_laptop = token, is_laptop
        self._contexts: dict[tuple[frozenset[str], _Place], dict[str, str]] = {}

    def add_to(self, job: dict[str, Any]) -> None:
        """Call it while the job file still has its `files`."""
        execution = job["execution"]
        env = {**self._named, **execution["env"]}
        in_container = any(map((job.get("runtime") or {}).get, ("container", "container_image")))
        has_own = self._is_laptop or in_container or is_project(job) or any(map(job.get, OWN_DIRECTORY_KEYS))
        named, secrets = execution.get("working_dir"), job.get("secrets") or ()
        path = None if has_own else named or env.get("DRIGS_SUBMIT_DIR")
        place = _Place(path if isinstance(path, str) else None, bool(named), not (self._is_laptop or in_container or is_project(job)))
        # The context depends only on which variables are set.
        key = frozenset([*env, *([secrets] if isinstance(secrets, str) else secrets)]), place
        if key not in self._contexts:
            context = with_context(env, self._export, self._token, self._is_laptop)
            if self._export is None:
                context.update(exports.usual(key[0], self._token, keeps_paths=not has_own))
                _leave_inactive(context)
            context.update(self._identity(place, context))
            self._contexts[key] = context
        execution["env"] = {**self._contexts[key], **env}
        if self._is_laptop and not (named or in_container or is_project(job) or any(map(job.get, OWN_DIRECTORY_KEYS))):
            execution["env"]["DRIGS_EMPTY_DIRECTORY"] = "missing"

    def _identity(self, place: _Place, context: Mapping[str, str]) -> dict[str, str]:
        """Identifies the job's directory if it is this one, and otherwise its Python environment."""
        is_here, is_exact = place.path and not place.is_named, place.uses_environment and not self._allows_copies
        paths = [context.get(it, "") for it in ("DRIGS_VIRTUAL_ENV", "DRIGS_CONDA_PREFIX")]
        paths += os.environ["PYTHONPATH"].split(":") if is_here and "DRIGS_EXPORT_PYTHONPATH" in context else []
        found = (directory.identity(it) for it in paths if is_exact and it.startswith("/"))
        code = [{**it, "is_writable": False} for it in found if it]
        if code and not is_here:
            identity = {**code[0], "is_environment": True, "code": code[1:]}
        elif own := place.path and directory.identity(place.path):
            identity = {**own, "allows_copies": self._allows_copies, "code": code}
        else:
            return {}
        return {"DRIGS_DIRECTORY_ID": json.dumps(identity, separators=(",", ":"))}


class _Place(NamedTuple):
    #: The job's working directory, unless it gets its own.
    path: str | None
    is_named: bool
    #: Whether the job can use this process's Python environment.
    uses_environment: bool


def _leave_inactive(context: dict[str, str]) -> None:
    """Has the worker activate an environment that is named but not in PATH, as in some IDEs."""
    for name in ("VIRTUAL_ENV", "CONDA_PREFIX"):
        if f"{context.get(f'DRIGS_{name}')}/bin" not in os.environ.get("PATH", "").split(":"):
            context.pop(f"DRIGS_EXPORT_{name}", None)


def _umask() -> dict[str, str]:
    """Uses /proc, because `os.umask` cannot read the mask without changing it for all threads."""
    try:
        found = re.search(rb"^Umask:\s*(\d+)", Path("/proc/self/status").read_bytes(), re.MULTILINE)
    except OSError:
        return {}
    return {"DRIGS_UMASK": found[1].decode()} if found else {}


def _active_environments() -> dict[str, str]:
    """Without an active venv, returns the interpreter's environment: notebook kernels and IDEs do not activate theirs."""
    venv, conda = os.environ.get("VIRTUAL_ENV", ""), os.environ.get("CONDA_PREFIX", "")
    if not venv and sys.prefix != sys.base_prefix:
        venv = sys.prefix
    elif not venv and Path(sys.prefix, "conda-meta").is_dir():
        conda = sys.prefix
    roots = {"DRIGS_VIRTUAL_ENV": venv, "DRIGS_CONDA_PREFIX": conda}
    return {name: root for name, root in roots.items() if root.startswith("/")}

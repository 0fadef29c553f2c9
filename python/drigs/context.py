"""The submitter's umask and environment, as the reserved variables that `src/core/model/jobs/submit_context.rs` defines."""

from __future__ import annotations

import os
import re
import sys
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from drigs import directory
from drigs.login import job_defaults

#: Setting one of these explicitly chooses the interpreter.
INTERPRETER_VARIABLES = ("PATH", "VIRTUAL_ENV", "CONDA_PREFIX", "DRIGS_VIRTUAL_ENV", "DRIGS_CONDA_PREFIX")
#: Names that are reserved, or that describe the submitter's login session.
NOT_CAPTURED = re.compile(
    r"(DRIGS|SLURMD?|SSH|XDG_SESSION)_.*"
    r"|_|DBUS_SESSION_BUS_ADDRESS|DISPLAY|HOME|HOSTNAME|LOGNAME|OLDPWD|PWD|SHELL|SHLVL|USER|XDG_RUNTIME_DIR"
)
#: Shorter tokens occur inside unrelated values by chance, so only whole values are compared with them.
MIN_EMBEDDED_TOKEN_LENGTH = 16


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
        tokens = [it for it in (token, os.environ.get("DRIGS_TOKEN"), os.environ.get("DRIGS_API_KEY")) if it]
        for name, value in os.environ.items():
            if name not in env and _is_capturable(name, value, tokens):
                context[f"DRIGS_EXPORT_{name}"] = re.sub(r"[%\x00-\x1f\x7f-\x9f]", lambda it: f"%{ord(it[0]):02X}", value)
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
        self._contexts: dict[tuple[frozenset[str], str | None], dict[str, str]] = {}

    def add_to(self, job: dict[str, Any]) -> None:
        """Call it while the job file still has its `files`."""
        execution = job["execution"]
        env = {**self._named, **execution["env"]}
        path = execution.get("working_dir") or env.get("DRIGS_SUBMIT_DIR")
        is_here = not self._is_laptop and isinstance(path, str) and not (job.get("files") or job.get("project"))
        # The context depends only on which variables are set.
        secrets = job.get("secrets") or ()
        key = frozenset([*env, *([secrets] if isinstance(secrets, str) else secrets)]), path if is_here else None
        if key not in self._contexts:
            self._contexts[key] = {**with_context(env, self._export, self._token, self._is_laptop), **self._of_directory(*key)}
        execution["env"] = {**self._contexts[key], **env}

    def _of_directory(self, names: frozenset[str], path: str | None) -> dict[str, str]:
        found = path and directory.identity(path, self._allows_copies)
        if not found:
            return {}
        if self._export is not None:
            return {directory.DIRECTORY_ID: found}
        has_path = names.isdisjoint(INTERPRETER_VARIABLES)
        roots = [root for _, root in sorted(_active_environments().items())] if has_path else []
        skipped = names if has_path else names | {"PATH"}
        variables = directory.shell_variables(os.environ, skipped.__contains__, roots, self._allows_copies)
        return {directory.DIRECTORY_ID: found, directory.SHELL_VARIABLES: variables}


def _is_capturable(name: str, value: str, tokens: list[str]) -> bool:
    has_token = any(value == it or (len(it) >= MIN_EMBEDDED_TOKEN_LENGTH and it in value) for it in tokens)
    is_utf8 = not re.search("[\ud800-\udfff]", value)
    is_valid_name = name.isprintable() and re.fullmatch(r"[^\s=]+", name) is not None
    return is_valid_name and is_utf8 and not has_token and not NOT_CAPTURED.fullmatch(name)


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

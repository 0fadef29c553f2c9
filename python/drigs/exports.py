"""Decides which exported variables travel with a job, as `src/core/model/jobs/exports.rs` does."""

from __future__ import annotations

import json
import os
import re
from collections.abc import Collection, Iterator
from fnmatch import fnmatchcase

LEFT_BEHIND = "DRIGS_SHELL_VARIABLES"
#: Variables that describe the machine or the login.
MACHINE = (
    "CUDA_VISIBLE_DEVICES NVIDIA_VISIBLE_DEVICES CUDA_DEVICE_ORDER CUDA_MPS_* NCCL_IB_HCA *_SOCKET_IFNAME "
    "TMPDIR TMP DOCKER_HOST KRB5CCNAME XAUTHORITY TERM TERM_* TMUX TMUX_PANE STY *_proxy *_PROXY SSL_CERT_* *_CA_BUNDLE *_CA_CERTS "
    "PIP_CERT GIT_SSL_CAINFO NODE_RANK PET_*"
)
#: Search paths and cache locations.
PATHS = (
    "PATH PYTHONPATH PYTHONHOME PYTHONUSERBASE LD_* LIBRARY_PATH CPATH PKG_CONFIG_PATH CMAKE_PREFIX_PATH CUDA_HOME CUDA_PATH "
    "JAVA_HOME NLTK_DATA VIRTUAL_ENV UV_PROJECT_ENVIRONMENT UV_PYTHON_INSTALL_DIR CONDA_* MAMBA_* PIXI_* PYENV_* BASH_ENV XDG_* HF_HOME "
    "HF_HUB_CACHE HF_DATASETS_CACHE TRANSFORMERS_CACHE TORCH_HOME TORCH_EXTENSIONS_DIR KERAS_HOME TRITON_HOME *_CACHE_DIR"
)
CREDENTIAL_WORDS = "TOKEN KEY SECRET PASSWORD"
#: Names that are reserved, or that describe the submitter's login session.
NOT_CAPTURED = re.compile(
    r"(DRIGS|SLURMD?|SSH|XDG_SESSION)_.*"
    r"|_|DBUS_SESSION_BUS_ADDRESS|DISPLAY|HOME|HOSTNAME|LOGNAME|OLDPWD|PWD|SHELL|SHLVL|USER|XDG_RUNTIME_DIR"
)
#: Shorter tokens occur inside unrelated values by chance, so only whole values are compared with them.
MIN_EMBEDDED_TOKEN_LENGTH = 16


def everything(skipped: Collection[str], token: str | None) -> dict[str, str]:
    """Returns the job's entries for `export="ALL"`. Values that contain an access token are never captured."""
    return dict(_entry(name, value) for name, value in _capturable(skipped) if not _has_token(value, token))


def usual(skipped: Collection[str], token: str | None, keeps_paths: bool) -> dict[str, str]:
    """Returns the job's entries for the variables that travel by default, and the record of the others."""
    entries, machine, credentials = [], [], []
    for name, value in _capturable(skipped):
        if _is_listed(MACHINE, name) or (not keeps_paths and _is_path(name, value)):
            machine.append(name)
        elif _is_credential(name, value) or _has_token(value, token):
            credentials.append(name)
        else:
            entries.append(_entry(name, value))
    return {**dict(entries), LEFT_BEHIND: json.dumps({"credentials": credentials, "machine": machine}, separators=(",", ":"))}


def _capturable(skipped: Collection[str]) -> Iterator[tuple[str, str]]:
    for name, value in sorted(os.environ.items()):
        is_utf8 = not re.search("[\ud800-\udfff]", value)
        is_valid_name = name.isprintable() and re.fullmatch(r"[^\s=]+", name) is not None
        if is_valid_name and is_utf8 and name not in skipped and not NOT_CAPTURED.fullmatch(name):
            yield name, value


def _entry(name: str, value: str) -> tuple[str, str]:
    return f"DRIGS_EXPORT_{name}", re.sub(r"[%\x00-\x1f\x7f-\x9f]", lambda it: f"%{ord(it[0]):02X}", value)


def _is_listed(names: str, name: str) -> bool:
    return any(fnmatchcase(name, it) for it in names.split())


def _is_path(name: str, value: str) -> bool:
    return _is_listed(PATHS, name) and (name != "PYTHONPATH" or any(it.startswith(("/", "\\")) for it in value.split(":")))


def _is_credential(name: str, value: str) -> bool:
    words = re.split("[^A-Z0-9]", name.upper())
    return any(it in words for it in CREDENTIAL_WORDS.split()) or re.search("://[^/ ]*:[^/ ]*@", value) is not None


def _has_token(value: str, token: str | None) -> bool:
    tokens = [it for it in (token, os.environ.get("DRIGS_TOKEN"), os.environ.get("DRIGS_API_KEY")) if it]
    return any(value == it or (len(it) >= MIN_EMBEDDED_TOKEN_LENGTH and it in value) for it in tokens)

"""Selects a job's files, with the `drigs` program if the wheel has it, and streams them as a tar archive unless that has stored them."""

from __future__ import annotations

import os
import sys
import tarfile
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any
from urllib.parse import quote, unquote_to_bytes

from drigs import git, program, upload_checks
from drigs.directory import project_path
from drigs.errors import DrigsError, warn
from drigs.links import Links
from drigs.selection import Selection
from drigs.transfers import Transfers

StrPath = str | os.PathLike[str]
#: One path or several.
Paths = StrPath | Iterable[StrPath]

READ_SIZE = 256 * 1024
MAX_LEFT_OUT = 32


@dataclass(frozen=True)
class Files:
    """Uploaded files. Pass this as `files` to any number of submissions by the same user."""

    handle: str
    entries: int
    size_bytes: int
    times: str | None = None
    """The handle of their modification times."""
    top: str | None = None
    """The directory on this machine that becomes the top of the upload."""
    subdirectory: str = "."
    """The directory of the upload in which jobs run."""

    def variables(self, is_laptop: bool, is_rerun: bool) -> dict[str, str]:
        """Returns the variables that give a job its path and its subdirectory. A rerun keeps the original's paths."""
        env = {"DRIGS_PROJECT_PATH": project_path(self.top)} if is_laptop and self.top and not is_rerun else {}
        # After `./`, the leader makes the job's paths relative to the top.
        return env if self.subdirectory == "." else {**env, "DRIGS_SUBDIRECTORY": ("" if is_rerun else "./") + self.subdirectory}


@dataclass
class Upload:
    """Iterates over the bytes of a tar archive. Each iteration reads the files again, so that a request can be retried."""

    files: dict[Path, Path]
    """The path on this machine for each name."""
    links: dict[Path, str]
    directories: Iterable[Path]
    origin: dict[str, Any] = field(default_factory=dict)
    """The job file's keys for the Git commit, and for what was left out."""
    stored: dict[str, Any] | None = None
    """What `POST /v1/files` would answer, if the program has stored the files. `files` then has only the job's scripts."""

    @classmethod
    def of(cls, selection: Selection) -> Upload:
        links = Links(selection)
        for message in *selection.warnings, *links.warnings():
            warn(message)
        links.check()
        return cls(selection.files, links.targets, selection.empty_directories)

    def __iter__(self) -> Iterator[bytes]:
        for name, path in sorted({**self.files, **dict.fromkeys(self.directories, Path())}.items()):
            try:
                yield from _member(name, path, self.links.get(name))
            except OSError as error:
                # The transport would take an OSError for a network failure, and retry.
                raise DrigsError(f"cannot read {path}: {error.strerror}") from error
        yield bytes(2 * tarfile.BLOCKSIZE)


def select(paths: list[str], job: Mapping[str, Any], is_project: bool | None, is_laptop: bool, transfers: Transfers) -> Upload:
    """Selects the files for the job file `job`, and warns of what it will miss. `is_project` is None if no origin is needed."""
    command, results = upload_checks.command_of(job), upload_checks.results_of(job)
    scripts = upload_checks.scripts(command) if is_laptop else set()
    if program.own():
        env = {name.removeprefix("DRIGS_EXPORT_"): str(it) for name, it in job["execution"]["env"].items()}
        is_isolated = is_laptop or is_project or (job.get("runtime") or {}).get("container_image")
        # Raises `FileNotFoundError`, as the selection in Python does.
        for path in paths:
            os.stat(os.path.abspath(path))
        request = {
            "paths": [_encoded(os.path.abspath(it)) for it in paths],
            "directory": _encoded(os.getcwd()),
            "command": command,
            "artifacts": ["/".join(Path(it).parts) for it in results],
            "env": None if is_isolated else env,
            "is_project": is_project,
            "stores": transfers.is_direct(),
            "names": [_encoded(it) for it in scripts],
        }
        upload = _from_result(transfers.run("python-upload", request=request))
    else:
        selection = Selection(paths)
        upload = Upload.of(selection)
        upload.origin = {} if is_project is None else _origin(paths, selection, is_project)
        for message in upload_checks.left_out(command, results, selection):
            warn(message)
    for message in upload_checks.line_endings({it: upload.files[it] for it in scripts & upload.files.keys()}):
        warn(message)
    return upload


def path_list(paths: Paths) -> list[str]:
    return [os.fspath(paths)] if isinstance(paths, (str, os.PathLike)) else [os.fspath(path) for path in paths]


def _from_result(result: Mapping[str, Any]) -> Upload:
    """Reads the result of `src/cli/job/submit/files/python.rs`."""
    files = {Path(_decoded(name)): Path(_decoded(path)) for name, path, _ in result["files"]}
    links = {Path(_decoded(name)): _decoded(link) for name, _, link in result["files"] if link}
    origin = {key: it for key, it in result["origin"].items() if it not in (None, [])}
    return Upload(files, links, [Path(_decoded(it)) for it in result["directories"]], origin, result["stored"])


def _encoded(path: StrPath) -> str:
    return quote(os.fsencode(path))


def _decoded(text: str) -> str:
    return os.fsdecode(unquote_to_bytes(text))


def _origin(paths: list[str], selection: Selection, is_project: bool) -> dict[str, Any]:
    """Returns the job file's keys for the Git commit of an upload and for what it left out, as `drigs submit` sets them."""
    origin: dict[str, Any] = git.state(paths)
    if origin and is_project:
        origin.update(git.history(selection.files))
    named = {name for _, name in selection.roots}
    parts = {name: [path, *path.parents][: len(name.parts)] for name, (path, _) in selection.left_out.items() if name not in named}
    data = (name for name in parts if all(map(_may_be_data, parts[name])))
    names = (it.as_posix() for it in sorted(data, key=lambda it: (len(it.parts), it)))
    left_out = [it for it in names if it.isprintable() and it == it.strip() and len(it.encode()) <= git.MAX_NAME]
    return {**origin, "files_left_out": left_out[:MAX_LEFT_OUT]} if left_out else origin


def _may_be_data(path: Path) -> bool:
    is_generated = path.name.endswith(("__pycache__", ".pyc", ".egg-info", ".DS_Store")) or os.path.exists(path / "pyvenv.cfg")
    return not is_generated and not (path.name.startswith(".") and path.is_dir())


def _member(name: Path, path: Path, link: str | None) -> Iterator[bytes]:
    header = tarfile.TarInfo(name.as_posix())
    if link is not None:
        header.type, header.linkname = tarfile.SYMTYPE, link
        yield header.tobuf(tarfile.GNU_FORMAT)
        return
    if path.is_dir():
        header.type, header.mode = tarfile.DIRTYPE, 0o755
        yield header.tobuf(tarfile.GNU_FORMAT)
        return
    with path.open("rb") as file:
        status = os.fstat(file.fileno())
        # Windows does not record which files are executable, so all are, as in `docker build`.
        header.size, header.mode = status.st_size, 0o755 if sys.platform == "win32" else status.st_mode & 0o777
        # Only the pax format has fractions of a second. The name goes in a GNU header, because pax loses one with a newline.
        seconds, nanoseconds = divmod(max(status.st_mtime_ns, 0), 10**9)
        time = tarfile.TarInfo()
        time.pax_headers = {"mtime": f"{seconds}.{nanoseconds:09}"}
        yield time.tobuf(tarfile.PAX_FORMAT)[: -tarfile.BLOCKSIZE] + header.tobuf(tarfile.GNU_FORMAT)
        remaining = header.size
        while remaining:
            data = file.read(min(remaining, READ_SIZE))
            if not data:
                raise DrigsError(f"{path} changed while it was read; retry when nothing is writing to it")
            remaining -= len(data)
            yield data
    yield bytes(-header.size % tarfile.BLOCKSIZE)

"""Decides which files Git ignores, as `src/client/spec/files/git.rs` does. All paths are canonical."""

from __future__ import annotations

import json
import os
import re
import subprocess
from collections.abc import Iterable, Mapping
from pathlib import Path

from drigs import ignore

#: Variables that Git sets for hooks. They would make it use one repository for every directory.
REPOSITORY_VARIABLES = ("GIT_DIR", "GIT_WORK_TREE", "GIT_INDEX_FILE", "GIT_COMMON_DIR")
#: The cluster's limits on a commit's history, and on the bytes of a name.
MAX_COMMITS, MAX_TAGS, MAX_SUBMODULES, MAX_NAME = 2_000_000, 32, 16, 255
#: A file name that only a rule for all files matches.
ANY_NAME = "\x01" * 8

#: The names in each directory that Git tracks or would add; or the `.gitignore` files; or None, if nothing is ignored.
Rules = dict[Path, set[str]] | ignore.Patterns | None


def rules_for(directory: Path, top: Path, warnings: list[str]) -> Rules:
    """Outside a repository, the `.gitignore` files from the ancestor `top` down apply."""
    repository = _repository(directory)
    if repository is None:
        return read((), top, directory, warnings)
    try:
        done = _git(directory, "ls-files", "-z", "--cached", "--others", "--exclude-standard")
    except OSError as error:
        cause = f"Install `git`: {error.strerror}"
    else:
        cause = "Git says: " + " ".join(done.stderr.decode(errors="replace").split())
        if done.returncode == 0:
            warnings.extend([cause] if done.stderr else [])
            listed: dict[Path, set[str]] = {}
            for name in done.stdout.split(b"\0"):
                parent = directory
                for part in Path(os.fsdecode(name)).parts:
                    listed.setdefault(parent, set()).add(part)
                    parent /= part
            return listed
    effect = "its ignore files alone decide, and also leave out tracked files that match them"
    warnings.append(f"Git cannot list the files of {repository}, so {effect}. {cause}")
    return read(_excludes(repository, warnings), repository, directory, warnings)


def read(patterns: ignore.Patterns, top: Path, directory: Path, warnings: list[str]) -> Rules:
    """Returns the rules of the `.gitignore` files from `top` down to `directory`, which take precedence over `patterns`."""
    for level in reversed([it for it in (directory, *directory.parents) if it.is_relative_to(top)]):
        if level != top and ignore.excludes(patterns, level, True):
            return {}
        patterns += ignore.read(level / ".gitignore", level, warnings)
    return patterns


def enter(rules: Rules, directory: Path, warnings: list[str]) -> Rules:
    """Returns the rules for a subdirectory that `rules` do not ignore."""
    if isinstance(rules, dict) and directory in rules:
        return rules
    if os.path.exists(directory / ".git"):
        return rules_for(directory, directory, warnings)
    if isinstance(rules, dict):
        # A submodule that is not checked out, or a directory in place of a tracked file.
        top = _repository(directory) or directory
        return read(_excludes(top, warnings), top, directory, warnings)
    return None if rules is None else read(rules, directory, directory, warnings)


def ignores(rules: Rules, path: Path, is_directory: bool) -> bool:
    if isinstance(rules, dict):
        return path.name not in rules.get(path.parent, ())
    return rules is not None and ignore.excludes(rules, path, is_directory)


def is_ignored_directory(directory: Path, top: Path) -> bool:
    """Whether Git ignores `directory` or everything in it, apart from exceptions and tracked files."""
    repository = _repository(directory)
    rules = read(_excludes(repository, []) if repository else (), repository or top, directory, [])
    return ignores(rules, directory / ANY_NAME, False)


def state(uploaded: Iterable[str]) -> dict[str, str | bool]:
    """Returns the job file's keys for the commit of the current directory, if Git can tell it and any `uploaded` path overlaps it."""
    here = Path.cwd()
    paths = (Path(it).resolve() for it in uploaded)
    if _repository(here) is None or not any(it.is_relative_to(here) or here.is_relative_to(it) for it in paths):
        return {}
    return {f"git_{key}": value for key, value in _state(here).items()}


def history(files: Mapping[Path, Path]) -> dict[str, str]:
    """Returns the job file's key for the tags of the commit of `state`, and for the submodules that have a package among `files`."""
    roots: dict[str, Path] = {}
    for name, path in files.items():
        if name.name in ("pyproject.toml", "setup.py"):
            root = _repository(path)
            roots.update((it.as_posix(), real) for it, real in zip(name.parents, path.parents, strict=False) if it.parts and real == root)
    names = sorted(it for it in roots if it.isprintable() and len(it.encode()) <= MAX_NAME)[:MAX_SUBMODULES]
    submodules = {it: {**commit, "history": _history(roots[it])} for it in names if (commit := _state(roots[it]))}
    found = _history(Path.cwd())
    return {"git_history": json.dumps({**found, "submodules": submodules})} if found else {}


def _state(directory: Path) -> dict[str, str | bool]:
    try:
        output = _git(directory, "--no-optional-locks", "status", "--porcelain=v2", "--branch", "-unormal").stdout
    except OSError:
        return {}
    commit = re.search(rb"(?m)^# branch\.oid (\w+)$", output)
    return {"commit": commit[1].decode(), "dirty": bool(re.search(rb"(?m)^[^#]", output))} if commit else {}


def _history(directory: Path) -> dict[str, object] | None:
    def ask(*arguments: str) -> str:
        return _git(directory, *arguments).stdout.decode(errors="replace").strip()

    tags: dict[str, dict[str, object]] = {}
    for options in (), ("--tags",):
        excluded: list[str] = []
        while len(excluded) < MAX_TAGS // 2 and (text := ask("describe", "--long", *options, *excluded)):
            name, distance, _ = text.rsplit("-", 2)
            excluded.append("--exclude=" + re.sub("[0-9]+", "[0-9]*", name))
            if len(name.encode()) <= MAX_NAME:
                tags.setdefault(name, {"name": name, "distance": int(distance), "annotated": not options})
    time, _, commit = ask("log", "-1", "--no-show-signature", "--format=%ct:%h").partition(":")
    commits, branch = ask("rev-list", "--count", "HEAD", "--"), ask("symbolic-ref", "--short", "HEAD")
    if not time or not commits:
        return None
    return {
        "commits": min(int(commits), MAX_COMMITS),
        "time": int(time),
        "abbrev": len(commit),
        "branch": branch if 0 < len(branch.encode()) <= MAX_NAME else None,
        "modified": bool(ask("--no-optional-locks", "status", "--porcelain", "-uno")),
        "tags": list(tags.values()),
    }


def _git(directory: Path, *arguments: str) -> subprocess.CompletedProcess[bytes]:
    env = {name: value for name, value in os.environ.items() if name not in REPOSITORY_VARIABLES}
    return subprocess.run(["git", "-C", directory, *arguments], stdin=subprocess.DEVNULL, capture_output=True, env=env, check=False)


def _repository(directory: Path) -> Path | None:
    return next((it for it in (directory, *directory.parents) if os.path.exists(it / ".git")), None)


def _excludes(repository: Path, warnings: list[str]) -> ignore.Patterns:
    """Reads the user's global ignore file and the repository's `info/exclude`. See gitrepository-layout(5)."""
    git_dir = repository / (ignore.read_text(repository / ".git").removeprefix("gitdir:").strip() or ".git")
    git_dir /= ignore.read_text(git_dir / "commondir").strip()
    config = Path(os.environ.get("XDG_CONFIG_HOME") or os.path.expanduser("~/.config"), "git")
    configs = [os.environ.get("GIT_CONFIG_GLOBAL", ""), os.path.expanduser("~/.gitconfig"), str(config / "config")]
    text = "\n".join(ignore.read_text(Path(it)) for it in [*configs, os.environ.get("GIT_CONFIG_SYSTEM") or "/etc/gitconfig"])
    found = re.search(r'(?im)^\s*excludesfile\s*=\s*"?(.+?)"?\s*$', text)
    files = [Path(os.path.expanduser(found[1])) if found else config / "ignore", git_dir / "info/exclude"]
    return tuple(rule for file in files for rule in ignore.read(file, repository, warnings))

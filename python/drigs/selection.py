"""Selects the files of an upload, as `src/client/spec/files/selection.rs` does, for a wheel without the program."""

from __future__ import annotations

import os
import sys
import unicodedata
from collections.abc import Iterable
from pathlib import Path

from drigs import git, ignore
from drigs.errors import DrigsError

BY_GIT = "ignored by Git's rules"
BY_DRIGSIGNORE = "ignored by .drigsignore"


class Selection:
    """What an upload contains and omits. Both maps are keyed by name: the path in the job's working directory."""

    def __init__(self, paths: Iterable[str]) -> None:
        self.files: dict[Path, Path] = {}
        #: The path and the reason. An entry for a directory stands for all of its files that are not in `files`.
        self.left_out: dict[Path, tuple[Path, str]] = {}
        self.warnings: list[str] = []
        given = list(map(Path, map(os.path.abspath, paths)))
        here = top_of(given)
        #: The names of all directories, with and without files.
        self.directories = {Path.cwd().relative_to(here)}
        named = [(it, it.relative_to(here if it.is_relative_to(here) else it.parent)) for it in given]
        #: The real path and the name of each path that the user gave.
        self.roots = [(path.resolve(), root) for path, root in named]
        for path, root in named:
            for name, file in self._list(path, root, here).items():
                earlier = self.files.get(name, file)
                if earlier != file and os.path.realpath(earlier) != os.path.realpath(file):
                    raise DrigsError(f"{file} and {earlier} would get the same name; upload a directory that contains both")
                self.files[name] = file
        for path, root in named:
            # A link that the user named, or that leads to a named path, is replaced by its target.
            for name in root, *root.parents:
                if name in self.files and self.files[name].is_symlink():
                    del self.files[name]
                    if all(name != it for _, it in named):
                        self.warnings.append(f"the symbolic link {name} becomes a directory with only the paths that you named in it")
            if path.is_file():
                self.files.setdefault(root, path.resolve())
        self.warnings = list(dict.fromkeys(self.warnings))
        parents = {it for name in (*self.files, *self.directories) for it in name.parents}
        if shared := self.files.keys() & (parents | self.directories):
            raise DrigsError(f"a file and a directory would both get the name {min(shared)}; upload a directory that contains both")
        #: The directories in which nothing is uploaded.
        self.empty_directories = self.directories - parents - {Path()}

    @classmethod
    def whole(cls, path: Path) -> Selection:
        """Selects a file, or all files and empty directories below a directory, without the directory's name. No ignore file applies."""

        def fail(error: OSError) -> None:
            raise error

        selection, real = cls(()), path.resolve(strict=True)
        if not real.is_dir():
            selection.files, selection.roots = {Path(path.name): real}, [(real, Path(path.name))]
            return selection
        found = (Path(parent, it) for parent, directories, names in os.walk(real, onerror=fail) for it in directories + names)
        selection.files = {it.relative_to(real): it for it in found if it.is_symlink() or it.is_file() or _is_empty_directory(it)}
        selection.roots = [(real, Path())]
        return selection

    def _list(self, path: Path, name: Path, here: Path) -> dict[Path, Path]:
        real = path.resolve(strict=True)
        if not real.is_dir():
            return {name: real} if real.is_file() else {}
        above = reversed(name.parents) if path.is_relative_to(here) else ()
        own = tuple(rule for it in above for rule in ignore.read(here / it / ignore.DRIGSIGNORE, it, self.warnings))
        top = here if real.is_relative_to(here) else real
        files, left_out = self._walk(real, name, git.rules_for(real, top, self.warnings), own)

        def is_all_ignored() -> bool:
            return not files and {reason for _, reason in left_out.values()} == {BY_GIT}

        # Naming a directory overrides the rules that ignore all of it: first those from above, and then its own.
        # Where the same goes for the whole project, the exceptions are its list of files.
        is_ignored = not here.is_relative_to(real) and git.is_ignored_directory(real, top)
        is_ignored = is_ignored and not (top == here and git.is_ignored_directory(here, top))
        ignores_itself, tracked = False, files
        if is_ignored or is_all_ignored():
            if here.is_relative_to(real):
                remedy = "list those to leave out in .drigsignore"
                self.warnings.append(f"Git ignores everything in {path}, so ignored files are uploaded; {remedy}")
            rules = git.read((), real, real, self.warnings)
            ignores_itself = is_ignored and git.ignores(rules, real / git.ANY_NAME, False)
            files, left_out = self._walk(real, name, rules, own)
        if ignores_itself or is_all_ignored():
            files, left_out = self._walk(real, name, None, own)
        files, left_out = tracked | files, {it: why for it, why in left_out.items() if it not in tracked}
        if left_out and not files:
            self.warnings.append(f"all files in {path} are left out; see its .drigsignore files")
        self.left_out.update(left_out)
        return files

    def _walk(
        self, root: Path, name: Path, rules: git.Rules, own: ignore.Patterns
    ) -> tuple[dict[Path, Path], dict[Path, tuple[Path, str]]]:
        """`own` has the `.drigsignore` files above `root`, which match names."""
        files, left_out = {}, {}
        pending = [(root, name, rules, own)]
        while pending:
            directory, parent, rules, own = pending.pop()
            own += ignore.read(directory / ignore.DRIGSIGNORE, parent, self.warnings)
            self.directories.add(parent)
            # A file system that ignores case may spell a name differently than Git.
            listed = rules.get(directory, ()) if isinstance(rules, dict) else ()
            for entry in {*(_precomposed(directory, it) for it in os.listdir(directory)), *listed} - {".git"}:
                path, name = directory / entry, parent / entry
                is_file = path.is_symlink() or path.is_file()
                if not is_file and not path.is_dir():
                    continue
                if git.ignores(rules, path, not is_file):
                    # Git does not list an empty directory either.
                    is_wanted = not is_file and not ignore.excludes(own, name, True)
                    if is_file or any(names for _, _, names in os.walk(path)):
                        left_out[name] = path, BY_GIT
                        # Rules for names may have left out all of its files.
                        if is_wanted and not git.is_ignored_directory(path, root):
                            self.directories.add(name)
                    elif is_wanted:
                        pending.append((path, name, None, own))
                elif ignore.excludes(own, name, not is_file):
                    left_out[name] = path, BY_DRIGSIGNORE
                elif is_file:
                    files[name] = path
                elif (path / "pyvenv.cfg").is_file():
                    self.warnings.append(f"left out the virtual environment {path}; install its packages on the worker")
                else:
                    pending.append((path, name, git.enter(rules, path, self.warnings), own))
        return files, left_out


def top_of(paths: Iterable[Path]) -> Path:
    """Returns the directory to which names are relative: the highest of `paths` that contains the current directory, or else that."""
    here = Path.cwd()
    return min((it for it in paths if here.is_relative_to(it)), default=here)


def _precomposed(directory: Path, name: str) -> str:
    """On macOS, returns a name in Unicode's form NFC, as Git does. macOS finds a file by either form, but Linux does not."""
    composed = unicodedata.normalize("NFC", name) if sys.platform == "darwin" else name
    is_same_file = composed != name and os.path.lexists(directory / composed)
    return composed if is_same_file and os.path.samestat(os.lstat(directory / composed), os.lstat(directory / name)) else name


def _is_empty_directory(path: Path) -> bool:
    return path.is_dir() and not os.listdir(path)

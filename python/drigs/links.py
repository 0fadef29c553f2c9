"""Finds out where the symbolic links of an upload lead, as `src/cli/job/submit/files/links.rs` does."""

from __future__ import annotations

import os
from itertools import dropwhile
from pathlib import Path

from drigs.errors import Invalid
from drigs.selection import Selection

#: Maximum number of links that a message names, and of warnings about them.
MAX_LISTED = 5


class Links:
    def __init__(self, selection: Selection) -> None:
        self._selection = selection
        #: The target that each link gets in the job's working directory.
        self.targets = {name: os.readlink(path).replace(os.sep, "/") for name, path in sorted(selection.files.items()) if path.is_symlink()}
        self._uploaded = {it for name in selection.files for it in (name, *name.parents)} if self.targets else set()
        # A path that the user named is not left out, whatever the rules of another path say.
        left_out = selection.left_out.keys() - selection.files.keys() - {root for _, root in selection.roots}
        incomplete = {it for name in left_out for it in (name, *name.parents)}
        for name in self._external():
            real = Path(os.path.realpath(selection.files[name]))
            copies = [root / real.relative_to(origin) for origin, root in selection.roots if real.is_relative_to(origin)]
            if copy := next((it for it in copies if it in self._uploaded and it not in incomplete), None):
                self.targets[name] = os.path.relpath("/" / copy, "/" / name.parent).replace(os.sep, "/")

    def check(self) -> None:
        """Raises the error that the controller would give, but before the upload and for all links."""
        if external := self._external():
            listed = ", ".join(f"`{name}` -> `{self.targets[name]}`" for name in external[:MAX_LISTED])
            more = f" and {len(external) - MAX_LISTED} more" if len(external) > MAX_LISTED else ""
            remedy = "To upload a link's target, add the link to `files`. To leave it out, list it in .drigsignore"
            raise Invalid(400, f"symbolic links lead to files that are not uploaded: {listed}{more}. {remedy}")

    def warnings(self) -> list[str]:
        """Describes the relative links whose targets exist on this machine but are not part of the upload."""
        files, found = self._selection.files, []
        for name in self.targets:
            target = self._destination(name)
            if target and target not in self._uploaded and files.keys().isdisjoint(target.parents) and os.path.exists(files[name]):
                found.append(f"`{name}` is a symbolic link to `{target}`, which is not uploaded; add it to `files`")
        return found[:MAX_LISTED]

    def _external(self) -> list[Path]:
        return [name for name in self.targets if self._destination(name) is None]

    def _destination(self, name: Path) -> Path | None:
        """Returns None if the link is absolute or may leave the job's directory. After another link, `..` can lead anywhere."""
        target = Path(self.targets[name])
        destination = Path(os.path.normpath(name.parent / target))
        is_external = target.anchor or ".." in (*destination.parts, *dropwhile(lambda it: it == "..", target.parts))
        return None if is_external else destination

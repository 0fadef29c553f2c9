"""`.drigsignore`, with the rules of `src/spec/files/ignore.rs`."""

from __future__ import annotations

import codecs
from collections.abc import Sequence
from fnmatch import fnmatchcase
from pathlib import Path


class Ignore:
    def __init__(self, directory: Path) -> None:
        self._directory = directory
        file = directory / ".drigsignore"
        self.exists = file.exists()
        data = file.read_bytes() if self.exists else b""
        text = data.decode("utf-16" if data.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE)) else "utf-8-sig")
        self._rules = [(line, _components(line)) for line in map(str.strip, text.splitlines()) if line and not line.startswith("#")]

    def excludes(self, path: Path, is_directory: bool) -> bool:
        """Whether the last rule that matches `path` excludes it. Does not consider its parent directories."""
        names = path.relative_to(self._directory).parts
        for line, pattern in reversed(self._rules):
            if (is_directory or not line.endswith("/")) and _matches(pattern, names):
                return not line.startswith("!")
        return False


def _components(line: str) -> list[str]:
    pattern = line.removeprefix("!").rstrip("/")
    parts = ([] if "/" in pattern else ["**"]) + [part for part in pattern.split("/") if part not in ("", ".")]
    return [*parts, "*"] if parts[-1:] == ["**"] else parts


def _matches(pattern: Sequence[str], names: Sequence[str]) -> bool:
    if not pattern or not names:
        return not pattern and not names
    if pattern[0] == "**":
        return any(_matches(pattern[1:], names[start:]) for start in range(len(names)))
    return fnmatchcase(names[0], pattern[0]) and _matches(pattern[1:], names[1:])

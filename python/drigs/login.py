"""Reads the connection settings that `drigs login` saves."""

from __future__ import annotations

import json
import os
import re
from pathlib import Path

#: `drigs login` writes each value as a JSON string. The URL is in a comment, because older programs reject unknown keys.
SETTING = re.compile(r'^(# url|token|tls_ca|proxy):[^\S\n]+("(?:[^"\\\n]|\\.)*"|[^\s#]\S*)', re.MULTILINE)


def saved_login() -> dict[str, str]:
    """Returns `url`, and `token`, `tls_ca` and `proxy` if they are set. Returns nothing if there is no saved URL."""
    directory = os.environ.get("XDG_CONFIG_HOME") or os.path.expanduser("~/.config")
    path = Path(os.environ.get("DRIGS_CONFIG") or Path(directory, "drigs", "config.yaml"))
    try:
        found = dict(SETTING.findall(path.read_text(encoding="utf-8-sig", errors="replace")))
    except OSError:
        return {}
    try:
        return {key.removeprefix("# "): _text(value) for key, value in found.items()} if "# url" in found else {}
    except ValueError:
        raise ValueError(f"{path} has an invalid value; run `drigs login` again") from None


def _text(value: str) -> str:
    """Also accepts a plain or single-quoted word, as in a file that was edited by hand."""
    return str(json.loads(value)) if value.startswith('"') else value.strip("'")

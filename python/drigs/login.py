"""Reads the connection settings that `drigs login` saves."""

from __future__ import annotations

import contextlib
import json
import os
import re
import subprocess
import time
import warnings
from pathlib import Path

from drigs import program

#: `drigs login` writes each value as a JSON string. The URL is in a comment, because older programs reject unknown keys.
SETTING = re.compile(r'^(# url|token|tls_ca|proxy):[^\S\n]+("(?:[^"\\\n]|\\.)*"|[^\s#]\S*)', re.MULTILINE)
#: Seconds between two checks for new controllers, and the time limit of one.
REFRESH_INTERVAL, REFRESH_TIMEOUT = 60.0, 15.0


class SavedUrls:
    """The URLs of a saved login, which change as controllers are added and removed."""

    def __init__(self, login: dict[str, str]) -> None:
        self._login = login
        self._due = 0.0

    def refresh(self) -> bool:
        """If a check is due, runs a `drigs` command, which saves the controllers that it learns of. Returns whether it was due."""
        if time.monotonic() < self._due:
            return False
        self._due = time.monotonic() + REFRESH_INTERVAL
        env = {name: it for name, it in os.environ.items() if not name.startswith("DRIGS_") or name in ("DRIGS_CONFIG", "DRIGS_PROXY")}
        try:
            command = [program.find(), "--stale", "--deadline", "3s", "queues"]
            subprocess.run(command, env=env, stdin=subprocess.DEVNULL, capture_output=True, timeout=REFRESH_TIMEOUT)
        except (OSError, subprocess.TimeoutExpired) as error:
            warnings.warn(f"cannot check for new controllers: {error}", stacklevel=1)
        return True

    def read(self) -> list[str]:
        """Returns the URLs. Ignores a file that is now damaged or holds another login, whose cluster must not get this token."""
        with contextlib.suppress(ValueError):
            if (latest := saved_login()) and latest.get("token") == self._login["token"]:
                self._login = latest
        return self._login["url"].split(",")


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

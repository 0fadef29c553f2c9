"""Reads the connection settings that `drigs login` saves."""

from __future__ import annotations

import contextlib
import getpass
import json
import os
import re
import subprocess
import tempfile
import time
import warnings
from pathlib import Path

from drigs import program

#: `drigs login` writes each value as a JSON string. The URL is in a comment, because older programs reject unknown keys.
SETTING = re.compile(r'^(# url|token|tls_ca|proxy):[^\S\n]+("(?:[^"\\\n]|\\.)*"|[^\s#]\S*)', re.MULTILINE)
#: The settings for submissions, which users write.
DEFAULT = re.compile(r"""^(export|placement):[^\S\n]+["']?([^"'#\n]*)""", re.MULTILINE)
#: Seconds between two checks for new controllers, and the time limit of one.
REFRESH_INTERVAL, REFRESH_TIMEOUT = 60.0, 15.0


class KnownCluster:
    """The newest cluster of its lab that a login has seen. `src/client/rpc/known_cluster.rs` describes the protocol."""

    HEADER, REFUSED, NONE = "Drigs-Known-Cluster", "refused", "0 0"

    def __init__(self, ca: Path) -> None:
        self._file = _config_path().with_name(ca.name).with_suffix(".cluster")
        self._value = self.NONE

    def header(self) -> str:
        self._value = max(self._value, self._read(), key=_rank)
        return self._value

    def observe(self, sent: str, answer: str | None) -> None:
        """Follows the header of a response."""
        known = _rank(sent)[2]
        if answer is None and known:
            warnings.warn(f"this lab was rebuilt as cluster {known}, but an older controller answered; see `drigs status`", stacklevel=1)
        if answer is None or answer == sent:
            return
        if _rank(answer) < _rank(sent):
            text = f"cluster {known}, which you used before, has given way to cluster {_rank(answer)[2]}; what only it had was set aside"
            warnings.warn(text, stacklevel=1)
        # A late response must not undo what another request or process has learned since.
        if (latest := self.header()) == sent or _rank(answer) > _rank(latest):
            self._value = answer
            try:
                self._save(answer)
            except OSError as error:
                warnings.warn(f"cannot save the lab's current cluster in {self._file}: {error}", stacklevel=1)

    def _read(self) -> str:
        try:
            _rank(text := self._file.read_text(encoding="ascii").strip())
        except FileNotFoundError:
            return self.NONE
        except (OSError, ValueError) as error:
            raise ValueError(f"cannot read {self._file}: {error}; delete that file") from None
        return text

    def _save(self, text: str) -> None:
        with tempfile.TemporaryDirectory(dir=self._file.parent) as directory:
            with (draft := Path(directory, "draft")).open("wb", buffering=0) as file:
                file.write(text.encode())
                os.fsync(file.fileno())
            draft.chmod(0o644)
            draft.replace(self._file)


class SavedUrls:
    """The URLs of a saved login, which change as controllers are added and removed."""

    def __init__(self, login: dict[str, str]) -> None:
        self._login = login
        self._due = 0.0
        ca = Path(login.get("tls_ca", ""))
        self.cluster = KnownCluster(ca) if ca.name.startswith("ca-") else None

    def refresh(self) -> bool:
        """If a check is due, runs a `drigs` command, which saves the controllers that it learns of. Returns whether it was due."""
        if time.monotonic() < self._due:
            return False
        self._due = time.monotonic() + REFRESH_INTERVAL
        env = {name: it for name, it in os.environ.items() if not name.startswith("DRIGS_") or name in ("DRIGS_CONFIG", "DRIGS_PROXY")}
        try:
            command = [program.find(), "--stale", "--deadline", "3s", "queue", "list"]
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
    path = _config_path()
    try:
        found = dict(SETTING.findall(path.read_text(encoding="utf-8-sig", errors="replace")))
    except OSError:
        return {}
    try:
        return {key.removeprefix("# "): _text(value) for key, value in found.items()} if "# url" in found else {}
    except ValueError:
        raise ValueError(f"{path} has an invalid value; run `drigs login` again") from None


def job_defaults() -> dict[str, str]:
    """Returns those of the settings `export` and `placement` that the configuration file has."""
    try:
        text = _config_path().read_text(encoding="utf-8-sig", errors="replace")
    except OSError:
        return {}
    found = {key: value.strip() for key, value in DEFAULT.findall(text)}
    if found.get("placement", "same-path") not in ("same-directory", "same-path"):
        raise ValueError(f"{_config_path()} has an invalid `placement`; use same-directory or same-path")
    return found


def present_user() -> str | None:
    try:
        return getpass.getuser()
    except (OSError, KeyError, ImportError):  # In a container nobody may have a name.
        return None


def _config_path() -> Path:
    directory = os.environ.get("XDG_CONFIG_HOME") or os.path.expanduser("~/.config")
    return Path(os.environ.get("DRIGS_CONFIG") or Path(directory, "drigs", "config.yaml"))


def _rank(header: str) -> tuple[int, int, str]:
    rebuilt_at, rebuilds, cluster_id, *_ = *header.split(), ""
    return int(rebuilt_at), int(rebuilds), cluster_id


def _text(value: str) -> str:
    """Also accepts a plain or single-quoted word, as in a file that was edited by hand."""
    return str(json.loads(value)) if value.startswith('"') else value.strip("'")

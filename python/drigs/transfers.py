"""Lets the package's `drigs` program move files. It uses the controllers' gRPC port, which the client learns over HTTP."""

from __future__ import annotations

import contextlib
import json
import os
import re
import subprocess
from collections.abc import Collection, Mapping, Sequence
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

from drigs import program
from drigs.errors import DrigsError, Unreachable, of_status, warn
from drigs.login import present_user
from drigs.transport import Transport, is_loopback

#: Seconds in which the program must reach a controller, and in which it must clean up after an interruption.
CONNECT_TIMEOUT, CLEANUP_TIMEOUT = 3, 10
#: The HTTP status for each general `reason` of the program, and for the exit code of a specific one.
STATUS_OF_REASON = {"INVALID": 400, "DENIED": 403, "NOT_FOUND": 404, "CONFLICT": 409, "OVERLOADED": 429, "INTERNAL": 500}
STATUS_OF_CODE = {1: 409, 2: 400, 3: 404, 4: 503, 5: 403}
#: Replaces the flags in the program's messages with the arguments of this client.
WORDING = {
    "^files: ": "",
    "add --files ": "add to `files`: ",
    "to --files": "to `files`",
    " --files ": ", ",
    "add -e PYTHONPATH=(.*)": r"submit with env={'PYTHONPATH': '\1'}",
    "--dry-run shows why": "see its .drigsignore files",
    "add --overwrite": "pass overwrite=True",
}


class Transfers:
    def __init__(self, transport: Transport) -> None:
        self._transport = transport
        #: The program's connection variables, and the state of the login for which they were found.
        self._settings: tuple[object, dict[str, str]] = None, {}

    def is_direct(self) -> bool:
        """Whether the program is there and reaches the cluster. Otherwise files travel over HTTP, as tar archives."""
        if program.own() is None:
            return False
        saved = self._transport.saved
        state = set(self._transport.urls), saved and saved.cluster and saved.cluster.header()
        if self._settings[0] != state:
            self._settings = state, self._connect()
        return bool(self._settings[1])

    def run(self, *words: str, request: object = None, reported: Collection[str] = ()) -> Any:
        """Returns the JSON result of a command, and passes on its warnings, except those already `reported`."""
        deadline = round(min(max(self._transport.patience, CONNECT_TIMEOUT), 86400))
        result = _run([f"--deadline={deadline}s", *words], self._settings[1], request, reported)
        if not (error := result.get("error")):
            return result
        if error["reason"] == "UNAVAILABLE":
            self._settings = None, self._settings[1]
            # Raises `Unavailable` if the cause is that the cluster has no leader.
            self._transport.read("GET", "/v1/queues", patience=0)
        raise _exception(error["reason"], error["exit_code"], _reworded(error["detail"]))

    def download(self, *words: str, reported: Collection[str] = ()) -> None:
        """Like `run`, but raises `OSError` for a failure of the local disk."""
        try:
            self.run(*words, reported=reported)
        except DrigsError as error:
            if kept := re.search("kept your different .*", str(error), re.DOTALL):
                raise FileExistsError(kept[0].replace("`", "'")) from None
            if str(error).startswith("only workers have"):
                raise _exception("CONFLICT", 1, str(error)) from None
            if "exists in the destination and is not a" in str(error):
                raise FileExistsError(str(error)) from None
            if not isinstance(error, Unreachable) and (local := re.search(r"^cannot write.* \(os error (\d+)\)", str(error))):
                raise OSError(int(local[1]), str(error)) from None
            raise

    def _connect(self) -> dict[str, str]:
        """Returns the variables with which the program reaches the cluster that answers over HTTP, if there are any."""
        transport = self._transport
        cluster, _, is_relayed = transport.read("GET", "/v1/cluster")
        # An older controller does not accept all that the program uploads.
        if is_relayed or any(_release(it["version"]) < _release(program.version()) for it in cluster["members"] if it.get("version")):
            return {}
        url = urlsplit(transport.urls[0])
        is_encrypted, host = url.scheme == "https", url.hostname or ""
        addresses = [it["address"] for it in cluster["members"]]
        if is_encrypted and not is_loopback(host):
            addresses = [f"{url.netloc.removesuffix(f':{url.port}')}:{_port(it)}" if is_loopback(_host(it)) else it for it in addresses]
        elif not is_encrypted:
            addresses = [it for it in addresses if any(_has_same_owner(it, url) for url in transport.urls)]
        if not addresses:
            return {}
        settings = {
            "DRIGS_CONTROLLERS": ",".join(addresses),
            "DRIGS_TOKEN": transport.token,
            "DRIGS_TLS": "on" if is_encrypted else "off",
            "DRIGS_TLS_CA": transport.ca if is_encrypted else None,
            "DRIGS_PROXY": transport.proxy.url if transport.proxy else None,
        }
        variables = {name: it for name, it in settings.items() if it}
        found = _run([f"--deadline={CONNECT_TIMEOUT}s", "cluster", "status"], variables)
        if found.get("cluster_id") == cluster["cluster_id"]:
            return variables
        cause = "another cluster answers there" if "cluster_id" in found else found["error"]["detail"]
        warn(f"files go over HTTP, which is slower, because the `drigs` program cannot use {', '.join(addresses)}: {cause}")
        return {}


def _run(words: Sequence[str], variables: Mapping[str, str], request: object = None, reported: Collection[str] = ()) -> Any:
    """Returns the program's JSON document, which has an `error` if the command failed."""
    # The user's own settings may belong to another cluster.
    env = {name: it for name, it in os.environ.items() if not name.startswith("DRIGS_")}
    env |= {**variables, "DRIGS_CONFIG": os.devnull, "USER": present_user() or ""}
    if (path := program.own()) is None:
        raise DrigsError("the `drigs` program of this package was removed or replaced; restart Python")
    pipe = subprocess.PIPE
    with subprocess.Popen([path, "--output=json", *words], env=env, stdin=pipe, stdout=pipe, stderr=pipe) as child:
        try:
            output, messages = child.communicate(json.dumps(request, ensure_ascii=False).encode(errors="replace"))
        except BaseException:
            # SIGTERM lets it remove the files of a partial download.
            child.terminate()
            with contextlib.suppress(subprocess.TimeoutExpired):
                child.wait(CLEANUP_TIMEOUT)
            child.kill()
            raise
    text = messages.decode(errors="replace")
    try:
        result = json.loads(output)
    except ValueError:
        raise DrigsError(f"{path} ended with status {child.returncode}: {text.strip()}") from None
    error = result.get("error")
    for message in re.findall("(?m)^drigs: (?:warning: )?(.*)", text.rpartition("drigs: " + error["detail"])[0] if error else text):
        if message not in reported:
            warn(_reworded(message))
    return result


def _exception(reason: str, code: int, detail: str) -> DrigsError:
    if reason == "UNAVAILABLE":
        return Unreachable(detail)
    if reason in ("FAILED", "INTERRUPTED"):
        return DrigsError(detail)
    error = of_status(STATUS_OF_REASON.get(reason) or STATUS_OF_CODE.get(code, 500), detail, 0)
    error.reason = None if reason in STATUS_OF_REASON else reason
    return error


def _reworded(message: str) -> str:
    for pattern, replacement in WORDING.items():
        message = re.sub(pattern, replacement, message)
    return message


def _has_same_owner(address: str, url: str) -> bool:
    """Whether the server at `url` also has `address`. Without TLS, nothing else keeps the token from a stranger.

    A local URL may be a tunnel, and the address then another account's port.
    """
    parts = urlsplit(url)
    if not (is_loopback(parts.hostname or "") and is_loopback(_host(address))):
        return parts.hostname == _host(address)
    table = "".join(it.read_text() for it in map(Path, ("/proc/net/tcp", "/proc/net/tcp6")) if it.exists())
    http, grpc = (set(re.findall(rf":{port:04X} 0+:0000 0A \S+ \S+ \S+ +(\d+)", table)) for port in (parts.port or 80, _port(address)))
    return len(http) == 1 and http == grpc


def _host(address: str) -> str:
    return urlsplit(f"//{address}").hostname or ""


def _port(address: str) -> int:
    return int(address.rpartition(":")[2])


def _release(version: str) -> list[int]:
    return [int(it) for it in re.findall(r"\d+", version)[:2]]

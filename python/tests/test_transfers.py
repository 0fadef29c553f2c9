"""File selection, downloads from a faulty controller, and connections through a proxy."""

from __future__ import annotations

import io
import os
import socket
import tarfile
import tempfile
import unittest
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from unittest import mock

import drigs
from drigs.download import extract
from drigs.proxy import is_direct
from drigs.selection import Selection
from drigs.upload import Upload


def member(name: str, link: str = "", size: int = 0) -> bytes:
    header = tarfile.TarInfo(name)
    header.type, header.linkname, header.size = tarfile.SYMTYPE if link else tarfile.REGTYPE, link, size
    return header.tobuf()


class Transfers(unittest.TestCase):
    def test_a_refused_download_changes_nothing(self) -> None:
        with tempfile.TemporaryDirectory() as root:
            dest = Path(root, "dest")
            dest.mkdir()
            (dest / "keep").write_text("old")
            (dest / "up").symlink_to("..")
            for bad in [
                member("../../escaped"),
                member(f"{root}/escaped"),
                member("a", root),
                member("a/b", "../.."),
                member("a", ".") + member("b", "a/.."),
                member("a", ".") + member("a/b", ".."),
                member("up/escaped"),
                member("truncated", size=5000),
            ]:
                with self.assertRaises((drigs.DrigsError, FileExistsError)):
                    extract(io.BytesIO(member("keep") + bad + bytes(1024)), dest)
                self.assertEqual((os.listdir(root), sorted(os.listdir(dest))), (["dest"], ["keep", "up"]))
                self.assertEqual((dest / "keep").read_text(), "old")

    def test_a_download_keeps_times_modes_holes_and_empty_directories(self) -> None:
        sparse = bytes(1 << 20) + b"x" + bytes(3 << 20)
        modes = {"empty": 0o770, "sealed": 0o500, "sealed/key": 0o400, "setuid": 0o4775, "sparse": 0o666, "private": 0o666}
        stream = io.BytesIO()
        with tarfile.open(fileobj=stream, mode="w") as archive:
            for name, mode in modes.items():
                header = tarfile.TarInfo(name)
                header.type = tarfile.DIRTYPE if name in ("empty", "sealed") else tarfile.REGTYPE
                header.mode, header.size, header.pax_headers = mode, len(sparse) * (name == "sparse"), {"mtime": "1600000000.123456789"}
                archive.addfile(header, io.BytesIO(sparse))
        self.addCleanup(os.umask, os.umask(0o027))
        without_modes = {"empty": 0o750, "sealed": 0o750, "sealed/key": 0o640, "setuid": 0o750, "sparse": 0o640}
        for has_modes, expected in (True, modes | {"setuid": 0o775}), (False, without_modes):
            with tempfile.TemporaryDirectory() as root:
                Path(root, "private").touch(0o600)
                extract(io.BytesIO(stream.getvalue()), Path(root), has_modes=has_modes)
                found = {name: Path(root, name).stat() for name in modes}
                self.assertEqual({name: it.st_mode & 0o7777 for name, it in found.items()}, expected | {"private": 0o600})
                self.assertEqual({it.st_mtime_ns for it in found.values()}, {1_600_000_000_123_456_789})
                self.assertEqual(Path(root, "sparse").read_bytes(), sparse)
                self.assertLess(found["sparse"].st_blocks * 512, 1 << 20)

    def test_ignored_files_and_venvs_are_left_out(self) -> None:
        with tempfile.TemporaryDirectory() as root:
            for name in ".env a.pyc best.pt data/x last.pt src/data/x src/logs/x venv/pyvenv.cfg".split():
                Path(root, name).parent.mkdir(parents=True, exist_ok=True)
                Path(root, name).touch()
            Path(root, ".gitignore").write_text(".*\r\n*.py[cod]\n/data\nlogs/\n*.pt\n!best.pt\n")
            with self.assertWarnsRegex(UserWarning, "virtual environment"):
                data = b"".join(Upload.of(Selection([root])))
            with tarfile.open(fileobj=io.BytesIO(data)) as archive:
                self.assertEqual([name.partition("/")[2] for name in archive.getnames()], ["best.pt", "src/data/x"])

    def test_requests_go_through_the_proxy(self) -> None:
        def serve(listener: socket.socket) -> list[bytes]:
            requests = []
            with listener.accept()[0] as stream, stream.makefile("rb") as lines:
                for body in b"", b"[]":
                    requests.append(b"".join(iter(lambda: lines.readline() or b"\r\n", b"\r\n")))
                    stream.sendall(b"HTTP/1.0 200 OK\r\n\r\n" + body)
            return requests

        with socket.create_server(("127.0.0.1", 0)) as listener, ThreadPoolExecutor() as pool:
            listener.settimeout(60)
            address = f"127.0.0.1:{listener.getsockname()[1]}"
            served = pool.submit(serve, listener)
            with mock.patch.dict(os.environ, {"DRIGS_PROXY": f"http://a:b%40@{address}"}, clear=True):
                self.assertEqual(drigs.Client(address, "token").services(), [])
            connect, request = (text.decode() for text in served.result())
        self.assertEqual(connect, f"CONNECT {address} HTTP/1.1\r\nHost: {address}\r\nProxy-Authorization: Basic YTpiQA==\r\n")
        self.assertRegex(request, "(?s)^GET /v1/services .*Bearer token")

    def test_no_proxy_matches_domains_and_networks(self) -> None:
        with mock.patch.dict(os.environ, {"NO_PROXY": ".lab.example, 10.0.0.0/8"}):
            hosts = ["a.lab.example", "10.1.2.3", "slab.example", "192.0.2.1"]
            self.assertEqual([is_direct(host) for host in hosts], [True, True, False, False])

"""Transfers through the `drigs` program, and their equality with those of a wheel without it."""

from __future__ import annotations

import asyncio
import contextlib
import os
import random
import signal
import socket
import subprocess
import sys
import tempfile
import unittest
import warnings
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any
from unittest import mock

import drigs
import local
from drigs import program, transfers
from drigs_testing import DRIGS, TIMEOUT, reserved_address
from fake import Fake
from test_selection import SEEDS, git, grow, write

ROUTES = "program", "program over HTTP", "Python"


def snapshot(top: str, has_times: bool = True) -> dict[str, object]:
    def describe(path: Path) -> object:
        if path.is_symlink():
            return os.readlink(path)
        status = path.stat()
        return oct(status.st_mode), path.is_file() and (hash(path.read_bytes()), has_times and status.st_mtime_ns)

    return {str(it.relative_to(top)): describe(it) for it in Path(top).rglob("*")}


class Program(unittest.TestCase):
    maxDiff = None

    def setUp(self) -> None:
        self.cluster = local.controller().environment
        self.top = Path(self.enterContext(tempfile.TemporaryDirectory())).resolve()
        env = {"PATH": os.environ["PATH"], "DRIGS_BIN": str(DRIGS), "HOME": str(self.top), "GIT_CONFIG_NOSYSTEM": "1"}
        self.enterContext(mock.patch.dict(os.environ, env, clear=True))
        self.enterContext(contextlib.chdir(self.top))
        self.client = drigs.Client(self.cluster["DRIGS_URL"], self.cluster["DRIGS_TOKEN"])

    @contextlib.contextmanager
    def route(self, name: str) -> Iterator[None]:
        """Also makes sure that the other routes are not taken."""
        patches: dict[str, list[Any]] = {
            "program": [mock.patch(f"drigs.client.{it}", side_effect=AssertionError) for it in ("extract", "Client._post_files")],
            "program over HTTP": [mock.patch.object(self.client._transfers, "is_direct", return_value=False)],
            "Python": [mock.patch.dict(os.environ, DRIGS_BIN=str(self.top / "none"))],
        }
        with contextlib.ExitStack() as stack:
            for patch in patches[name]:
                stack.enter_context(patch)
            yield

    def finish(self, script: str, **settings: Any) -> drigs.Job:
        return self.client.wait(self.client.submit(["sh", "-ec", script], export="NONE", **settings), TIMEOUT, check=True)

    def wrap(self, script: str) -> None:
        """Makes the program a shell script that runs `script` before the real one, unless it is asked for its version."""
        path = self.top / "wrapper"
        path.write_text(f'#!/bin/sh\n[ "$1" = -V ] || {{ {script}\n}}\nexec {DRIGS} "$@"\n')
        path.chmod(0o755)
        os.environ["DRIGS_BIN"] = str(path)

    def test_all_routes_move_a_generated_project_alike(self) -> None:
        for seed in range(SEEDS):
            rng, project = random.Random(seed), self.top / f"{seed}/project"
            project.mkdir(parents=True)
            os.chdir(project)
            for index in range(4):
                grow(rng, project / str(index), 2, has_clones=False)
            write({"venv/pyvenv.cfg": "", "venv/a": "", ".drigsignore": "/3/a*\n/big", "big": "", "../outside/a": "a"})
            for file in sorted(it for it in project.rglob("*") if it.is_file() and not it.name.endswith("ignore")):
                file.write_bytes(rng.randbytes(rng.choice([0, 1, 700, 5000, 200_000])))
                file.chmod(rng.choice([0o600, 0o644, 0o755]))
                os.utime(file, ns=(0, rng.randrange(10**18, 15 * 10**17)))
            Path("empty/inner").mkdir(parents=True)
            Path("link").symlink_to(project.parent / "outside/a")
            for words in [["init"], ["add", "0"], ["commit", "--allow-empty", "-m", "one"]] * (seed % 2):
                git(*words)
            found = []
            for index, route in enumerate(ROUTES):
                out = f"../{index}"
                with self.route(route), warnings.catch_warnings(action="ignore"):
                    job = self.finish("mkdir -m 750 new; printf x >new/a", files=[".", "../outside"], artifacts=".")
                    self.client.download(job, directory=f"{out}/all")
                    self.client.download(job, "new/.", f"{out}/one")
                    self.client.download(job, "new/a", f"{out}/one")
                    self.client.download_code(job, f"{out}/code")
                    dataset = self.client.create_dataset(f"set-{seed}-{index}", "0")
                    self.client.download_dataset(dataset.name, f"{out}/set")
                origin = {key: str(it) for key, it in self.client.job(job).spec.more.items() if key.startswith(("git_", "files_left_out"))}
                times = {name: it for name, it in snapshot(f"{out}/all").items() if not name.startswith("new")}
                found.append({*origin.items(), *times.items(), *snapshot(out, has_times=False).items(), (dataset.owner, dataset.version)})
                with self.subTest(seed=seed, route=route):
                    self.assertEqual((times["link"], {"venv", "big"} & times.keys()), ("outside/a", set()))
                    self.assertEqual(("big" in origin["files_left_out"], "git_commit" in origin), (True, seed % 2 == 1))
                    self.assertEqual(found[-1], found[0])

    def test_all_routes_raise_the_same_errors(self) -> None:
        write("project/out/a taken/out")
        os.chdir("project")
        job = self.finish("true", files=".", artifacts="out")
        os.symlink("/etc", "external")
        stranger = drigs.Client(self.cluster["DRIGS_URL"], "wrong")
        for route in ROUTES:
            for kind, call, *arguments in [
                (FileNotFoundError, self.client.upload, "none"),
                (FileNotFoundError, self.client.create_dataset, "set", "none"),
                (drigs.Invalid, self.client.upload, "."),
                (drigs.Invalid, self.client.create_dataset, "No Name", "out"),
                (drigs.Invalid, self.client.create_dataset, "set", "."),
                (drigs.Denied, stranger.upload, "out"),
                (drigs.NotFound, self.client.download, job, "none", "new"),
                (drigs.NotFound, self.client.download_dataset, "none", "new"),
                (FileExistsError, self.client.download, job, "out", "../taken"),
            ]:
                with self.subTest(route=route, arguments=arguments), self.route(route):
                    self.assertRaises(kind, call, *arguments)
        self.assertFalse(os.path.exists("new"))

    def test_text_and_events_give_the_same_lines(self) -> None:
        rng = random.Random(0)
        pieces = [b"\n", b"\n", b"\n\n", b"\r", b"\r\n", b" ", b"data: ", b"event: end", b":", b"\xff", "é\u2028\x0c".encode(), b"a" * 90]
        Path("text").write_bytes(b"".join(rng.choices(pieces, k=40_000)) + b"b" * 200_000 + b"\nlast")
        job = self.finish("cat text", files="text")
        expected = [it.rstrip(b"\r").split(b"\r")[-1].decode(errors="replace") for it in Path("text").read_bytes().split(b"\n")]

        async def read() -> list[str]:
            return [it async for it in drigs.AsyncClient(self.cluster["DRIGS_URL"], self.cluster["DRIGS_TOKEN"]).logs(job)]

        self.assertTrue(list(self.client.logs(job)) == list(self.client.logs(job, follow=True)) == asyncio.run(read()) == expected)
        with mock.patch("drigs.client.is_relayed", return_value=True):
            self.assertTrue(list(self.client.logs(job)) == expected)

    def test_text_goes_on_where_it_broke_off(self) -> None:
        chunked = {"Transfer-Encoding": "chunked"}
        cut, whole = (200, "6\r\none\ntw\r\n", chunked), (200, "2\r\non\r\n7\r\ne\ntwo\n3\r\n0\r\n\r\n", chunked)
        with Fake(cut, whole) as fake, mock.patch("drigs.client.is_relayed", return_value=False):
            self.assertEqual(list(drigs.Client(fake.url).logs("7")), ["one", "two", "3"])

    def test_the_program_gets_only_this_clients_settings_and_no_token_as_an_argument(self) -> None:
        """sgl-project/sglang#36346, mem0ai/mem0#4998."""
        write({"a": "", ".config/drigs/config.yaml": "no-such-key: 1"})
        os.environ.update(DRIGS_CONTROLLERS="127.0.0.1:1", DRIGS_TOKEN_FILE="none", DRIGS_TLS_CA="none", DRIGS_TLS="on")
        self.wrap(f'echo "$@" >>{self.top}/arguments')
        with self.route("program"):
            self.client.upload("a")
        self.assertIn("python-upload", arguments := Path("arguments").read_text())
        self.assertNotIn(self.cluster["DRIGS_TOKEN"], arguments)

    def test_only_the_program_of_this_package_is_used(self) -> None:
        """astral-sh/ruff#23402, businho/pytest-ruff#21, microsoft/playwright-python#2449."""
        self.wrap("true")
        self.assertIsNotNone(program.own())
        Path("wrapper").write_text("#!/bin/sh\necho drigs 0.1.0\n")
        self.assertIsNone(program.own())
        del os.environ["DRIGS_BIN"]
        os.mkdir("bin")
        os.symlink(DRIGS, "bin/drigs")
        os.environ["PATH"] = str(self.top / "bin")
        self.assertNotEqual(program.own(), str(self.top / "bin/drigs"))
        for packages in self.top, self.top / "lib/python3.12/site-packages":
            with mock.patch.object(program, "__file__", str(packages / "drigs/program.py")):
                self.assertEqual(program.own(), str(self.top / "bin/drigs"))

    def test_threads_can_look_for_the_program_at_once(self) -> None:
        """The first call of `sysconfig` loads a module. Meanwhile, other threads got half of its settings."""
        script = """if True:
            import sys, sysconfig, time
            from concurrent.futures import ThreadPoolExecutor
            class SlowImports:
                def find_spec(name, *_):
                    time.sleep(0.2 * name.startswith("_sysconfigdata"))
            sys.meta_path.insert(0, SlowImports)
            from drigs import program
            list(ThreadPoolExecutor(4).map(lambda _: program.own(), range(4)))
        """
        subprocess.run([sys.executable, "-S", "-c", script], env={"PYTHONPATH": str(Path(drigs.__file__).parents[1])}, check=True)

    def test_a_failure_of_the_program_is_raised_whatever_it_prints(self) -> None:
        """HKUDS/OpenHarness#204, zeek/btest#88: a full pipe or invalid UTF-8 made the caller hang."""
        write("a")
        self.client.upload("a")
        self.wrap(r"head -c 300000 /dev/zero | tr '\0' '\377' >&2; kill -9 $$")
        with self.route("program"):
            self.assertRaisesRegex(drigs.DrigsError, "ended with status -9", self.client.upload, ["a"] * 20_000)

    def test_any_name_works_and_threads_share_a_client(self) -> None:
        names = ["-", "--help", "%41", "a\nb", "\udcff", "é"]
        write({f"\udcfe/{it}": it.encode(errors="replace").hex() for it in names})
        os.chdir("\udcfe")
        with self.route("program"), ThreadPoolExecutor() as pool:
            uploads = list(pool.map(self.client.upload, names))
            os.chdir(self.top)
            for name, files in zip(names, uploads, strict=True):
                self.client.download_code(self.client.submit("true", files=files, extra={"hold": True}, name="held"), name)
                self.assertEqual(snapshot(name).keys(), {name})
        for job in self.client.jobs(name="held", active=True):
            self.client.cancel(job)

    def test_an_interruption_ends_the_program(self) -> None:
        """treeverse/lakeFS#9805: a signal to Python alone left the program running, or gave it no time to clean up."""
        self.wrap("trap 'kill $!; touch cleaned; exit' TERM; sleep 60 & sleep 0.5; kill -INT $PPID; wait")
        code = "import drigs, signal; signal.signal(signal.SIGINT, signal.default_int_handler); drigs.Client().upload('.')"
        env = {**os.environ, **self.cluster, "PYTHONPATH": str(Path(drigs.__file__).parent.parent)}
        done = subprocess.run([sys.executable, "-c", code], env=env, capture_output=True, timeout=TIMEOUT)
        self.assertEqual((done.returncode, os.path.exists("cleaned")), (-signal.SIGINT, True), done.stderr)

    def test_a_closed_grpc_port_causes_one_warning(self) -> None:
        write("a")
        self.wrap(f"DRIGS_CONTROLLERS={self.enterContext(reserved_address())}")
        with warnings.catch_warnings(record=True, action="always", category=UserWarning) as caught:
            self.assertEqual([self.client.upload("a").entries for _ in range(2)], [1, 1])
        self.assertEqual([(str(it.message)[:18], it.filename) for it in caught], [("files go over HTTP", __file__)])

    def test_a_plain_token_goes_only_to_the_server_of_the_url(self) -> None:
        with socket.create_server(("127.0.0.1", 0)) as tunnel:
            url = f"http://localhost:{tunnel.getsockname()[1]}"
            self.assertTrue(transfers._has_same_owner(self.cluster["DRIGS_CONTROLLERS"], url))
            self.assertFalse(transfers._has_same_owner(self.enterContext(reserved_address()), url))
            self.assertFalse(transfers._has_same_owner("ctl:7070", url))
        self.assertFalse(transfers._has_same_owner(self.cluster["DRIGS_CONTROLLERS"], "http://ctl:8000"))
        self.assertTrue(transfers._has_same_owner("ctl:7070", "http://ctl:8000"))

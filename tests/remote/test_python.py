"""Files, artifacts, secrets and services through HTTP and the Python client."""

import asyncio
import gzip
import importlib
import io
import json
import os
import ssl
import subprocess
import sys
import tarfile
import tempfile
import urllib.error
import urllib.request
from pathlib import Path
from unittest import mock

from cluster import ClusterTest
from drigs_testing import DRIGS, ROOT, TIMEOUT

sys.path.insert(0, str(ROOT / "python"))
drigs = importlib.import_module("drigs")


def archive(name, **fields):
    """Returns a tar archive with one header and no contents."""
    header = tarfile.TarInfo(name)
    for field, value in fields.items():
        setattr(header, field, value)
    return header.tobuf() + bytes(1024)


class Python(ClusterTest):
    options = {"tls": True}

    @classmethod
    def setUpClass(cls):
        super().setUpClass()
        cls.token = cls.cluster.token("alice")
        cls.url = next(it.url for it in cls.cluster.controllers if it is not cls.cluster.leader())
        cls.client = drigs.Client(cls.url, cls.token, ca=cls.cluster.ca)

    def setUp(self):
        self.addCleanup(os.chdir, os.getcwd())
        os.chdir(tempfile.mkdtemp(dir=self.cluster.dir))

    def http(self, url, data=None):
        headers = {"Authorization": f"Bearer {self.token}", **({"Accept-Encoding": "gzip"} if "download" in url else {})}
        https = urllib.request.HTTPSHandler(context=ssl.create_default_context(cafile=self.cluster.ca))
        opener = urllib.request.build_opener(urllib.request.ProxyHandler({}), https)
        try:
            response = opener.open(urllib.request.Request(url, data, headers), timeout=TIMEOUT)
        except urllib.error.HTTPError as error:
            response = error
        with response:
            return response.status, response.headers, response.read()

    def finish(self, script, **settings):
        return self.client.wait(self.client.submit(["sh", "-ec", script], export="NONE", **settings), TIMEOUT, check=True)

    def test_a_pipeline_with_files_inputs_and_a_secret(self):
        data = os.urandom(6 << 20)
        Path("data").write_bytes(data)
        self.client.set_secret("WORD", "a secret word")
        first = self.finish('mkdir out; cp data out; echo "$WORD" >out/word', files=".", artifacts="out", secrets="WORD")
        second = self.finish(f"mv inputs/{first}/out .; ln -s data out/link", inputs=first, artifacts=[Path("out")])
        listed = [(it.path, it.size_bytes) for it in self.client.artifacts(second) if it.type == "file"]
        self.assertEqual(listed, [("out/data", len(data)), ("out/word", 14)])
        self.assertEqual(self.client.read_artifact(second, "out/word"), b"a secret word\n")
        self.assertRaises(IsADirectoryError, self.client.read_artifact, second, "out")
        self.assertRaises(drigs.NotFound, self.client.download, second, "none")
        self.assertRaises(drigs.Invalid, self.client.download, second, "../out")
        asyncio.run(drigs.AsyncClient(self.url, self.token, ca=self.cluster.ca).download(second, "out", "results"))
        self.assertTrue(Path("results/out/link").read_bytes() == data)
        self.assertEqual(self.client.secrets(), ["WORD"])
        for _ in range(2):
            self.client.delete_secret("WORD")
        self.assertEqual(self.client.secrets(), [])

    def test_handles_and_artifacts_are_useless_to_others(self):
        Path("private").write_text("private")
        files = self.client.upload("private")
        job = self.finish("true", files=files, artifacts="private")
        other = drigs.Client(self.url, self.cluster.token("bob"), ca=self.cluster.ca)
        self.assertRaises(drigs.Conflict, other.submit, "true", files=files)
        self.assertRaises(drigs.Denied, other.read_artifact, job, "private")
        self.assertRaises(drigs.Denied, list, other.artifacts(job))
        viewer = drigs.Client(self.url, self.cluster.token("carol", "viewer"), ca=self.cluster.ca)
        self.assertRaises(drigs.Denied, viewer.upload, "private")

    def test_a_refusal_arrives_during_a_large_upload(self):
        Path("huge").touch()
        os.truncate("huge", 3 << 30)
        self.assertRaisesRegex(drigs.Invalid, "limit of 2G in total after adding `huge`", self.client.upload, ".")

    def test_archives_of_gnu_tar_run_and_download_as_attachments(self):
        name = "é" * 80 + '".html'
        Path(name).write_text("<script></script>" * 10)
        Path("empty").mkdir()
        handles = set()
        for kind in "gnu", "pax":
            status, _, body = self.http(f"{self.url}/v1/files", subprocess.check_output(["tar", "-c", "--format", kind, "."]))
            self.assertEqual(status, 201, body)
            handles.add(json.loads(body)["handle"])
        (handle,) = handles
        url = f"{self.url}/v1/jobs/{self.finish('true', extra={'files_handle': handle}, artifacts='.')}/artifacts"
        pages = [json.loads(self.http(f"{url}?limit=1&offset={offset}")[2]) for offset in (0, 1)]
        self.assertEqual([(page["artifacts"][0]["path"], page["next_offset"]) for page in pages], [("empty", 1), (name, None)])
        _, headers, body = self.http(f"{url}/download?path={urllib.request.quote(name)}")
        self.assertEqual((headers["Content-Type"], headers["Content-Length"]), ("application/octet-stream", "170"))
        self.assertRegex(headers["Content-Disposition"], r"^attachment; filename=\"_+\.html\"; filename\*=UTF-8''%C3%A9")
        self.assertIn("sandbox", headers["Content-Security-Policy"])
        self.assertEqual(body, Path(name).read_bytes())
        with tarfile.open(fileobj=io.BytesIO(self.http(f"{url}/download")[2])) as downloaded:
            self.assertEqual(downloaded.getnames(), ["empty", name])

    def test_bad_archives_are_refused(self):
        for data, expected in [
            (archive("../a"), "points outside the directory"),
            (archive(os.path.abspath("a")), "points outside the directory"),
            (archive("a", type=tarfile.SYMTYPE, linkname="../b"), "points outside the directory"),
            (archive("a", type=tarfile.LNKTYPE, linkname="b"), "hard link"),
            (archive("a", type=tarfile.CHRTYPE), "not a file"),
            (archive("a", size=1 << 40), "limit of 2G"),
            (archive("a", size=5000), "truncated"),
            (archive("a" * (1 << 20)), "header exceeds"),
            (gzip.compress(archive("a")), "gzip format"),
            (b"text" * 500, "not a valid tar archive"),
            (b"", "truncated"),
        ]:
            status, _, body = self.http(f"{self.url}/v1/files", data)
            self.assertEqual(status, 400, body)
            self.assertIn(expected, json.loads(body)["detail"])

    def test_a_service_answers_at_its_url(self):
        Path("index.html").write_text("hello")
        job = self.client.submit("python3 -m http.server 9000", files=".", service="site", port=9000, export="NONE")
        service = self.client.wait_for_service("site", TIMEOUT)
        self.assertEqual((service.jobs, self.http(service.urls[0])[2]), ([job], b"hello"))
        self.assertRaises(drigs.NotFound, self.client.wait_for_service, "none")

    def test_the_client_uses_the_saved_login(self):
        printed = self.cluster.drigs("token", "create", "--user", "dave", "--role", "user").stderr
        env = {"HOME": os.getcwd()}
        login = next(word for word in printed.split() if word.startswith("drigs1_"))
        subprocess.run([DRIGS, "login", login], env=env, capture_output=True, check=True, timeout=TIMEOUT)
        with mock.patch.dict(os.environ, env, clear=True):
            client = drigs.Client()
            self.assertEqual(client.job(client.submit("true")).user, "dave")
            self.assertRaises(drigs.Denied, drigs.Client(self.url, ca=self.cluster.ca).status)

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
import warnings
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

    def test_a_download_keeps_edits_to_uploaded_files(self) -> None:
        Path("src").mkdir()
        for array, top in ({}, Path("src")), ({"extra": {"array": "0-1"}}, Path("1/src")):
            for name in "changed", "edited", "same":
                Path("src", name).write_text("uploaded")
            job = self.finish("printf job >src/changed", files="src", artifacts="src", **array)
            self.client.download(job, "src")
            for name in "changed", "edited":
                (top / name).write_text("local")
            with self.assertRaisesRegex(FileExistsError, f"kept your different '{top}/edited', because"):
                self.client.download(job, "src")
            self.assertEqual([(top / it).read_text() for it in ("changed", "edited")], ["job", "local"])
            self.client.download(job, "src", overwrite=True)
            self.assertEqual((top / "edited").read_text(), "uploaded")
        Path("src/edited").write_text("local")
        self.assertRaises(FileExistsError, self.client.download_code, job, ".")
        self.assertEqual(Path("src/edited").read_text(), "local")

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

    def test_a_download_warns_of_what_it_omits_as_cp_does(self):
        script = """mkdir out; touch other; [ $DRIGS_TASK_ID = 1 ] && rmdir out && exit
            [ $DRIGS_ATTEMPT = 2 ] || { echo 1 >out/best.pt; exit 1; }; touch out/last.pt; ln -s ../other out/link"""
        job = self.finish(script, files=self.client.upload("."), artifacts=".", extra={"retry": 1, "array": "0-1"})
        with warnings.catch_warnings(record=True, action="always", category=UserWarning) as caught:
            self.client.download(job, "out", "got")
            self.client.download(f"{job}.0", "out", "first", attempt=1)
        self.assertEqual([it.as_posix() for it in sorted(Path("got").rglob("*"))], ["got/0", "got/0/out", "got/0/out/last.pt"])
        printed = self.cluster.drigs("cp", "--from", "store", f"{job}:out", "copied", token=self.token).stderr.splitlines()
        self.assertEqual([str(it.message) for it in caught], [it.removeprefix("drigs: ").removeprefix("warning: ") for it in printed])
        self.assertEqual(len(caught), 3, printed)
        self.assertWarnsRegex(UserWarning, "attempt 1 of job", list, self.client.artifacts(job))
        self.assertWarnsRegex(UserWarning, "attempt 1 of job", self.client.submit, "true", inputs=job, export="NONE")
        self.assertWarnsRegex(UserWarning, "attempt 1 of job", self.client.create_dataset, "last", from_job=f"{job}.0:out/last.pt")

    def test_a_run_is_found_read_shared_and_resumed(self):
        script = """n=$(($(cat $DRIGS_CHECKPOINT_DIR/last.ckpt || echo 0) + 1)); echo $n >$DRIGS_CHECKPOINT_DIR/last.ckpt
            printf '{"step": %s, "loss": 1e-05, "lr": 2}\\n' $n 9$n >>$DRIGS_RESULTS_FILE"""
        client = drigs.AsyncClient(self.url, self.token, ca=self.cluster.ca)
        job = self.finish(script, name="trial", working_dir="/", extra={"checkpoint": {"sync": True}})
        self.assertEqual([(it.id, it.project) for it in self.client.jobs(search="LAST.ckpt trial")], [(job.id, Path.cwd().name)])
        self.assertEqual(self.client.results("trial")[0].numbers, {"step": 91, "loss": 1e-05, "lr": 2})
        (expected,) = asyncio.run(client.curves("trial", "loss"))
        self.assertEqual([(it.name, it.axis, it.steps, it.values) for it in expected.curves], [("loss", "step", [1, 91], [1e-05, 1e-05])])

        owner, other = (drigs.Client(self.url, it, ca=self.cluster.ca) for it in (self.token, self.cluster.token("fred")))
        asyncio.run(client.grant(job, "fred"))
        self.assertEqual((other.job(job).readers, other.curves(job, "loss")), (["fred"], [expected]))
        asyncio.run(client.revoke(job, "fred"))
        self.assertWarnsRegex(UserWarning, "the results are private", other.results, job)
        for read in other.curves, other.download, other.rerun, lambda job: list(other.logs(job)):
            with self.subTest(read.__name__):
                self.assertRaisesRegex(drigs.Denied, "private", read, job)

        resumed = self.client.wait(owner.rerun("trial", resume=True), TIMEOUT, check=True)
        self.assertEqual(self.client.curves(resumed, "loss")[0].curves[0].steps, [1, 2, 92])

    def test_a_failed_sweep_shows_the_error_and_output_of_the_task_that_failed(self):
        """Yelp/mrjob#396, ibm-granite/granite.build#375: the scheduler's summary hid the task's error."""
        script = "printf 'task %s\\n\\nend\\n' $DRIGS_TASK_ID; [ $DRIGS_TASK_ID = 0 ] || cat no-data"
        with self.assertRaises(drigs.JobFailed) as raised:
            self.finish(script, working_dir="/", extra={"array": "0-1"})
        job, error = raised.exception.job, "cat: no-data: No such file or directory"
        self.assertEqual(job.error_message, f"EXIT, exit code 1: {error}")
        self.assertEqual(raised.exception.output.split("\n"), [f"last output of task {job}.1:", "task 1", "", "end", error])
        with self.assertWarnsRegex(UserWarning, "is the first of 2 tasks"):
            self.assertEqual(list(self.client.logs(job)), self.cluster.drigs("logs", job.id).stdout.splitlines())

    def test_a_name_never_changes_another_job(self):
        """marin-community/marin#7478 (a prefix), gnikonorov/gowork#12 (another user), hazelcast/hazelcast-jet#1521 (an ID as a name),
        NousResearch/hermes-agent#26231 (several jobs), hazelcast/hazelcast-commandline-client#447 (no names at all).
        """
        client, other = self.client, drigs.Client(self.url, self.cluster.token("erin"), ca=self.cluster.ca)
        held = {"extra": {"hold": True, "array": "0-1"}, "export": "NONE", "artifacts": "out"}
        old, new, longer = (client.submit("true", name=name, **held) for name in ("run v1.0", "run v1.0", "run v1.0 b"))
        others, numeric = other.submit("true", name="run v1.0", **held), client.submit("true", name=old, **held)
        self.assertEqual((client.job("run v1.0").id, other.job("run v1.0").id, client.job(old).id), (new, others, old))
        self.assertEqual([it["task_id"] for it in client.tasks("run v1.0.1")], [f"{new}.1"])
        self.assertEqual({it["job_id"] for it in client.events(job="run v1.0")}, {int(new)})
        reader = client.submit("true", inputs="run v1.0.1:out", extra={"depends_on": "afterany:run v1.0 b"})
        more = client.job(reader).spec.more
        self.assertEqual(more["inputs"], [f"{new}.1:out=inputs/run v1.0.1"])
        self.assertEqual(more["depends_on"], [f"afterany:{longer}", f"afterok:{new}"])
        for change in client.cancel, client.hold, client.release, client.requeue, lambda job: client.update(job, priority=1):
            self.assertRaisesRegex(drigs.Conflict, f"such as {new}, {old}; give an ID", change, "run v1.0")
            self.assertRaisesRegex(drigs.NotFound, "no job named `run`", change, "run")
        client.cancel(old)
        self.assertRaises(drigs.Conflict, client.requeue, "run v1.0")
        client.cancel("run v1.0")
        self.assertEqual([client.job(it).status for it in (new, longer, others, numeric)], ["CANCELLED", *["PENDING"] * 3])
        self.assertRaisesRegex(drigs.JobFailed, "never started", client.wait, "run v1.0", check=True)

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
        with mock.patch("drigs.program.own", return_value=None):
            self.assertRaisesRegex(drigs.Invalid, "limit of 2G in total after adding `huge`", self.client.upload, ".")
        with mock.patch.dict(os.environ, DRIGS_BIN=str(DRIGS)):
            self.assertRaisesRegex(drigs.Invalid, "the limit is 2G.*Largest files: huge", self.client.upload, ".")

    def test_a_wheel_without_the_program_keeps_edits_and_warns_alike(self):
        with mock.patch("drigs.program.own", return_value=None):
            self.test_a_download_keeps_edits_to_uploaded_files()
            self.setUp()
            self.test_a_download_warns_of_what_it_omits_as_cp_does()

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
        login = self.cluster.json("token", "create", "--user", "dave", "--role", "user")["join"]
        env = {**self.cluster.base_env, "HOME": os.getcwd()}
        subprocess.run([DRIGS, "login", login], env=env, capture_output=True, check=True, timeout=TIMEOUT)
        with mock.patch.dict(os.environ, env, clear=True):
            client = drigs.Client()
            self.assertEqual(client.job(client.submit("true")).user, "dave")
            self.assertRaises(drigs.Denied, drigs.Client(self.url, ca=self.cluster.ca).status)

"""What the client sends for projects, reruns and datasets. `tests/remote` runs them on real clusters."""

from __future__ import annotations

import contextlib
import io
import json
import subprocess
import tarfile
import tempfile
import unittest
from pathlib import Path
from typing import Any

import drigs
from drigs.spec import parse_workload_spec
from fake import Fake, Request

UPLOADED = (201, {"handle": "h", "entries": 1, "size_bytes": 1})
SUBMITTED = (201, {"job_id": "7"})
CREATED = (201, {"owner": "ann", "name": "d", "version": 1, "source": "", "shared": False, "created_at": "2026-01-31T12:00:00Z"})


def names(upload: Request) -> list[str]:
    with tarfile.open(fileobj=io.BytesIO(upload.body)) as archive:
        return archive.getnames()


def body(request: Request) -> Any:
    return json.loads(request.body)


class Projects(unittest.TestCase):
    def setUp(self) -> None:
        self.enterContext(contextlib.chdir(self.enterContext(tempfile.TemporaryDirectory())))
        Path("train.py").touch()
        Path(".gitignore").write_text("*.lock\n*.txt\n")
        script = "git init -q; git add .; git -c user.name=a -c user.email=a@example.org commit -qm first; git rev-parse HEAD"
        self.commit = subprocess.check_output(["sh", "-ec", script], text=True).strip()

    def test_a_job_records_its_commit_and_what_its_upload_left_out(self) -> None:
        Path("data.txt").touch()
        with Fake(UPLOADED, SUBMITTED) as fake:
            self.assertEqual(drigs.Client(fake.url).submit(["true"], files="."), "7")
        sent = body(fake.requests[1])
        self.assertEqual((sent["git_commit"], sent["git_dirty"], sent["files_left_out"]), (self.commit, False, ["data.txt"]))

    def test_a_refusal_is_raised(self) -> None:
        with Fake(UPLOADED, (400, {"detail": "unknown key `project`"})) as fake, self.assertRaisesRegex(drigs.Invalid, "`project`"):
            drigs.Client(fake.url).submit(["true"], project=True)

    def test_files_from_elsewhere_have_no_commit(self) -> None:
        with tempfile.NamedTemporaryFile() as other, Fake(UPLOADED, SUBMITTED) as fake:
            drigs.Client(fake.url).submit(["true"], files=other.name)
        self.assertNotIn("git_commit", body(fake.requests[1]))

    def test_dependency_files_are_uploaded_although_git_ignores_them(self) -> None:
        Path("bin").mkdir()
        for name in "uv.lock", "requirements.txt", "notes.txt", "bin/eval.py", "bin/eval.py.lock":
            Path(name).touch()
        with Fake(UPLOADED, SUBMITTED) as fake:
            drigs.Client(fake.url).submit("python bin/eval.py", project=True)
        self.assertEqual(names(fake.requests[0]), ".gitignore bin/eval.py bin/eval.py.lock requirements.txt train.py uv.lock".split())
        self.assertIs(body(fake.requests[1])["git_dirty"], True)

    def test_a_rerun_takes_the_arguments_of_a_submission_and_sends_only_those(self) -> None:
        changes: dict[str, Any] = {"gpus": 2, "artifacts": Path("out"), "port": 80, "project_file": Path("gpu.txt"), "memory": None}
        with Fake(SUBMITTED) as fake:
            drigs.Client(fake.url).rerun("3.1", ("python", "b.py"), env={"A": "1"}, sweep={"n": range(2)}, extra={"retry": 1}, **changes)
        expected = {
            "execution": {"entrypoint": ["python", "b.py"], "env": {"A": "1"}},
            "resources": {"gpus": 2},
            "artifacts": ["out"],
            "ports": [80],
            "project_file": "gpu.txt",
            "sweep": {"n": ["0", "1"]},
            "retry": 1,
        }
        self.assertEqual((fake.requests[0].target.split("?")[0], body(fake.requests[0])), ("/v1/jobs/3.1/rerun", expected))

    def test_a_dataset_has_ignored_files_and_empty_directories(self) -> None:
        Path("data/empty").mkdir(parents=True)
        Path("data/rows.txt").touch()
        with Fake(UPLOADED, CREATED) as fake:
            self.assertEqual(drigs.Client(fake.url).create_dataset("d", "data").version, 1)
        self.assertEqual(names(fake.requests[0]), ["empty", "rows.txt"])

    def test_a_task_can_have_no_results(self) -> None:
        with Fake((200, [{"task_id": "7.0", "status": "COMPLETED"}])) as fake:
            self.assertEqual(drigs.Client(fake.url).results("7"), [drigs.TaskResult("7.0", drigs.JobStatus.COMPLETED, {}, {})])

    def test_a_job_file_keeps_dates_and_versions_as_text(self) -> None:
        spec = parse_workload_spec("execution: {entrypoint: a}\nresolve_at: 2026-01-31\nsetup: yes\nresources: {min_cuda: 12.10}")
        job = spec.job_file()
        self.assertEqual((job["resolve_at"], job["setup"], job["resources"]["min_cuda"]), ("2026-01-31", "yes", "12.10"))

"""What the client does when controllers fail, against made-up ones."""

from __future__ import annotations

import json
import pickle
import shutil
import subprocess
import tempfile
import unittest
from unittest import mock

from drigs_testing import reserved_address
from fake import Fake

import drigs

SUBMITTED = (201, {"job_id": "7", "status": "QUEUED", "tasks": 1, "warnings": []})
JOB = {"job_id": "7", "name": "train", "status": "RUNNING"}


def problem(status: int, detail: str) -> tuple[int, dict[str, object]]:
    return status, {"type": "about:blank", "title": "no", "status": status, "detail": detail}


def task(status: str, **more: object) -> tuple[int, list[dict[str, object]]]:
    """One look at the job's only task."""
    return 200, [{"task_id": "7.0", "status": status, "attempt": 1, "started_at": "2026-01-31T12:00:00Z", "ended": None, **more}]


def nobody() -> str:
    """An address at which nobody listens."""
    return f"http://{unittest.enterModuleContext(reserved_address())}"


class Failures(unittest.TestCase):
    def test_the_next_controller_is_asked_where_one_is_gone(self) -> None:
        with Fake((200, JOB), (200, JOB)) as fake:
            client = drigs.Client([nobody(), fake.url])
            self.assertEqual(client.job("7").status, drigs.JobStatus.RUNNING)
            client.job("7")
            self.assertEqual(len(fake.requests), 2)

    def test_a_submission_is_tried_again_under_the_same_key(self) -> None:
        with Fake(None, problem(503, "no leader"), SUBMITTED) as fake:
            self.assertEqual(drigs.Client(fake.url).submit(["true"]), "7")
            keys = {request.headers["Idempotency-Key"] for request in fake.requests}
            self.assertEqual((len(fake.requests), len(keys)), (3, 1))

    def test_a_write_keeps_its_key_until_another_has_overtaken_it(self) -> None:
        with Fake(None, (503, {"detail": "late", "reason": "SUPERSEDED"}), SUBMITTED, SUBMITTED) as fake:
            client = drigs.Client(fake.url)
            client.submit(["true"])
            client.submit(["true"])
            first, retry, again, later = (request.headers["Drigs-Write-Key"].split() for request in fake.requests)
        self.assertEqual((retry, again[0], later[1]), (first, first[0], first[1]))
        self.assertNotEqual(again[1], first[1])
        self.assertGreater(int(later[2]), int(first[2]))

    def test_what_may_have_been_done_is_not_done_again(self) -> None:
        with Fake(None) as fake, self.assertRaises(drigs.Unreachable):
            drigs.Client(fake.url).requeue("7")
        self.assertEqual(len(fake.requests), 1)

    def test_a_refusal_has_the_words_of_the_server(self) -> None:
        for status, kind in ((400, drigs.Invalid), (401, drigs.Denied), (404, drigs.NotFound), (409, drigs.Conflict)):
            with Fake(problem(status, "job 7 is over")) as fake, self.assertRaises(kind) as raised:
                drigs.Client(fake.url).hold("7")
            self.assertEqual((raised.exception.status, str(raised.exception)), (status, "job 7 is over"))

    def test_a_refusal_has_its_reason_code(self) -> None:
        status, body = problem(409, "no room")
        with Fake((status, {**body, "reason": "STORAGE_FULL"})) as fake, self.assertRaises(drigs.Conflict) as raised:
            drigs.Client(fake.url).hold("7")
        self.assertEqual(pickle.loads(pickle.dumps(raised.exception)).reason, "STORAGE_FULL")

    def test_half_an_answer_is_none(self) -> None:
        half = (200, '{"job_id": "7", "na', {"Content-Length": "100"})
        with Fake(half, (200, JOB)) as fake:
            self.assertEqual(drigs.Client(fake.url).job("7").name, "train")
        with Fake((200, "[", {"Content-Length": "100"}), (200, [JOB]), (200, "["), (200, [{"task_id": "7.0"}])) as fake:
            client = drigs.Client(fake.url)
            self.assertEqual([len(list(client.jobs())), len(list(client.tasks("7")))], [1, 1])
        refusal = (404, '{"detail": "no', {"Content-Length": "100"})
        for answer in (half, refusal):
            with Fake(answer) as fake, self.assertRaises(drigs.Unreachable):
                drigs.Client(fake.url, timeout=0).job("7")
        with Fake(half) as fake, self.assertRaises(drigs.Unreachable):
            drigs.Client(fake.url).requeue("7")
        self.assertEqual(len(fake.requests), 1, "it may have been done")

    def test_an_id_is_an_id_whatever_is_in_it(self) -> None:
        with Fake((200, JOB), problem(404, "no job"), (200, [])) as fake:
            client = drigs.Client(fake.url)
            client.job("7?1=2#3")
            with self.assertRaises(drigs.NotFound):
                client.cancel("7/../8 9")
            client.events(job="7&8=9")
        targets = [request.target for request in fake.requests]
        self.assertEqual(targets, ["/v1/jobs/7%3F1%3D2%233", "/v1/jobs/7%2F..%2F8%209/cancel", "/v1/events?job=7%268%3D9&limit=100"])

    def test_patience_ends(self) -> None:
        with self.assertRaisesRegex(drigs.Unreachable, "cannot connect to"):
            drigs.Client(nobody(), timeout=0).job("7")
        with Fake(problem(503, "no leader")) as fake, self.assertRaisesRegex(drigs.Unavailable, "no leader"):
            drigs.Client(fake.url, timeout=0).job("7")

    def test_jobs_are_listed_page_by_page(self) -> None:
        pages = ((200, [JOB, JOB], {"X-Next-Cursor": "7"}), (200, [JOB]))
        with Fake(*pages) as fake:
            self.assertEqual(len(list(drigs.Client(fake.url).jobs(active=True, page_size=2))), 3)
        targets = [request.target for request in fake.requests]
        self.assertEqual(targets, ["/v1/jobs?active=true&spec=false&limit=2", "/v1/jobs?active=true&spec=false&limit=2&cursor=7"])

    def test_output_goes_on_where_it_broke_off(self) -> None:
        running, over = task("RUNNING"), task("COMPLETED")
        silent = problem(503, "the worker did not send the output in time")
        once, again = "data: one\n\n", ": still here\n\ndata: one\n\ndata: \n\ndata: three\n\nevent: end\ndata: \n\n"
        with Fake(running, silent, running, (200, once), (200, again), over) as fake:
            lines = drigs.Client(fake.url, timeout=0).logs("7", follow=True)
            self.assertEqual(list(lines), ["one", "", "three"])

    def test_output_goes_on_with_the_next_attempt(self) -> None:
        failed = {"started_at": None, "ended": {"reason": "EXIT", "exit_code": 1}}
        first, second = ((200, f"data: {word}\n\nevent: end\ndata: \n\n") for word in ("one", "two"))
        looks = task("RUNNING"), task("QUEUED", **failed), task("RUNNING", attempt=2), task("COMPLETED", attempt=2)
        with Fake(looks[0], first, *looks[1:3], second, looks[3]) as fake:
            lines = drigs.Client(fake.url, timeout=0).logs("7", follow=True)
            self.assertEqual(list(lines), ["one", "two"])
        asked = [request.target for request in fake.requests if "logs" in request.target]
        self.assertEqual(asked, ["/v1/jobs/7/logs?attempt=1&follow=true", "/v1/jobs/7/logs?attempt=2&follow=true"])

    @unittest.skipUnless(shutil.which("openssl"), "needs openssl")
    def test_encrypted_controllers_are_known_by_their_authority(self) -> None:
        with tempfile.TemporaryDirectory() as directory:
            key, certificate = f"{directory}/key", f"{directory}/certificate"
            names = ["-subj", "/CN=localhost", "-addext", "subjectAltName=IP:127.0.0.1"]
            command = ["openssl", "req", "-x509", "-newkey", "rsa:2048", "-nodes", *names, "-keyout", key, "-out", certificate]
            subprocess.run(command, check=True, capture_output=True)
            with Fake((200, JOB), certificate=(certificate, key)) as fake:
                self.assertEqual(drigs.Client(fake.url, ca=certificate).job("7").name, "train")
                with self.assertRaisesRegex(drigs.Unreachable, "self.signed certificate"):
                    drigs.Client(fake.url, timeout=0).job("7")

    def test_the_environment_says_where_and_who(self) -> None:
        with Fake((200, JOB)) as fake:
            with mock.patch.dict("os.environ", DRIGS_URL=f"{nobody()}, {fake.url}", DRIGS_API_KEY="s3cret"):
                drigs.Client().job("7")
        self.assertEqual(fake.requests[0].headers["Authorization"], "Bearer s3cret")

    def test_warnings_of_the_cluster_are_warnings(self) -> None:
        answer = {**SUBMITTED[1], "warnings": ["no worker has 9 GPUs"]}
        with Fake((201, answer)) as fake, self.assertWarnsRegex(UserWarning, "job 7: no worker has 9 GPUs"):
            drigs.Client(fake.url).submit("python train.py", gpus=9, env={"SEED": "1"})
        sent = json.loads(fake.requests[0].body)
        self.assertEqual(sent["resources"], {"gpus": 9})
        self.assertEqual(sent["execution"]["env"]["SEED"], "1")


if __name__ == "__main__":
    unittest.main()

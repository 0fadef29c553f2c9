"""Many jobs in one call."""

import json
import tempfile
import unittest
import uuid
from pathlib import Path

import drigs
from fake import Fake
from local import controller

HOLD = {"hold": True}


def named(name, **keys):
    return {"name": name, "execution": {"entrypoint": "true"}, **keys}


class Batches(unittest.TestCase):
    def setUp(self):
        self.client, self.name = controller(), f"batch-{uuid.uuid4().hex}"
        self.addCleanup(lambda: [self.client.cancel(job) for job in list(self.client.jobs(name=self.name, active=True))])

    def names(self, jobs):
        return [job and self.client.job(job).name.removeprefix(self.name) for job in jobs]

    def test_more_than_a_request_holds_are_submitted_in_order(self):
        """https://github.com/hail-is/hail/pull/7875"""
        works = [named(f"{self.name}{number}") for number in range(505)]
        for number in (200, 201):
            works[number]["execution"]["env"] = {f"V{part}": "x" * 100_000 for part in range(6)}
        jobs = self.client.submit_many(iter(works), extra=HOLD)
        self.assertEqual(list(map(int, jobs)), list(range(int(jobs[0]), int(jobs[0]) + 505)))
        self.assertEqual(self.names(jobs[i] for i in (0, 201, 504)), ["0", "201", "504"])
        self.assertEqual(self.client.submit_many([]), [])

    def test_a_single_job_is_not_taken_for_a_list(self):
        for work in "echo a", named(self.name):
            with self.assertRaisesRegex(TypeError, "use `submit` for one"):
                self.client.submit_many(work)

    def test_a_rejection_spares_the_others_and_a_repetition_adds_only_what_is_missing(self):
        """https://github.com/mrc-ide/didehpc/issues/33"""
        works = [named(f"{self.name}a"), named("typo", gpsu=1), named("no-queue", queue="none"), named(f"{self.name}d")]
        with self.assertRaisesRegex(drigs.Invalid, "rejected 2 of the 4 jobs, first at index 1: .*`gpsu`") as raised:
            self.client.submit_many(works, extra=HOLD, idempotency_key=self.name)
        first = raised.exception.job_ids
        self.assertEqual(self.names(first), ["a", None, None, "d"])
        works[1:3] = named(f"{self.name}b"), named(f"{self.name}c")
        second = self.client.submit_many(works, extra=HOLD, idempotency_key=self.name)
        self.assertEqual((self.names(second), second[::3]), (list("abcd"), first[::3]))

    def test_jobs_get_the_shared_files_and_their_own_variables(self):
        with tempfile.TemporaryDirectory() as directory:
            path = Path(directory, "data")
            path.write_text("shared ")
            works = [{"execution": {"entrypoint": "cat data; echo $OWN $ALL", "env": {"OWN": own}}} for own in "ab"]
            jobs = self.client.submit_many(works, files=path, env={"ALL": "!"}, cpus=0.1)
        outputs = [list(self.client.logs(self.client.wait(job, check=True))) for job in jobs]
        self.assertEqual(outputs, [["shared a !"], ["shared b !"]])

    def test_the_route_states_its_limits(self):
        job = {"spec": named(self.name)}
        for body, headers, cause in [
            ({"jobs": [job] * 501}, {}, "the limit is 500"),
            ({"jobs": [{"spec": named("x" * (1 << 20))}]}, {}, "the limit of 1 MiB"),
            ({"jobs": [named("bare")]}, {}, "unknown field `name`"),
            ({"jobs": [job]}, {"Idempotency-Key": "k"}, "give each job an `idempotency_key`"),
        ]:
            with self.assertRaisesRegex(drigs.Invalid, cause):
                self.client._json("POST", "/v1/batches", body=body, headers=headers)
        self.assertEqual(list(self.client.jobs(name=self.name)), [])

    def test_a_lost_answer_and_the_jobs_of_an_invalid_batch_get_the_same_keys(self):
        """https://github.com/hail-is/hail/pull/6557"""
        with Fake(None, (400, {"detail": "the body is invalid"}), (201, {"job_id": "7"}), (201, {"job_id": "8"})) as fake:
            self.assertEqual(drigs.Client(fake.url).submit_many(["a", "b"]), ["7", "8"])
        lost, repeated, *singles = fake.requests
        self.assertEqual(lost.body, repeated.body)
        sent = [{"spec": json.loads(it.body), "idempotency_key": it.headers["Idempotency-Key"]} for it in singles]
        self.assertEqual(sent, json.loads(lost.body)["jobs"])

"""Each standard argument and attribute name behaves like the older name beside it."""

import asyncio
import json
import unittest

import drigs
from fake import Fake

CREATED = (201, {"job_id": "7"})
NO_LEADER = (503, {"detail": "no leader"})


class Aliases(unittest.TestCase):
    def test_a_timeout_of_zero_disables_retries(self) -> None:
        for arguments in ({"timeout": 0}, {"patience": 0}, {"timeout": 0, "patience": 60}):
            with self.subTest(arguments), Fake(NO_LEADER, NO_LEADER, (200, {})) as fake:
                with self.assertRaises(drigs.Unavailable):
                    drigs.Client(fake.url, **arguments).status()
                with self.assertRaises(drigs.Unavailable):
                    asyncio.run(drigs.AsyncClient(fake.url, **arguments).status())

    def test_calls_are_retried_within_the_timeout(self) -> None:
        with Fake(NO_LEADER, (200, {"leader": 1})) as fake:
            self.assertEqual(drigs.Client(fake.url, timeout=60, patience=0).status(), {"leader": 1})

    def test_submit_takes_extra_and_idempotency_key(self) -> None:
        for arguments in ({"extra": {"retry": 3}, "idempotency_key": "k"}, {"more": {"retry": 3}, "key": "k"}):
            with self.subTest(arguments), Fake(CREATED) as fake:
                drigs.Client(fake.url).submit(["true"], **arguments)
                self.assertEqual(json.loads(fake.requests[0].body)["retry"], 3)
                self.assertEqual(fake.requests[0].headers["Idempotency-Key"], "k")

    def test_map_takes_max_running_and_keeps_its_own_array(self) -> None:
        keys = {"retry": 3, "array": "5-9"}
        for arguments in ({"max_running": 2, "extra": keys}, {"at_once": 2, "more": keys}):
            with self.subTest(arguments), Fake(CREATED) as fake:
                drigs.Client(fake.url).map(["echo"], "abc", **arguments)
                job = json.loads(fake.requests[0].body)
                self.assertEqual((job["array"], job["retry"]), ("0-2%2", 3))

    def test_jobs_takes_page_size(self) -> None:
        for arguments in ({"page_size": 7}, {"page": 7}):
            with self.subTest(arguments), Fake((200, [])) as fake:
                list(drigs.Client(fake.url).jobs(**arguments))
                self.assertIn("limit=7", fake.requests[0].target)

    def test_is_finished(self) -> None:
        self.assertEqual([status for status in drigs.JobStatus if status.is_finished], ["COMPLETED", "FAILED", "CANCELLED"])

    def test_from_dict(self) -> None:
        spec = drigs.WorkloadSpec.from_dict({"execution": {"entrypoint": "true"}, "resources": {"gpus": 2}})
        self.assertEqual(spec.resources.gpus, 2)

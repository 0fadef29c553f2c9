"""`drigs logs` gives the same answers after the worker has deleted the output, and after the worker is gone."""

import shutil

from cluster import ClusterTest
from drigs_testing import wait_for


class StoredLogs(ClusterTest):
    options = {"controllers": 1, "worker_args": ["--log-limit", "2M"]}

    def test_output_outlives_the_worker(self):
        cluster, (worker,) = self.cluster, self.cluster.workers

        def submit(script, *flags):
            return cluster.submit("--chdir", "/", *flags, "--", "sh", "-c", script)

        short = submit("echo short")
        cluster.wait_for_state(short, "COMPLETED")
        self.assertEqual([it for it in cluster.controllers[0].data.glob("**/blobs/*/*/*") if it.is_file()], [])

        batches = submit(r"seq 2000; sleep 2; printf 'no newline \377'; sleep 10; seq 3")
        huge = submit("seq 900000")
        ranks = submit("seq -f $RANK:%g 1000", "--backend", "distributed", "--ranks", 2)
        array = submit("seq $DRIGS_TASK_ID 1000", "--array", "0-1")
        retried = submit("echo attempt $DRIGS_ATTEMPT; [ $DRIGS_ATTEMPT = 2 ]", "--retry", 1)
        cluster.drigs("wait", batches, huge, ranks, array, retried)
        queries = [[short], [huge], [huge, "-n", 70000], [array, "--all"], [retried], [retried, "--attempt", 1]]
        queries += [[batches, *flags] for flags in [[], ["-f"], ["-t"], ["-n", 5], ["-n", 0], ["-t", "-n", 4]]]
        queries += [[ranks, "--rank", 0], [ranks, "--rank", 1, "-n", 2]]

        def logs(query):
            return cluster.drigs("logs", *query, text=False).stdout

        expected = [logs(query) for query in queries]
        self.assertIn(b"omitted here", expected[1])
        self.assertEqual(expected[5], b"attempt 1\n")

        def delete_output():
            wait_for("the attempts to be archived", lambda: not any((worker.data / "attempts").iterdir()))
            for attempt in (worker.data / "finished").iterdir():
                shutil.rmtree(attempt)

        for lose in (delete_output, worker.kill):
            lose()
            for query, output in zip(queries, expected, strict=True):
                with self.subTest(query=query, after=lose.__name__):
                    self.assertEqual(logs(query), output)
            self.assertEqual(len(logs([ranks]).splitlines()), 2000)

"""The other tests prove something about remote workers only if the test cluster isolates its workers."""

import socket

from cluster import ClusterTest


class Isolation(ClusterTest):
    options = {"tls": True}

    def test_a_job_sees_no_directory_of_the_client_or_the_controllers(self):
        job = self.cluster.submit("--", "ls", self.cluster.dir)
        self.cluster.wait_for_state(job, "COMPLETED")
        self.assertEqual(self.cluster.drigs("logs", job).stdout.splitlines()[-1:], ["worker-1"])
        self.assertNotIn("controller", self.cluster.drigs("logs", job).stdout)

    def test_a_worker_accepts_no_connection(self):
        job = self.cluster.submit("--", "python3", "-um", "http.server", "9000")
        self.cluster.wait_for_output(job, "Serving HTTP")
        with self.assertRaises(TimeoutError):
            socket.create_connection((self.cluster.workers[0].host, 9000), timeout=1)

"""`drigs run` reads and prints what its command does by hand."""

import hashlib
import subprocess
import unittest

from cluster import SLOW_RAFT, Cluster, ClusterTest
from drigs_testing import TIMEOUT

PIPES = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "stderr": subprocess.PIPE}


def start(cluster, script, *flags):
    """Returns a running `drigs run`, and its job."""
    client = cluster.spawn(cluster.program, "run", "--empty-dir", *flags, "--", "sh", "-c", script, **PIPES)
    return client, int(client.stderr.readline().split()[-1])


def exchange(client, line):
    client.stdin.write(line)
    client.stdin.flush()
    assert client.stdout.readline() == line


class Filter(ClusterTest):
    options = {"controllers": 1, "worker_args": ["--log-limit", "1M"]}

    def bash(self, script, **options):
        return self.cluster.run("bash", "-c", script.replace("RUN", "drigs run --empty-dir"), **options)

    def assert_as_by_hand(self, script):
        by_hand, job = self.bash(script.replace("RUN --", ""), check=False), self.bash(script, check=False)
        self.assertEqual((job.returncode, job.stdout), (by_hand.returncode, by_hand.stdout), f"{script}\n{job.stderr}")

    def test_a_loop_keeps_its_list(self):
        """jimsalterjrs/sanoid#74, suzuki-shunsuke/github-comment#169, att/ast#192."""
        loop = "while read x; do RUN -- echo got $x; done"
        for script in (f"seq 3 | {loop}", f"seq 3 >list; {loop} <list", f"{loop} < <(seq 3)"):
            self.assert_as_by_hand(script)

    def test_only_what_the_command_reads_is_consumed(self):
        """vda-linux/busybox_mirror#27."""
        reader = "{ RUN -- sh -c 'read a; echo first $a'; echo rest; cat; }"
        for script in (f"seq 3 | {reader}", f"seq 3 >list; {reader} <list"):
            self.assert_as_by_hand(script)

    def test_input_ends_and_gains_nothing(self):
        """kubernetes/kubernetes#13394, datalad/datalad#1458, python-useful-helpers/exec-helpers#103."""
        for script in ("printf foo | RUN -- cat", "true | RUN -- cat", "sleep 1 | RUN -- wc -c", "RUN -- wc -c </dev/null"):
            self.assert_as_by_hand(script)

    def test_unread_input_is_no_failure(self):
        """moby/moby#35723, kubernetes/kubernetes#26424."""
        for script in ("yes | RUN -- true", "yes | RUN -- head -2", "yes | RUN -- sh -c 'exit 5'"):
            self.assert_as_by_hand(script)

    def test_large_streams_are_whole(self):
        """kubernetes/kubernetes#124571, kubernetes/kubernetes#15702, containers/podman#9096."""
        self.assert_as_by_hand("seq 2000000 | RUN -- cat | cksum")
        self.assert_as_by_hand("RUN -- head -c 50000000 /dev/zero | { sleep 2; cksum; }")

    def test_streams_stay_apart_unless_the_shell_joins_them(self):
        command = "RUN -- sh -c 'echo one; echo two >&2; echo three'"
        done = self.bash(command)
        self.assertEqual((done.stdout, "two\n" in done.stderr), ("one\nthree\n", True))
        job = done.stderr.split("submitted job ")[1].split()[0]
        self.assertEqual(sorted(self.cluster.drigs("logs", job).stdout.split()), ["one", "three", "two"])
        self.assertIn("one\ntwo\nthree\n", self.bash(f"{command} 2>&1").stdout)

    def test_a_retry_replaces_the_output_and_never_lacks_input(self):
        flaky = "RUN --retry 1 -- sh -c 'echo attempt $DRIGS_ATTEMPT; %s [ $DRIGS_ATTEMPT = 2 ]'"
        self.assertEqual(self.bash(f"echo before >out; {flaky % ''} >>out; cat out").stdout, "before\nattempt 2\n")
        done = self.bash(f"echo x | {flaky % 'cat;'}", check=False)
        self.assertEqual((done.returncode, done.stdout), (1, "attempt 1\nx\n"))

    def test_submit_and_sweeps_take_no_input(self):
        for command in ("drigs submit --empty-dir --wait", "RUN --sweep a=1,2"):
            self.assertEqual(self.bash(f"echo x | {{ {command} -- cat >/dev/null; cat; }}").stdout, "x\n")

    def test_a_lost_client_is_not_the_end_of_input(self):
        reading, reader = start(self.cluster, "cat; echo saw the end")
        busy, worker = start(self.cluster, "echo one; sleep 23")
        exchange(reading, "one\n")
        self.assertEqual(busy.stdout.readline(), "one\n")
        reading.kill()
        busy.kill()
        self.cluster.wait_for_state(reader, "FAILED")
        self.assertNotIn("saw the end", self.cluster.drigs("logs", reader).stdout)
        self.cluster.wait_for_state(worker, "COMPLETED")


class Restarts(unittest.TestCase):
    def test_streams_survive_a_new_leader_and_a_restarted_agent(self):
        with Cluster(controller_env=SLOW_RAFT) as cluster:
            client, _ = start(cluster, "tee copy; sha256sum <copy")
            exchange(client, "one\n")
            cluster.leader().kill()
            exchange(client, "two\n")
            cluster.workers[0].kill()
            cluster.workers[0].start()
            rest = client.communicate("three\n", TIMEOUT)[0]
            digest = hashlib.sha256(b"one\ntwo\nthree\n").hexdigest()
            self.assertEqual((client.returncode, rest), (0, f"three\n{digest}  -\n"))

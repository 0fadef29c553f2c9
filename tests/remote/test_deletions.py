"""A command destroys what its user has seen named, and nothing else."""

import contextlib
import json
import os
import signal
import sqlite3
import subprocess
import time

from cluster import ClusterTest
from drigs_testing import DRIGS, TIMEOUT, wait_for
from terminal import Terminal


class Deletions(ClusterTest):
    options = {"controllers": 1}  # noqa: RUF012

    def answer(self, reply, *args):
        """Runs a command at a terminal, and returns its question and its exit code."""
        terminal = Terminal(self.cluster, *args)
        question = terminal.expect("[y/N]")
        terminal.type(reply + "\n")
        return question, terminal.wait()

    def assert_needs_yes(self, *args):
        """A piped answer confirms nothing, and neither does a typed one if the question goes to a redirected stderr."""
        keyboard, terminal = os.openpty()
        with open(keyboard, "wb", buffering=0) as keys, open(terminal, "rb") as stdin:
            keys.write(b"y\n")
            for options in {}, {"input": "y\n"}, {"stdin": stdin}:
                done = self.cluster.drigs(*args, check=False, **options)
                self.assertEqual((done.returncode, "pass --yes" in done.stderr), (2, True), done.stderr)

    def test_a_filter_asks_before_it_cancels_the_jobs_of_others(self):
        cluster, ann = self.cluster, self.cluster.token("ann")

        def submit(name, token=None):
            return cluster.submit("--hold", "-J", name, "--", "true", token=token)

        own, other = submit("train"), submit("pretrain-7b", ann)
        for flags in ["--name", "train"], ["--name", ""], ["--state", "waiting"], ["--queue", "default"], ["--user", "ann"]:
            question, code = self.answer("", "cancel", *flags)
            self.assertEqual((f"ann: {other} (pretrain-7b)" in question, "(train)" in question, code), (True, False, 1), question)
        self.assertEqual({cluster.state(own), cluster.state(other)}, {"PENDING"})
        self.assertEqual(self.answer("y", "cancel", "--name", "train")[1], 0)
        self.assertEqual({cluster.state(own), cluster.state(other)}, {"CANCELLED"})

        for token, flags in (None, "--name a"), (ann, "--name a --yes"), (ann, "{}"), (ann, "{} --state waiting"):
            job = submit("a", token)
            self.assertEqual((Terminal(cluster, "cancel", *flags.format(job).split()).wait(), cluster.state(job)), (0, "CANCELLED"))
        job = submit("a", ann)
        self.assert_needs_yes("cancel", "--name", "a")
        self.assertEqual(cluster.json("cancel", "--name", "a", "--yes"), [{"id": str(job), "done": "cancelled"}])
        # A script needs no flag for its own jobs.
        job = submit("a")
        self.assertEqual(cluster.json("cancel", "--name", "a"), [{"id": str(job), "done": "cancelled"}])

    def test_deleting_a_worker_needs_a_confirmation(self):
        worker = self.cluster.add_worker()
        worker.destroy()
        self.assert_needs_yes("worker", "delete", worker.name)
        self.assertEqual(self.answer("n", "worker", "delete", worker.name)[1], 1)
        self.assertIn(worker.name, self.cluster.drigs("workers").stdout)

    def test_a_lower_retention_asks_with_the_amount(self):
        cluster = self.cluster
        self.addCleanup(cluster.drigs, "storage", "settings", "--retention", "30d", "--yes")
        job = cluster.submit("--wait", "-C", "/var/tmp", "--artifacts", "out", "--", "sh", "-c", "head -c 3M /dev/zero >out")
        before = cluster.json("storage", "settings")
        self.assertIn("No job's data is that old", self.answer("n", "storage", "settings", "--retention", "1d")[0])
        time.sleep(1)
        lower = ["storage", "settings", "--quota", "1G", "--retention", "1s"]
        question, code = self.answer("n", *lower)
        self.assertRegex(question, r"deletes 3(\.0)?M of \d+ job")
        self.assert_needs_yes(*lower)
        self.assertEqual((code, cluster.json("storage", "settings")), (1, before))
        for flags in ["60d"], ["50d", "--yes"]:
            self.assertEqual(Terminal(cluster, "storage", "settings", "--retention", *flags).wait(), 0)
        cluster.drigs("storage", "settings", "--retention", "55d")
        self.assertIn("out", cluster.drigs("artifacts", job).stdout)
        self.assertEqual(self.answer("y", *lower)[1], 0)
        wait_for("the expiry", lambda: "EXPIRED" in cluster.drigs("events", "--job", job).stdout)

    def test_deleted_data_leaves_no_output(self):
        cluster, (controller,), (worker,) = self.cluster, self.cluster.controllers, self.cluster.workers
        fails = ["--array", "0-1", "--retry", "1", "--", "sh", "-c", "echo ValueError: token-$DRIGS_JOB_ID; exit 1"]
        deleted, kept = cluster.submit(*fails), cluster.submit(*fails)
        cluster.error("wait", deleted, kept)

        def copies(job):
            lines = ["logs {}.0", "logs {}.1 --attempt 1", "inspect {}", "explain {}.1", "wait {}", "events --job {}", "-o json jobs -a"]
            done = {it: cluster.drigs(*it.format(job).split(), check=False) for it in lines}
            texts = {line: it.stdout + it.stderr for line, it in done.items()}
            for name in "state.db", "history.db":
                with contextlib.closing(sqlite3.connect(f"file:{controller.data / name}?mode=ro", uri=True)) as database:
                    tables = ["events"] if name == "history.db" else ["jobs", "tasks"]
                    texts[name] = str([database.execute(f"SELECT * FROM {it}").fetchall() for it in tables])
            return [name for name, text in texts.items() if f"token-{job}" in text]

        wait_for("all copies", lambda: len(copies(deleted)) == 9)
        worker.kill()
        cluster.drigs("storage", "delete", deleted)
        self.assertIn("was deleted", cluster.error("logs", f"{deleted}.0"))
        wait_for("the deletion", lambda: not copies(deleted))
        controller.kill()
        controller.start()
        worker.start()
        cluster.leader()
        wait_for("the other job's copies", lambda: len(copies(kept)) == 9)
        self.assertEqual(copies(deleted), [])
        self.assertIn("EXIT (exit code 1)\n", cluster.drigs("events", "--job", deleted).stdout)
        cluster.drigs("requeue", deleted)
        cluster.wait_for_output(f"{deleted}.0", f"token-{deleted}")

    def test_a_script_can_cancel_the_job_for_which_it_waits(self):
        command = [DRIGS, "submit", "--wait", "--hold", "-o", "json", "--", "true"]
        process = self.cluster.spawn("timeout", TIMEOUT, *command, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL)
        opening = process.stdout.readline() + process.stdout.readline()
        self.cluster.drigs("cancel", json.loads(opening.rstrip(",\n") + "}")["job_id"])
        whole = json.loads(opening + process.stdout.read())
        self.assertEqual((sorted(whole), whole["status"]), (["ended", "error", "job_id", "status", "tasks", "warnings"], "CANCELLED"))

    def test_a_hangup_completes_the_document_unless_it_is_ignored(self):
        for flag, reason in ("--default-signal=HUP", "INTERRUPTED"), ("--ignore-signal=HUP", "JOB_CANCELLED"):
            command = ["env", flag, DRIGS, "submit", "--empty-dir", "--wait", "--hold", "-o", "json", "--", "true"]
            process = self.cluster.spawn(*command, stdout=subprocess.PIPE, stderr=subprocess.PIPE)
            job = process.stderr.readline().split()[-1]
            process.send_signal(signal.SIGHUP)
            if reason == "INTERRUPTED":
                process.wait(TIMEOUT)
            self.cluster.drigs("cancel", job)
            self.assertEqual(json.loads(process.communicate(timeout=TIMEOUT)[0])["error"]["reason"], reason)

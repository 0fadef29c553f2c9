"""Uploaded files have the times that they had at the submitter, as far as those are not in the future."""

import os
import time

from project_helpers import ProjectTest, sh

LIST = "echo got $(stat -c %.9Y old new)"
OLD, NEW = 1_600_000_000_123_456_789, 1_700_000_000_000_000_001


class FileTimes(ProjectTest):
    options = {"controllers": 1, "workers": 1}

    def date(self, **times):
        for name, at in times.items():
            self.write({name: name})
            os.utime(self.dir / name, ns=(at, at))

    def test_every_client_and_a_rerun_keep_the_times(self):
        self.date(old=OLD, new=NEW)
        first = self.cluster.submit("--files", ".", *sh(LIST))
        uploaded = self.client.upload(".")
        body = {"execution": {"entrypoint": LIST}, "files_handle": uploaded.handle, "files_times": uploaded.times}
        jobs = [first, self.client.submit(LIST, files="."), self.http_submit(body)]
        self.finish(first)
        jobs.append(self.cluster.drigs("rerun", "--parsable", first).stdout.strip())
        self.assertEqual([self.got(it) for it in jobs], [["1600000000.123456789 1700000000.000000001"]] * 4)

    def test_a_touch_changes_neither_the_upload_nor_the_submission(self):
        self.date(old=OLD, new=NEW)
        first = self.cluster.submit("--files", ".", "--idempotency-key", "touched", *sh(LIST))
        self.date(old=NEW + 10**9)
        self.assertEqual(self.cluster.submit("--files", ".", "--idempotency-key", "touched", *sh(LIST)), first)
        second = self.cluster.submit("--files", ".", *sh(LIST))
        self.assertEqual(self.got(second), ["1700000001.000000001 1700000000.000000001"])
        self.assertEqual(*(self.cluster.json("inspect", it)["spec"]["remote"]["files"] for it in (first, second)))

    def test_a_clock_that_is_ahead_keeps_the_order(self):
        """eecs-autograder/autograder.io#42: make complained of times in the future."""
        tomorrow = time.time_ns() + 86400 * 10**9
        self.date(old=tomorrow, new=tomorrow + 1)
        script = "touch made; echo got $(find . -type f -newer old | sort) / $(find . -type f -newer made)"
        self.assertEqual(self.got(self.cluster.submit("--files", ".", *sh(script))), ["./made ./new /"])

    def test_only_the_edits_of_a_resume_are_newer_than_its_output(self):
        """mrclay/minify#187: a source from a machine whose clock was behind looked older than the cached result."""
        for offset in -86400, 86400:
            self.new_directory()
            at = time.time_ns() + offset * 10**9
            self.date(old=at, new=at + 1, edited=at + 2, later=at + 3)
            script = "[ -e made ] || touch made; echo got $(ls -rt old new edited later made)"
            first = self.cluster.submit("--files", ".", *sh(script))
            self.assertEqual(self.got(first), ["old new edited later made"])
            for number, name in enumerate(["later", "edited"]):
                self.write({name: "changed"})
                os.utime(self.dir / name, ns=(at + 4 + number, at + 4 + number))
            resumed = self.cluster.drigs("rerun", "--parsable", "--resume", "--files", ".", first).stdout.strip()
            self.assertEqual(self.got(resumed), ["old new made later edited"])

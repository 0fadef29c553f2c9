"""A job that fills a disk stops neither the controller nor another user's work, and nobody needs root afterwards."""

import re

from drigs_testing import careless, wait_for
from drigs_testing.machines import MachinesTest
from drigs_testing.small_machines import SmallMachine

WITH_RESULTS = ("--files", "code", "--artifacts", "out")


class Disks(MachinesTest):
    def setUp(self):
        super().setUp()
        (self.a,) = self.lab("a", kind=SmallMachine)
        self.ann, self.bob = map(self.a.add_user, ("ann", "bob"))

    def stopped(self, script):
        job = self.bob.submit("--retry", 2, *WITH_RESULTS, "--", "sh", "-c", script)
        self.bob.wait_for_state(job, "FAILED")
        self.assertEqual(self.bob.json("explain", job)["ended"], "DISK_FULL", script)
        self.assertIn("this job was its largest writer", self.bob.drigs("logs", job).stdout)
        return job

    def test_only_the_largest_writer_is_stopped_and_its_user_can_clean_up(self):
        a, ann, bob = self.a, self.ann, self.bob
        # It holds more than the careless job can take of /tmp, and its files come and go while the worker measures.
        script = "head -c 100M /dev/zero >$TMPDIR/old; echo started; while sleep 0.2; do echo >>$TMPDIR/old; rm $(mktemp); done 2>/dev/null"
        steady = ann.submit("--", "sh", "-c", script)
        ann.wait_for_output(steady, "started")
        self.stopped(careless.fill_unnamed("/tmp"))
        self.stopped(f"{careless.TMP}{careless.FILES}; sleep 600")
        self.stopped("mkdir out; " + careless.JOBS["fill-artifacts"].replace("60", "600"))
        self.stopped("mkdir -p ~/.cache/huggingface; " + careless.keep_filling("~/.cache/huggingface/model", 600))

        a.wait_for_status(r"drigs-bob has \d+M in /var/lib/drigs-users/drigs-bob/.cache/huggingface")
        waiting = ann.submit("--", "true")
        self.assertIn("not accepting jobs: the disk of", ann.drigs("explain", waiting).stdout)
        self.assertEqual((ann.state(steady), ann.drigs("logs", steady).stdout), ("RUNNING", "started\n"))
        ann.drigs("cancel", steady)
        remedy = re.search("`(drigs run .*?)`", a.wait_for_problem("disk", "a")["remedy"])[1]
        bob.run("sh", "-c", remedy.replace("PATH", "/var/lib/drigs-users/drigs-bob/.cache"))
        ann.wait_for_state(waiting, "COMPLETED")
        self.assertEqual(a.log.read_text().count("controller started"), 1)

    def test_a_job_that_fills_the_disk_loses_its_newest_files_and_holds_back_only_its_user(self):
        ann, bob = self.ann, self.bob
        careful = ann.submit("--files", "code", "--", "sh", "-c", "head -c 5M /dev/zero >model")
        ann.wait_for_state(careful, "COMPLETED")
        filler = self.stopped("echo best >best; while fallocate -l 10M $((n += 1)); do :; done; sleep 600")
        ann.wait_for_state(ann.submit("--", "true"), "COMPLETED")
        wait_for("the event", lambda: "FILES_DELETED" in bob.drigs("events", "--job", filler).stdout)
        self.assertIn("its newest output files were deleted", bob.drigs("inspect", filler).stdout)
        self.assertEqual(bob.drigs("cp", f"{filler}:best", "-").stdout, "best\n")
        self.assertEqual(len(ann.drigs("cp", f"{careful}:model", "-").stdout), 5 << 20)

        waiting = bob.submit("--", "true")
        wait_for("the advice", lambda: f"(job {filler} has" in " ".join(bob.drigs("explain", waiting).stdout.split()))
        self.assertEqual(bob.state(waiting), "QUEUED")
        bob.drigs("storage", "delete", filler)
        bob.wait_for_state(waiting, "COMPLETED")

    def test_a_writer_on_a_nearly_full_disk_runs_again_only_with_more_room_and_only_once(self):
        a, ann, bob = self.a, self.ann, self.bob
        a.shell("cd /var/lib; fallocate -l 48M spare; fallocate -l $(($(df -m --output=avail . | tail -1) - 62))M videos")
        a.wait_for_status(r"has only \d+M free")
        script = "echo $DRIGS_ATTEMPT >number; while :; do fallocate -l 2M $((n += 1)); sleep 0.05; done"
        job = bob.submit("--files", "code", "--", "sh", "-ec", script)
        wait_for("the job to wait", lambda: "once more without a retry" in bob.drigs("events", "--job", job).stdout)
        ann.wait_for_state(ann.submit("--", "true"), "COMPLETED")
        wait_for("a refusal", lambda: "needs a worker with" in bob.drigs("events", "--job", job).stdout, interval=1)
        self.assertNotIn("NODE_LOST", bob.drigs("events", "--job", job).stdout)
        self.assertEqual(bob.drigs("cp", f"{job}:number", "-").stdout, "1\n")
        a.shell("rm /var/lib/spare")
        bob.wait_for_state(job, "FAILED")
        self.assertEqual(bob.drigs("events", "--job", job).stdout.count("STARTED"), 2)

    def test_a_stopped_job_keeps_its_files_if_others_fill_the_disk(self):
        script = "mkdir out; echo best >out/best; echo saved; until [ -e /tmp/go ]; do sleep 0.2; done"
        script += "; fallocate -l 76M next || :; sleep 600"
        job = self.ann.submit(*WITH_RESULTS, "--", "sh", "-ec", script)
        self.ann.wait_for_output(job, "saved")
        self.a.shell("fallocate -l $(($(df -m --output=avail /var/lib | tail -1) - 75))M /var/lib/videos; sleep 1; touch /tmp/go")
        self.ann.wait_for_state(job, "RECOVERING")
        self.assertRegex(self.ann.drigs("logs", job).stdout, r"M is in other directories")
        # An eviction that began after the job was archived has ended once it has deleted this.
        chunk = "/var/lib/drigs/worker/cache/owner/chunk"
        for _ in range(2):
            self.a.shell(f"mkdir -p $(dirname {chunk}); echo x >{chunk}; while [ -e {chunk} ]; do sleep 0.2; done")
        self.assertEqual(self.ann.drigs("cp", "--from", "worker", f"{job}:out/best", "-").stdout, "best\n")
        self.assertNotIn("FILES_DELETED", self.ann.drigs("events", "--job", job).stdout)
        self.a.shell("rm /var/lib/videos")
        self.ann.wait_for_state(job, "RUNNING")

    def test_a_rotating_checkpoint_outlives_a_job_that_fills_another_directory(self):
        self.a.shell("mkdir -m 1777 /var/lib/scratch")
        script = "until [ -e /tmp/go ]; do fallocate -l 90M new; sleep 0.5; mv new last; echo saved $((n += 1)); sleep 0.5; done"
        careful = self.ann.submit("--files", "code", "--", "sh", "-ec", script)
        self.ann.wait_for_output(careful, "saved 3")
        self.stopped("cd /var/lib/scratch; trap 'rm *; exit' TERM; while :; do { head -c 10M /dev/zero; sleep 0.2; } >$((n += 1)); done")
        self.a.shell("touch /tmp/go")
        self.ann.wait_for_state(careful, "COMPLETED")

    def test_a_full_disk_of_homes_holds_back_only_the_jobs_that_use_it(self):
        a, pat = self.a, self.a.add_user("pat")
        a.shell("cp -a /home /tmp/home; mount -t tmpfs -o size=100M,mode=755 homes /home; cp -a /tmp/home /")
        a.shell("sed -i s,/var/lib/home/pat,/home/pat, /etc/passwd; pkill -of '^[^ ]*drigs worker'")
        a.shell("fallocate -l 92M /home/pat/thesis")
        self.assertIn("will start", a.wait_for_problem("space", "a")["cause"])
        a.shell("fallocate -l 99M /home/pat/thesis")
        a.wait_for_status("jobs that use it need")
        waiting = pat.submit("--", "true")
        self.ann.wait_for_state(self.ann.submit("--", "false"), "FAILED")
        wait_for("the job to wait", lambda: "waits for disk space" in pat.drigs("explain", waiting).stdout)
        a.shell("rm /home/pat/thesis")
        pat.wait_for_state(waiting, "COMPLETED")

    def test_the_disk_is_watched_during_a_slow_eviction(self):
        # Opening this lock blocks every eviction.
        self.a.shell("cd /var/lib/drigs/worker; mkdir -p caches; mkfifo caches/slow.d.lock; mkdir caches/slow.d")
        script = "echo started; until [ -e /tmp/go ]; do head -c 8K /dev/zero >>~/log; sleep 0.2; done"
        careful = self.ann.submit("--", "sh", "-ec", script)
        self.ann.wait_for_output(careful, "started")
        self.stopped(careless.fill_unnamed("~"))
        # The careful job has usually hit the full disk and is retried. On a busy machine, it may not have written in that time.
        self.a.shell("touch /tmp/go")
        self.ann.wait_for_state(careful, "COMPLETED")

    def test_output_does_not_take_the_blocks_that_are_kept_for_root(self):
        self.a.drigs("settings", "set", "--protection", "false")
        script = "cat /dev/zero >full; before=$(stat -fc %f .); yes | head -c 30M; [ $(stat -fc %f .) -gt $((before - 256)) ]; exit"
        job = self.bob.submit("--files", "code", "--", "sh", "-c", f"trap 'rm full' EXIT; {script}")
        self.bob.drigs("wait", job)
        self.assertIn("of output lost", self.bob.drigs("logs", job).stdout[-1000:])

    def test_a_sweep_waits_for_room_in_the_store(self):
        bob = self.bob
        for size in ("60M", "5M"):
            refusal = bob.run("sh", "-c", f"while head -c {size} /dev/urandom >data && drigs dataset create data data; do :; done").stderr
        # Without the limit, all tasks could start before the first upload is refused. All later uploads fit in the 60M that are deleted.
        sweep = bob.submit("-G", 1, "--array", "0-6%2", *WITH_RESULTS, "--", "sh", "-c", "head -c 6M /dev/urandom >out")
        wait_for("the sweep to wait", lambda: "no room for its results" in bob.drigs("explain", sweep).stdout, interval=1)
        self.assertIn("bob stores the most", self.a.wait_for_problem("store", None)["cause"])
        self.ann.wait_for_state(self.ann.submit(*WITH_RESULTS, "--", "sh", "-c", "head -c 10M /dev/urandom >out"), "COMPLETED")
        bob.run("sh", "-c", re.search("`(drigs dataset delete .*?)`", refusal)[1])
        bob.wait_for_state(sweep, "COMPLETED")

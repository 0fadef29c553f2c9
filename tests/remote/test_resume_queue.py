"""Nothing needs foresight: a job can become resumable, a resume can be queued, and later jobs get a job's final files."""

import os

from drigs_testing import wait_for
from project_helpers import ProjectTest, on, sh, until_exists
from slow_link import slow_link

NEXT_STEP = "step=$(($(cat last.ckpt 2>/dev/null || echo 0) + 1)); echo $step >last.ckpt; echo got $step"
SHOW = sh("echo got $(head -1 last.ckpt)")
OUTGROWS = "{ echo final; head -c 3M /dev/urandom; } >last.ckpt"


class QueueTest(ProjectTest):
    @classmethod
    def setUpClass(cls):
        super().setUpClass()
        cls.workers = [cls.add_worker(has_tools=False) for _ in range(2)]

    def submit(self, script, *flags):
        self.write({"code": ""})
        return self.cluster.submit("--files", ".", "-c", "0.1", *flags, *sh(script))

    def resume(self, job, *flags):
        return self.cluster.json("rerun", job, "--resume", *flags)["job_id"]

    def wait_for_snapshot(self, job, text):
        wait_for("the snapshot", lambda: self.cluster.drigs("cp", "--checkpoint", f"{job}:last.ckpt", "-", check=False).stdout == text)

    def wait_for_reason(self, job, text):
        wait_for(lambda: self.explain(job), lambda: text in self.explain(job))

    def signal(self, name):
        for worker in self.workers:
            (worker.dir / "scratch" / name).touch()


class Ahead(QueueTest):
    def test_a_chain_is_queued_before_its_first_job_starts(self):
        for flags in [], ["--resumable"]:
            with self.subTest(flags):
                first = self.submit(NEXT_STEP, "--hold", *flags)
                second = self.resume(first)
                third = self.client.rerun(str(second), resume=True)
                self.wait_for_reason(third, f"task {second}.0 has not ended")
                self.cluster.drigs("release", first)
                self.assertEqual(self.got(third), ["3"])

    def test_a_chain_fails_if_its_first_job_never_starts(self):
        first = self.submit(NEXT_STEP, "--hold", "--resumable")
        second = self.resume(first)
        self.assertIn("no stored snapshot", self.cluster.error("rerun", first, "--resume", "--from-snapshot"))
        self.cluster.drigs("cancel", first)
        self.assertIn("never started", self.finish(second, "FAILED").ended.message)

    def test_only_a_branch_starts_from_the_present_snapshot(self):
        job = self.submit(f"echo early >last.ckpt; {until_exists('branch')}; echo final >last.ckpt", "--resumable")
        self.wait_for_snapshot(job, "early\n")
        queued = self.resume(job, *SHOW)
        self.assertEqual(self.got(self.resume(job, "--from-snapshot", *SHOW)), ["early"])
        self.assertEqual(self.got(self.client.rerun(str(job), SHOW[1:], resume=True, from_snapshot=True)), ["early"])
        self.signal("branch")
        self.assertEqual(self.got(queued), ["final"])

    def test_an_input_means_the_same_after_artifacts_are_added(self):
        show = "echo got $(find in -type f | sort)"
        for is_finished in False, True:
            with self.subTest(is_finished):
                job = self.submit("echo 1 >model; echo 1 >plot", *["--hold"] * (not is_finished))
                reader = self.submit(show, "--input", f"{job}=in")
                if is_finished:
                    self.finish(reader)
                self.cluster.drigs("update", job, "--artifacts", "plot")
                if not is_finished:
                    self.cluster.drigs("release", job)
                self.assertEqual(self.got(reader), ["in/model in/plot"])
                self.assertEqual(self.got(self.cluster.json("rerun", reader)["job_id"]), ["in/model in/plot"])

    def test_artifacts_do_not_stand_in_for_output_files_that_are_gone(self):
        worker = self.add_worker(has_tools=False)
        job = self.submit("mkdir out plots; echo 1 | tee model out/a out/b >plots/loss", *on(worker))
        self.finish(job)
        self.cluster.drigs("update", job, "--artifacts", "out/a", "--artifacts", "plots")
        worker.destroy()
        with self.as_admin():
            wait_for("the deletion", lambda: not self.cluster.drigs("worker", "delete", "-y", worker.name, check=False).returncode)
        for path in "", ":out":
            self.assertIn(f"--input {job}:PATH", self.finish(self.submit("true", "--input", f"{job}{path}"), "FAILED").ended.message)
        self.assertEqual(self.got(self.submit("echo got $(find in -type f)", "--input", f"{job}:plots=in")), ["in/plots/loss"])
        self.assertIn("its output files are gone", self.cluster.error("rerun", job, "--resume", *on(self.workers[0])))

    def test_an_input_keeps_a_link_that_leads_outside(self):
        job = self.submit("ln -s /etc/passwd data")
        self.assertEqual(self.got(self.submit("echo got $(readlink in/data)", "--input", f"{job}=in")), ["/etc/passwd"])

    def test_an_upload_that_is_too_deep_is_refused(self):
        self.write({"d/" * 200 + "file": ""})
        self.assertIn("128 directory levels", self.cluster.error("submit", "--files", ".", "--", "true"))


class Nodes(QueueTest):
    """Each job of a chain on two nodes runs one script for each rank."""

    def chain(self, flags, *steps):
        def by_rank(first, second):
            return f'if [ "$NODE_RANK" = 0 ]; then {first}; else {second}; fi'

        self.write({"out/uploaded": ""})
        job = self.submit(by_rank(*steps[0]), "--nodes", 2, *flags)
        for step in steps[1:]:
            self.finish(job)
            job = self.resume(job, "--resumable", *sh(by_rank(*step)))
        return self.got(job)

    def test_files_in_an_uploaded_directory_do_not_return(self):
        show = "echo got $(ls out) $(cat out/shard)"
        steps = ("echo 1 >out/old", "echo 1 >out/shard"), ("rm out/old", "echo 2 >out/shard"), (show, show)
        self.assertEqual(self.chain(["--resumable"], *steps), ["shard uploaded 2"] * 2)

    def test_a_setup_may_not_change_the_restored_files(self):
        job = self.submit("echo 1 >count", "--nodes", 2, "--resumable", "--setup", "echo 0 >count")
        resumed = self.resume(job, *sh("echo got $(cat count)"))
        self.assertIn("it has changed `count`", self.start_failure(resumed))
        self.assertEqual(self.got(self.resume(job, "--setup", "[ -e count ]", *sh("echo got $(cat count)"))), ["1"] * 2)

    def test_a_node_that_is_stopped_during_its_download_has_a_log(self):
        self.write({"data": os.urandom(8 << 20).hex()})
        with slow_link(self.workers[1]):
            job = self.submit("echo got it", "--nodes", 2, "--setup", "exit 1")
            self.start_failure(job)
        self.assertIn("before its command started", self.logs(job))

    def test_a_setup_that_leaves_them_alone_does_not_bring_back_what_the_job_has_deleted(self):
        setup = "[ -e count ] || echo 0 >count; mkdir -p todo __pycache__; touch todo/a todo/b; date +%N >__pycache__/code.pyc"
        work, show = "echo 1 >count; rm todo/a; echo >__pycache__/code.pyc", "echo got $(cat count) $(ls todo)"
        steps = (work, work), ("true", "true"), (show, show)
        self.assertEqual(self.chain(["--resumable", "--setup", setup], *steps), ["1 b"] * 2)

    def test_the_first_snapshot_has_the_output_files_that_the_job_resumed(self):
        show = "echo got $(cat a out/b c)"
        steps = ("echo 1 >a", "echo 2 >out/b"), ("echo 3 >c", "true"), (show, show)
        self.assertEqual(self.chain([], *steps), ["1 2 3"] * 2)


class Updates(QueueTest):
    def test_a_waiting_job_becomes_resumable(self):
        job = self.submit(f"{NEXT_STEP}; [ $step = 2 ]", "--hold", "--retry", 1)
        self.client.update(str(job), resumable=True)
        self.cluster.drigs("release", job)
        self.assertEqual(self.got(job), ["2"])

    def test_a_running_job_becomes_resumable(self):
        for nodes in 1, 2:
            with self.subTest(nodes):
                write = '[ "${NODE_RANK:-0}" != 0 ] || echo saved >last.ckpt'
                job = self.submit(f"[ $DRIGS_ATTEMPT = 1 ] || exec cat last.ckpt; {write}; echo ready; sleep 1000", "--nodes", nodes)
                self.wait_for_log(job, "ready")
                self.cluster.drigs("update", job, "--resumable")
                self.wait_for_snapshot(job, "saved\n")
                self.cluster.drigs("requeue", job)
                self.finish(job)
                self.assertIn("saved", self.logs(job))

    def test_what_cannot_become_resumable_is_refused(self):
        bare, synced = (self.cluster.submit("--hold", "--", "true"), self.submit("echo ready; sleep 1000", "--checkpoint-sync"))
        self.wait_for_log(synced, "ready")
        self.assertIn("has no upload", self.cluster.error("update", bare, "--resumable"))
        self.assertIn("already syncs", self.cluster.error("update", synced, "--resumable"))
        self.assertEqual(self.http("PATCH", f"/v1/jobs/{bare}", {"resumable": False})[0], 400)
        self.cluster.drigs("cancel", bare, synced)


class NoRoom(QueueTest):
    def set_quota(self, size):
        self.cluster.drigs("storage", "settings", "--user", "ann", "--quota", size, token=self.cluster.secret)

    def outgrow(self, name, *flags, then="true"):
        """Returns a running job whose second save does not fit, once it says so."""
        self.set_quota("1G")
        on_first = '[ "${NODE_RANK:-0}" != 0 ] ||'
        script = f"{on_first} echo early >last.ckpt; {until_exists(name)}; {on_first} {OUTGROWS}; {until_exists(f'{name}-end')}; {then}"
        job = self.submit(script, "--resumable", *flags)
        self.wait_for_snapshot(job, "early\n")
        self.set_quota("2M")
        self.signal(name)
        wait_for("the warning", lambda: "no room for its snapshot" in self.cluster.drigs("jobs", job).stdout)
        self.assertRegex(self.cluster.drigs("inspect", job).stdout, r"(?s)Warning .*cannot store its newest snapshot.*quota")
        return job

    def test_the_warning_ends_with_the_next_snapshot(self):
        job = self.outgrow("clears", then="echo small >last.ckpt; sleep 1000")
        self.set_quota("1G")
        self.signal("clears-end")
        self.wait_for_snapshot(job, "small\n")
        self.assertNotIn("no room", self.cluster.drigs("jobs", job).stdout)
        self.cluster.drigs("cancel", job)

    def test_later_jobs_get_the_final_files(self):
        for nodes in 1, 2:
            with self.subTest(nodes):
                job = self.outgrow(f"final-{nodes}", "--nodes", nodes)
                self.signal(f"final-{nodes}-end")
                self.finish(job)
                self.set_quota("1G")
                self.cluster.drigs("cp", f"{job}:last.ckpt", self.dir.parent / "copy")
                self.assertEqual((self.dir.parent / "copy").read_bytes()[:6], b"final\n")
                self.assertEqual(set(self.got(self.resume(job, *SHOW))), {"final"})
                self.assertEqual(self.got(self.submit("echo got $(head -1 in/last.ckpt)", "--input", f"{job}=in")), ["final"])
                self.assertEqual(set(self.got(self.resume(job, "--from-snapshot", *SHOW))), {"early"})

    def test_a_resume_says_that_the_final_files_are_out_of_reach(self):
        away, other = self.workers
        job = self.outgrow("away", *on(away))
        self.signal("away-end")
        self.finish(job)
        self.set_quota("1G")
        away.kill()
        self.addCleanup(self.cluster.wait_for_worker, away)
        self.addCleanup(away.start)
        resumed = self.resume(job, *on(other), *SHOW)
        self.assertEqual(self.got(resumed), ["early"])
        self.assertIn("an earlier snapshot", self.cluster.drigs("inspect", resumed).stdout)

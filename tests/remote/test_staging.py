"""Downloads before a job starts, and uploads of its artifacts after it exits."""

import os

from cluster import ClusterTest
from drigs_testing import wait_for


class StagingTest(ClusterTest):
    def submit(self, script, *flags, **options):
        return self.cluster.submit(*flags, "--", "sh", "-ec", script, **options)

    def finish(self, state, script, *flags, **options):
        job = self.submit(script, *flags, **options)
        self.cluster.wait_for_state(job, state)
        return job

    def read(self, job, path, place="store"):
        return self.cluster.drigs("cp", "--from", place, f"{job}:{path}", "-").stdout

    def explain(self, job):
        return " ".join(self.cluster.drigs("explain", job).stdout.split())


class Artifacts(StagingTest):
    options = {"controllers": 1, "run_as": "daemon", "worker_args": ["--keep-output-size", "1M"]}

    def test_results_return_however_the_job_ends(self):
        ends = {"true": "COMPLETED", "exit 3": "FAILED", "sleep 600": "FAILED", "sleep 601": "CANCELLED"}
        # The shell must write its file within the limit.
        limit = {"sleep 600": ["--time", "6s"]}
        jobs = {end: self.submit(f"echo {end} >out; echo saved; {end}", "--artifacts", "out", *limit.get(end, [])) for end in ends}
        self.cluster.wait_for_output(jobs["sleep 601"], "saved")
        self.cluster.wait_for_state(jobs["sleep 601"], "RUNNING")
        self.assertEqual(self.read(jobs["sleep 601"], "out", "worker"), "sleep 601\n")
        self.cluster.drigs("cancel", jobs["sleep 601"])
        for end, job in jobs.items():
            self.cluster.wait_for_state(job, ends[end])
            self.assertEqual(self.read(job, "out"), f"{end}\n")

    def test_a_bad_path_fails_the_job_and_loses_nothing(self):
        worker, jobs = self.cluster.workers[0], []
        for script, message in [("true", "`bad` does not exist"), ("touch bad; chmod 0 bad", "ermission denied")]:
            job = self.finish("FAILED", f"echo ok >good; head -c 2M /dev/zero >big; {script}", "--artifacts", "bad", "--artifacts", "good")
            self.assertIn(message, self.explain(job))
            self.assertIn(f"remain on worker worker-1 in {worker.data}/finished/{job}.0.1/files", self.explain(job))
            self.assertEqual(self.read(job, "good"), "ok\n")
            jobs.append(job)
        discarding = self.finish("COMPLETED", "head -c 2M /dev/zero >big", "--artifacts", "big", "--discard-output")
        stored = worker.data / f"finished/{discarding}.0.1"
        wait_for("the attempt to be archived", lambda: not any((worker.data / "attempts").iterdir()))
        worker.kill()
        worker.start()
        wait_for("the size limit to be enforced", lambda: not stored.exists())
        for job in jobs:
            self.assertTrue((worker.data / f"finished/{job}.0.1/files/big").exists())
        self.cluster.drigs("storage", "delete", jobs[0])
        for text in (self.explain(jobs[0]), self.cluster.drigs("inspect", jobs[0], "-o", "json").stdout):
            self.assertIn("the job's files were deleted", text)
            self.assertNotIn("remain on worker", text)
        self.assertIn("remain on worker", self.explain(jobs[1]))

    def test_output_files_outlast_the_size_limit_however_the_job_ends(self):
        cluster, worker = self.cluster, self.cluster.workers[0]
        (cluster.cwd / "code").write_bytes(os.urandom(2 << 20))

        def run(state, end, *flags):
            job = self.finish(state, f"head -c 2M /dev/zero >model; echo $DRIGS_ATTEMPT >out; {end}", "--files", "code", *flags)
            return job, worker.data / f"finished/{job}.0.1/files"

        kept = [run("COMPLETED", "true"), run("FAILED", "false", "--artifacts", "out"), run("FAILED", "false", "--retry", 1)]
        kept.append(run("COMPLETED", "true", "--artifacts", "out"))
        gone = [run("COMPLETED", "true", "--artifacts", "out", "--discard-output"), run("FAILED", "false", "--discard-output")]
        gone.append(run("FAILED", "rm model out; false"))
        wait_for("the attempts to be archived", lambda: not any((worker.data / "attempts").iterdir()))
        worker.kill()
        worker.start()
        wait_for("the size limit", lambda: not any((files / "code").exists() for _, files in kept + gone))
        wait_for("the other directories to go", lambda: not any(files.exists() for _, files in gone))
        cluster.wait_for_worker(worker)
        for job, _ in kept:
            self.assertEqual(len(self.read(job, "model", "worker")), 2 << 20)
        retried = kept[2][0]
        self.assertEqual([cluster.drigs("cp", "--attempt", it, f"{retried}:out", "-").stdout for it in (1, 2)], ["1\n", "2\n"])
        cluster.drigs("storage", "delete", retried)
        self.assertIn("was deleted", cluster.drigs("cp", "--attempt", 1, f"{retried}:out", "-", check=False).stderr)

    def test_a_task_that_waits_again_is_copied_from_its_last_run(self):
        cluster = self.cluster
        job = self.submit("echo saved | tee out; sleep 600", "--artifacts", "other")
        cluster.wait_for_output(job, "saved")
        cluster.drigs("hold", job)
        cluster.drigs("requeue", job)
        cluster.wait_for_state(job, "PENDING")
        copied = cluster.drigs("cp", f"{job}:out", "-")
        self.assertEqual((copied.stdout, "so attempt 1 is read" in copied.stderr), ("saved\n", True))
        self.assertIn("has no attempt 2", cluster.error("cp", "--attempt", 2, f"{job}:out", "-"))
        cluster.drigs("cancel", job)
        self.assertEqual(self.read(job, "out", "worker"), "saved\n")

    def test_an_attempt_of_an_array_is_copied_also_from_the_tasks_that_wait_again(self):
        cluster = self.cluster
        job = self.submit("echo saved | tee out; [ $DRIGS_TASK_ID = 0 ] || sleep 600", "--artifacts", "out", "-a", "0-1")
        cluster.wait_for_output(f"{job}.0", "saved")
        cluster.wait_for_output(f"{job}.1", "saved")
        cluster.drigs("hold", job)
        cluster.drigs("requeue", f"{job}.1")
        cluster.wait_for_state(job, "PENDING")
        cluster.drigs("cp", "--from", "worker", "--attempt", 1, f"{job}:out", "first")
        self.assertEqual([(cluster.cwd / f"first/{it}/out").read_text() for it in (0, 1)], ["saved\n"] * 2)
        cluster.drigs("cancel", job)

    def test_a_full_store_fails_only_a_job_with_artifacts(self):
        token = self.cluster.token("ann")
        self.cluster.drigs("storage", "settings", "--user", "ann", "--quota", "1M")
        job = self.finish("FAILED", "head -c 3M /dev/urandom >out", "--artifacts", "out", token=token)
        self.assertRegex(self.explain(job), "cannot upload the artifacts.*quota.*remain on worker worker-1")
        self.finish("COMPLETED", "head -c 3M /dev/urandom", token=token)

    def test_a_job_reads_the_artifacts_of_an_array(self):
        source = self.submit("echo $DRIGS_TASK_ID >out", "--array", "0-1", "--artifacts", "out")
        script = f"cat inputs/{source}/*/out one/out; stat -c %U one/out"
        job = self.finish("COMPLETED", script, "--input", source, "--input", f"{source}.1:out=one")
        self.assertEqual(self.cluster.drigs("logs", job).stdout, "0\n1\n1\ndaemon\n")
        self.assertIn("typo", self.explain(self.finish("FAILED", "true", "--input", f"{source}:typo")))

    def test_an_input_never_changes_the_users_own_files(self):
        directory = self.cluster.workers[0].dir / "project"
        directory.mkdir(0o755)
        source = self.finish("COMPLETED", "mkdir out; echo new >out/o; ln -s o out/link", "--artifacts", "out")
        flags = ["--chdir", directory, "--input", f"{source}=."]
        self.assertRegex(self.explain(self.finish("FAILED", "true", *flags)), f"{directory}.*runs as daemon.*--files")
        directory.chmod(0o777)
        self.finish("COMPLETED", "grep new out/link; [ $DRIGS_ATTEMPT = 2 ]", *flags, "--array", "0-1", "--retry", 1)
        (directory / "out/o").write_text("own\n")
        self.assertIn("`out/o` already exists", self.explain(self.finish("FAILED", "true", *flags)))
        self.assertEqual((directory / "out/o").read_text(), "own\n")

    def test_wildcards_select_artifacts(self):
        flags = [f"--artifacts={it}" for it in ["*/*.pt", "r[0-9]/log", "x[1]", "*.none"]]
        job = self.finish("FAILED", "mkdir r1 r2; touch r1/a.pt r1/.b.pt r1/log r2/c.pt r2/d x1 'x[1]'", *flags)
        self.assertIn("incomplete: the artifact `*.none` does not exist; the other", self.explain(job))
        stored = [it["path"] for it in self.cluster.json("artifacts", job) if it["type"] == "file"]
        self.assertEqual(stored, ["r1/a.pt", "r1/log", "r2/c.pt", "x[1]"])

    def test_files_are_accessed_with_the_rights_of_the_jobs_user(self):
        directory = self.cluster.workers[0].dir / "roots"
        directory.mkdir(0o755)
        (directory / "public").write_text("public")
        (directory / "private").touch(0o640)
        job = self.submit("echo up; until [ -e end ]; do sleep 0.1; done", "--chdir", directory, "--artifacts", ".")
        self.cluster.wait_for_output(job, "up")
        self.cluster.wait_for_state(job, "RUNNING")
        self.assertIn("ermission denied", self.cluster.error("cp", f"{job}:private", "-"))
        (directory / "end").touch()
        self.cluster.wait_for_state(job, "FAILED")
        self.assertRegex(self.explain(job), "private.*ermission denied")
        self.assertEqual(self.read(job, "public"), "public")
        source = self.finish("COMPLETED", "touch out", "--artifacts", "out")
        for flags in [["--input", source], ["--checkpoint-sync", "--checkpoint-dir", "saved"]]:
            self.assertIn("ermission denied", self.explain(self.finish("FAILED", "true", "--chdir", directory, *flags)))
        self.assertEqual(sorted(os.listdir(directory)), ["end", "private", "public"])

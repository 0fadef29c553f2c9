"""The owner of a job that named no artifacts can find, fetch and store what it wrote. Nobody else can."""

import signal

from drigs_testing import TIMEOUT, wait_for
from project_helpers import ProjectTest, on, sh, until_exists

WRITE = "mkdir -p out; echo weights >out/model; echo key >private"
SHOW_INPUTS = "echo got $(find -L inputs -type f | xargs cat)"


class OutputTest(ProjectTest):
    def setUp(self):
        super().setUp()
        self.write({"code": "uploaded"})

    def submit(self, *flags, script=WRITE):
        return self.cluster.submit("--files", ".", *flags, *sh(script))

    def finished(self, *flags, script=WRITE):
        self.finish(job := self.submit(*flags, script=script))
        return job

    def read(self, job, path, *flags, **options):
        return self.cluster.drigs("cp", *flags, f"{job}:{path}", "-", **options).stdout

    def output(self, job):
        (entry,) = self.cluster.json("artifacts", "--output-files", job)
        return entry

    def artifacts(self, job):
        return self.cluster.drigs("artifacts", job, check=False).stdout


class Finding(OutputTest):
    @classmethod
    def setUpClass(cls):
        super().setUpClass()
        cls.worker, cls.other = cls.add_worker(has_tools=False), cls.add_worker(has_tools=False)

    def test_run_ends_with_a_command_that_fetches_them(self):
        done = self.cluster.drigs("run", "--files", ".", *sh(f"{WRITE}; echo done; exit 3"), check=False)
        self.assertEqual((done.returncode, done.stdout), (3, "done\n"))
        last = done.stderr.splitlines()[-1]
        self.assertRegex(last, r"left 2 output files \(12 ?B\), kept by worker-\d until ")
        self.cluster.drigs(*(command := last.split("`")[1].split()[1:]))
        self.assertEqual((self.dir / command[-1] / "out/model").read_text(), "weights\n")

    def test_run_says_nothing_if_there_is_nothing_to_fetch(self):
        for flags in ["--files", ".", "--", "cat", "code"], ["--", "true"], ["--files", ".", "--artifacts", "out", *sh(WRITE)]:
            self.assertNotIn("output file", self.cluster.drigs("run", *flags).stderr)

    def test_they_are_listed_without_the_upload_and_are_not_stored_unasked(self):
        job = self.finished(*on(self.worker))
        entry = self.output(job)
        self.assertEqual([it["path"] for it in entry["files"]], ["out/model", "private"])
        self.assertEqual((entry["place"], entry["worker"], entry["is_stored"]), ("worker", self.worker.name, False))
        self.assertIsNotNone(entry["expires_at"])
        self.assertRegex(self.cluster.drigs("inspect", job).stdout, f"2 files .* on {self.worker.name} until ")
        self.assertEqual(self.http("GET", f"/v1/jobs/{job}/output-files")[1]["attempts"][0]["file_count"], 2)

    def test_another_job_reads_them_as_its_input(self):
        first = self.submit(*on(self.worker), script=f"{until_exists('input')}; {WRITE}")
        second = self.submit(*on(self.other), "--input", first, script=f"echo got $(cat inputs/{first}/out/model) $(ls inputs/{first})")
        (self.worker.dir / "scratch/input").touch()
        self.assertEqual(self.got(second), ["weights out private"])
        self.assertEqual(self.output(second)["file_count"], 0)
        self.assertTrue(self.output(first)["is_stored"])

    def test_an_input_with_a_path_stores_only_that(self):
        first = self.finished()
        self.assertEqual(self.got(self.submit("--input", f"{first}:out", script=SHOW_INPUTS)), ["weights"])
        self.assertFalse(self.output(first)["is_stored"])
        self.assertEqual(self.got(self.submit("--input", f"{first}:private", script=SHOW_INPUTS)), ["key"])

    def test_they_become_a_dataset(self):
        self.cluster.drigs("dataset", "create", "made", "--from-job", f"{self.finished()}:out")
        self.assertEqual(self.got(self.submit("--dataset", "made=inputs", script=SHOW_INPUTS)), ["weights"])

    def test_a_finished_job_gets_artifacts(self):
        job = self.finished()
        self.assertIn("`absent` does not exist", self.cluster.error("update", job, "--artifacts", "absent"))
        self.cluster.drigs("update", job, "--artifacts", "out")
        self.assertIn("out/model", self.artifacts(job))
        self.assertNotIn("private", self.artifacts(job))
        self.cluster.drigs("update", job, "--artifacts", "private")
        self.assertLessEqual({"out/model", "private"}, set(self.artifacts(job).split()))

    def test_a_running_job_gets_artifacts_which_it_stores_at_its_end(self):
        job = self.submit(*on(self.worker), script=f"{WRITE}; echo ready; {until_exists('end')}; echo final >out/model")
        self.wait_for_log(job, "ready")
        self.cluster.drigs("update", job, "--artifacts", "out")
        (self.worker.dir / "scratch/end").touch()
        self.finish(job)
        self.assertEqual(self.read(job, "out/model", "--from", "store"), "final\n")

    def test_a_reader_gets_only_named_files(self):
        plain, resumable = self.finished(), self.finished("--resumable", "--artifacts", "out")
        self.finish(self.cluster.json("rerun", plain, "--resume")["job_id"])
        for job in plain, resumable:
            self.cluster.drigs("grant", job, "bob")
            for flags in [], ["--checkpoint"], ["--from", "worker"], ["--from", "store"]:
                self.assertNotIn("key", self.read(job, "private", *flags, token=self.bob, check=False))
                self.assertNotIn("private", self.cluster.drigs("artifacts", *flags[:1], job, token=self.bob, check=False).stdout)
            for command in ["artifacts", "--output-files", job], ["update", job, "--artifacts", "private"]:
                self.cluster.error(*command, token=self.bob)
            self.assertEqual(self.http("GET", f"/v1/jobs/{job}/output-files", token=self.bob)[0], 403)
        self.cluster.error("dataset", "create", "taken", "--from-job", plain, token=self.bob)
        reading = self.cluster.drigs("run", "--input", plain, *sh("cat inputs/*/private"), token=self.bob, check=False)
        self.assertNotIn("key", reading.stdout)
        self.assertNotEqual(reading.returncode, 0)
        self.cluster.drigs("update", plain, "--artifacts", "out")
        for job in plain, resumable:
            self.assertEqual(self.read(job, "out/model", token=self.bob), "weights\n")


class LocalEdits(OutputTest):
    SCRIPT = "echo job >src/changed; cp code src/copy"

    @classmethod
    def setUpClass(cls) -> None:
        super().setUpClass()
        cls.worker = cls.add_worker(has_tools=False)

    def setUp(self) -> None:
        super().setUp()
        self.write({"src/changed": "uploaded", "src/edited": "uploaded", "src/same": "uploaded"})

    def edit(self, top: str = ".") -> None:
        self.write({f"{top}/src/{name}": "local" for name in ("changed", "copy", "edited")})

    def contents(self, top: str = ".") -> list[str]:
        return [(self.dir / top / "src" / name).read_text().strip() for name in ("changed", "copy", "edited", "same")]

    def test_only_the_unchanged_upload_is_held_back(self) -> None:
        """rudiedirkx/rweb#50: a download undid local edits. leggedrobotics/kleinkram#2168: the summary did not say what was replaced."""
        job = self.finished("--artifacts", ".", script=self.SCRIPT)
        for words in [f"{job}:", "."], ["--from", "worker", f"{job}:", "."], [f"{job}:src", "."], [f"{job}:src/.", "src"]:
            with self.subTest(words):
                self.edit()
                self.assertRegex(self.cluster.error("cp", *words), "kept your different `(src/)?edited`, because .* --overwrite")
                self.assertEqual(self.contents(), ["job", "uploaded", "local", "uploaded"])
        for words in [f"{job}:src/edited", "src"], [f"{job}:code", "src/edited"], ["--from", "code", f"{job}:src/edited", "src/edited"]:
            self.assertIn("kept your different `edited`", self.cluster.error("cp", *words))
        self.assertEqual(self.contents()[2], "local")
        self.cluster.drigs("cp", "--overwrite", f"{job}:", ".")
        self.assertEqual(self.contents(), ["job", "uploaded", "uploaded", "uploaded"])
        self.cluster.drigs("cp", f"{job}:", ".")

    def test_each_task_of_an_array_is_compared(self) -> None:
        job = self.finished("--artifacts", "src", "--array", "0-1", script=self.SCRIPT)
        self.edit("all/1")
        self.assertIn("kept your different `1/src/edited`,", self.cluster.error("cp", f"{job}:src", "all"))
        self.assertEqual([self.contents(f"all/{task}")[2] for task in (0, 1)], ["uploaded", "local"])

    def test_a_reader_keeps_every_file_that_differs(self) -> None:
        job = self.finished("--artifacts", "src", script=self.SCRIPT)
        self.cluster.drigs("grant", job, "bob")
        self.cluster.drigs("cp", f"{job}:", "fetched", token=self.bob)
        self.cluster.drigs("cp", f"{job}:", "fetched", token=self.bob)
        self.edit("fetched")
        self.assertIn("only the job's owner can tell", self.cluster.error("cp", f"{job}:", "fetched", token=self.bob))
        kept = {it.name: it.read_text() for it in (self.dir / "fetched/src").iterdir()}
        self.assertEqual(kept, dict.fromkeys(["changed", "copy", "edited"], "local"))

    def test_a_job_without_an_upload_replaces_files(self) -> None:
        self.finish(job := self.cluster.submit("--artifacts", "out", *sh("echo job >out")))
        self.cluster.drigs("cp", f"{job}:out", "code")
        self.assertEqual((self.dir / "code").read_text(), "job\n")


class VanishingWorkers(OutputTest):
    @classmethod
    def setUpClass(cls):
        super().setUpClass()
        cls.lasting = cls.add_worker(has_tools=False)

    def assert_outlives(self, job, worker):
        worker.destroy()
        self.assertEqual(self.read(job, "out/model"), "weights\n")
        resumed = self.cluster.json("rerun", job, "--resume", *on(self.lasting), *sh("echo got $(cat private code)"))["job_id"]
        self.assertEqual(self.got(resumed), ["key uploaded"])

    def test_an_ephemeral_worker_stores_them_before_the_job_ends(self):
        worker = self.add_worker("--ephemeral", has_tools=False)
        self.assert_outlives(self.finished(*on(worker)), worker)

    def test_a_worker_stores_them_after_its_termination_notice(self):
        worker = self.add_worker(has_tools=False)
        job = self.finished(*on(worker))
        worker.process.send_signal(signal.SIGUSR1)
        worker.process.wait(TIMEOUT)
        wait_for("the files to be stored", lambda: self.output(job)["is_stored"])
        self.assert_outlives(job, worker)

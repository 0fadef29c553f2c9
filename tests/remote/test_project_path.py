"""The directory that a worker makes for a job: its path, its parent and what an upload puts there."""

import tempfile
from pathlib import Path

from apptainer_helpers import ApptainerTest, add_apptainer_worker, on, sh


class ProjectPath(ApptainerTest):
    @classmethod
    def setUpClass(cls):
        super().setUpClass()
        cls.other = add_apptainer_worker(cls.cluster, as_root=True)

    def setUp(self):
        self.dir = Path(tempfile.mkdtemp(dir=self.cluster.cwd)) / "project"
        (self.dir / "src").mkdir(parents=True)
        (self.dir / "src/code").write_text("code\n")

    def drigs(self, *args, **options):
        return self.cluster.drigs(*args, **{"cwd": self.dir, **options})

    def run_job(self, *args, **options):
        """Returns the job's id and its stdout."""
        done = self.drigs("run", *args, **options)
        return done.stderr.split("submitted job ")[1].split()[0], done.stdout.strip()

    def test_a_project_has_one_path(self):
        places = [on(self.root), on(self.other), (*on(self.own), "--container", self.small)]
        (path,) = {self.run_job("--files", ".", *it, "--", "pwd")[1] for it in places}
        self.assertRegex(path, "^/run/drigs-projects/[0-9a-f]+/project$")
        self.assertEqual(self.run_job("--files", "..", *on(self.root), "--", "pwd", cwd=self.dir / "src")[1], f"{path}/src")
        self.assertNotEqual(self.run_job("--files", ".", *on(self.root), "--", "pwd", cwd=self.dir / "src")[1], path)

    def test_the_parent_is_private_and_output(self):
        script = sh("ls -A ..; mkdir ../outputs; echo weights >../outputs/model; echo log >log")
        for number, place in enumerate([on(self.root), on(self.root), on(self.own), (*on(self.root), "--container", self.small)]):
            job, listed = self.run_job("--files", ".", *place, *script)
            self.assertEqual(listed, "project")
            copy = self.dir.parent / str(number)
            self.drigs("cp", f"{job}:../outputs/model", copy)
            self.assertEqual(copy.read_text(), "weights\n")
            resumed = self.cluster.json("rerun", "--resume", job, *on(self.other), *sh("cat ../outputs/model log"))["job_id"]
            self.assertEqual(self.output(resumed), ["weights", "log"])

    def test_a_resume_prefers_a_worker_that_gives_the_path(self):
        for worker in (self.own, self.other):
            self.drigs("worker", "drain", worker.name)
        job, path = self.run_job("--files", ".", *sh("pwd | tee path"))
        for worker in (self.own, self.other):
            self.drigs("worker", "resume", worker.name)
        self.assertEqual(self.output(self.cluster.json("rerun", "--resume", job, "--", "pwd")["job_id"]), [path])
        self.assertNotEqual(self.output(self.cluster.json("rerun", "--resume", job, *on(self.own), "--", "pwd")["job_id"]), [path])

    def test_paths_of_a_subdirectory_are_relative_to_it(self):
        job, _ = self.run_job("--files", "..", "--artifacts", "out", *sh("cp code out"), cwd=self.dir / "src")
        self.assertIn("src/out", self.drigs("artifacts", job).stdout)
        reader = "--files", "..", "--input", job, "--", "cat", f"inputs/{job}/src/out"
        self.assertEqual(self.run_job(*reader, cwd=self.dir / "src")[1], "code")

    def test_without_the_directory_a_job_gets_an_empty_one(self):
        done = self.drigs("run", *sh("ls -A; echo kept >out"))
        self.assertEqual((done.stdout, "empty directory" in done.stderr), ("", True))
        self.drigs("cp", done.stderr.split("submitted job ")[1].split()[0] + ":out", ".")
        self.assertEqual((self.dir / "out").read_text(), "kept\n")
        self.assertNotIn("empty directory", self.drigs("run", "--empty-dir", "--", "true").stderr)

    def test_an_empty_upload_runs(self):
        """ray-project/ray#15255."""
        (self.dir / "src/code").unlink()
        self.assertEqual(self.run_job("--files", ".", "--", "find", ".")[1].split(), [".", "./src"])
        self.assertEqual(self.run_job("--files", ".", "--", "find", ".", cwd=self.dir / "src")[1], ".")

    def test_a_directory_that_vanishes_fails_the_job(self):
        gone = self.shared / "gone"
        gone.mkdir()
        job = self.cluster.submit("--hold", "--", "true", cwd=gone)
        gone.rmdir()
        self.drigs("release", job)
        self.cluster.wait_for_state(job, "FAILED")
        self.assertIn(str(gone), self.drigs("explain", job).stdout)

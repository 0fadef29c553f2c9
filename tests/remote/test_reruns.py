"""`drigs rerun`, `drigs results` and `drigs cp --from code`, and the same through Python and HTTP."""

import asyncio
import csv
import io
import tarfile
from pathlib import Path

from project_helpers import ProjectTest, drigs, sh

TRAIN = """echo "{\\"loss\\": $lr, \\"code\\": \\"original\\"}" >"$DRIGS_RESULTS_FILE"; echo got original $lr $WORD"""


class Reruns(ProjectTest):
    @classmethod
    def setUpClass(cls):
        super().setUpClass()
        cls.worker = cls.add_worker()

    def rerun(self, *args, **options):
        return self.cluster.json("rerun", *args, **options)["job_id"]

    def results(self, job, *flags):
        return list(csv.DictReader(io.StringIO(self.cluster.drigs("results", job, "-o", "csv", *flags).stdout)))

    def origin(self, job):
        settings = self.client.job(str(job)).spec.job_file()
        return settings.get("git_commit"), settings.get("git_dirty")

    def files(self, directory):
        return {str(it.relative_to(directory)): it.read_text() for it in Path(directory).rglob("*") if it.is_file()}

    def test_new_code_gets_the_files_that_the_original_added(self):
        self.new_directory()
        self.write({".drigsignore": "*.cfg\n", "a.cfg": "a1", "b.cfg": "b1", "c.cfg": "c1", "gone.cfg": "g", "../outside.cfg": "o"})
        added = [word for it in (".", "a.cfg", "gone.cfg", "../outside.cfg") for word in ("--files", it)]
        job = self.cluster.submit(*added, *sh("echo got $(cat *.cfg)"))
        self.assertEqual(self.got(job), ["a1go"])
        self.write({"a.cfg": "a2"})
        (self.cluster.cwd / "gone.cfg").unlink()
        second = self.cluster.drigs("rerun", "--parsable", self.rerun(job), "--files", ".", "--files", "b.cfg")
        self.assertRegex(second.stderr, r"(?s)also uploading `a.cfg`, as.*`gone.cfg`, `/\S+/outside.cfg`, which this directory lacks")
        second = second.stdout.strip()
        jobs = [second, self.rerun(second, "--files", "."), self.rerun(second, "--files", "c.cfg")]
        self.assertEqual([self.got(it) for it in jobs], [["a2b1"], ["a2b1"], ["c1"]])

    def test_a_rerun_has_the_submitted_code_and_settings_with_the_changes(self):
        self.write({"train.sh": TRAIN})
        job = self.cluster.submit("--files", ".", "-J", "one", "-c", "2", "-t", "1h", "-e", "lr=1", "-e", "WORD=a", "--", "sh", "train.sh")
        self.new_directory()
        self.write({"train.sh": "echo got edited $lr", "pyproject.toml": "[tool.drigs]\ncpus = 3\n"})
        changed = self.rerun(job, "-e", "WORD=b", "-t", "2h")
        jobs = [self.rerun(job), changed, self.rerun(changed, *sh("lr=2 sh train.sh")), self.rerun(job, "--files", ".")]
        self.assertEqual([self.got(it) for it in jobs], [["original 1 a"], ["original 1 b"], ["original 2 b"], ["edited 1"]])
        settings = [(it.name, it.cpus, it.time_limit) for it in map(self.finish, jobs[:2])]
        self.assertEqual(settings, [("one", 2, 3600), ("one", 2, 7200)])

    def test_a_rerun_with_project_builds_the_current_directory(self):
        self.write_requirements("first")
        job = self.cluster.submit("--project", "--", "python", "main.py")
        self.new_directory()
        self.write_requirements("second", version="2.0")
        jobs = [self.rerun(job), self.rerun(job, "--project"), self.client.rerun(str(job)), self.client.rerun(str(job), project=True)]
        self.assertEqual([self.got(it) for it in jobs], [["1.0"], ["2.0"], ["1.0"], ["2.0"]])

    def test_the_best_task_of_a_sweep_is_found_and_repeated(self):
        self.write({"train.sh": TRAIN})
        job = self.cluster.submit("--files", ".", "--sweep", "lr=10,0.50,9,1e-05", "--", "sh", "train.sh")
        self.finish(job)
        rows = self.results(job, "--sort", "loss")
        self.assertEqual(list(rows[0]), ["task_id", "lr", "code", "loss", "status", "seconds"])
        expected = [(f"{job}.3", "1e-05"), (f"{job}.1", "0.50"), (f"{job}.2", "9"), (f"{job}.0", "10")]
        self.assertEqual([(it["task_id"], it["loss"]) for it in rows], expected)
        table = self.cluster.drigs("results", job, "--sort", "lr", "--reverse").stdout.splitlines()
        self.assertEqual(table[0].split(), ["TASK", "lr", "code", "loss", "STATE", "TIME"])
        self.assertEqual(table[1].split()[:5], [f"{job}.0", "10", "original", "10", "COMPLETED"])
        self.assertIn("choose one of: lr, code, loss", self.cluster.error("results", job, "--sort", "accuracy"))
        self.assertIn("use --sweep lr=VALUE", self.cluster.error("rerun", job, "-e", "lr=1"))
        best = self.rerun(rows[0]["task_id"], "--sweep", "WORD=a,b")
        self.assertEqual(self.got(best), ["original 1e-05 a", "original 1e-05 b"])

    def test_invalid_results_give_one_warning_and_fail_no_task(self):
        files = ['{"loss": 1}', "loss: 1", '{"loss": NaN}', '{"loss": 2, "f1": ', '{"loss": 3, "text": "%s"}' % ("x" * 5000)]
        self.write({str(index): text for index, text in enumerate(files)})
        job = self.cluster.submit("--files", ".", "-a", "0-5", *sh("cp $DRIGS_TASK_ID $DRIGS_RESULTS_FILE || true"))
        self.finish(job)
        self.assertEqual([it["loss"] for it in self.results(job, "--sort", "loss", "--reverse")], ["3", "1", "NaN", "", "", ""])
        warnings = self.cluster.drigs("results", job).stderr.splitlines()
        causes = {1: "is not a JSON object", 3: "is not a JSON object", 4: "is larger than the limit of 4K"}
        for warning, (index, cause) in zip(warnings, causes.items(), strict=True):
            self.assertIn(f"task {job}.{index}: $DRIGS_RESULTS_FILE {cause}", warning)
        self.assertEqual(self.logs(f"{job}.4").count("is larger"), 1)
        self.assertIn("is larger", self.client.results(str(job))[4].results_error)

    def test_new_files_bring_the_new_script(self):
        self.write({"bin/job.sh": "#!/bin/sh\necho got old $1"})
        job = self.cluster.submit("--files", ".", "bin/job.sh", "word")
        self.new_directory()
        self.write({"bin/job.sh": "#!/bin/bash\necho got new $1", "other": ""})
        jobs = [self.rerun(job), self.rerun(job, "--files", "."), self.client.rerun(str(job), files=".")]
        self.assertEqual([self.got(it) for it in jobs], [["old word"], ["new word"], ["new word"]])
        self.assertIn("as it was first submitted", self.cluster.drigs("rerun", job, "--files", "other").stderr)

    def test_results_are_those_of_the_last_attempt_also_if_it_failed(self):
        script = """test ! -e $DRIGS_RESULTS_FILE; echo >>/var/tmp/tries
            echo "{\\"try\\": $(wc -l </var/tmp/tries), \\"note\\": \\"a, $KEY\\"}" >$DRIGS_RESULTS_FILE; exit 3"""
        self.client.set_secret("KEY", "open sesame")
        job = self.cluster.submit("--retry", "1", "--secret", "KEY", *sh(script))
        self.finish(job, "FAILED")
        (row,) = self.results(job)
        self.assertEqual((row["try"], row["status"]), ("2", "FAILED"))
        self.assertRegex(row["note"], r"^a, (?!open)")

    def test_a_distributed_job_has_the_results_that_a_rank_wrote(self):
        job = self.cluster.submit("--ranks", "2", *sh("""[ $RANK = 1 ] || echo '{"rank": 0}' >$DRIGS_RESULTS_FILE"""))
        self.finish(job)
        self.assertEqual([it["rank"] for it in self.results(job)], ["0"])

    def test_the_commit_is_recorded_and_kept_by_a_rerun(self):
        self.write({"train.sh": ""})
        commit = self.commit()

        def submit():
            return [self.cluster.submit("--files", ".", "--", "true"), self.client.submit(["true"], files=".")]

        clean = submit()
        self.write({"train.sh": "edited"})
        dirty = submit()
        self.assertIn(f"{commit}, with uncommitted changes", self.cluster.drigs("inspect", dirty[0]).stdout)
        later = self.commit()
        kept = [self.rerun(dirty[0]), self.client.rerun(dirty[1])]
        renewed = [self.rerun(dirty[0], "--files", "."), self.client.rerun(dirty[1], files=".")]
        expected = [(commit, False)] * 2 + [(commit, True)] * 4 + [(later, False)] * 2
        self.assertEqual([self.origin(it) for it in clean + dirty + kept + renewed], expected)

    def test_the_submitted_code_is_fetched_unchanged(self):
        code = {"train.sh": "original", "lib/model.py": "layers"}
        self.write(code)
        job = self.cluster.submit("--files", ".", "-a", "2-3", "--artifacts", "train.sh", *sh("echo changed >train.sh"))
        self.finish(job)
        self.new_directory()
        for target in str(job), f"{job}.3":
            with self.subTest(target):
                self.cluster.drigs("cp", "--from", "code", f"{target}:", f"cli-{target}")
                self.assertEqual(self.files(f"cli-{target}"), code)
                self.client.download_code(target, f"python-{target}")
                self.assertEqual(self.files(f"python-{target}"), code)
        self.assertEqual(self.cluster.drigs("cp", "--from", "code", f"{job}:lib/model.py", "-").stdout, "layers")
        self.assertIn(f"job {job}", self.cluster.error("cp", "--from", "code", f"{job}:", "theirs", token=self.bob))

    def test_jobs_without_stored_code(self):
        job = self.cluster.submit("--", "true")
        self.finish(job)
        self.assertIn("has no stored code", self.cluster.error("cp", "--from", "code", f"{job}:", "none"))
        self.assertIn("uploaded no files", self.cluster.drigs("rerun", "--wait", job).stderr)
        self.assertIn("no task has results yet", self.cluster.drigs("results", job).stderr)
        for command in "rerun", "results":
            self.assertIn("no task 7", self.cluster.error(command, f"{job}.7"))
            self.assertIn("9999", self.cluster.error(command, "9999"))

    def test_an_admin_reruns_a_job_as_its_owner_and_other_users_cannot(self):
        self.write({"train.sh": TRAIN})
        job = self.cluster.submit("--files", ".", "-e", "lr=1", "--", "sh", "train.sh")
        again = self.rerun(job, token=self.cluster.secret)
        self.assertEqual((self.got(again), self.finish(again).user), (["original 1"], "ann"))
        self.cluster.error("rerun", job, token=self.bob)
        self.assertEqual(self.http("POST", f"/v1/jobs/{job}/rerun", {}, token=self.bob)[0], 403)

    def test_python_client(self):
        self.write({"train.sh": TRAIN})
        job = self.client.submit("sh train.sh", files=".", sweep={"lr": [0.2, 1e-05]}, env={"WORD": "a"}, memory="1G")
        self.write({"train.sh": "false"})
        expected = [(f"{job}.{index}", {"lr": lr}, {"loss": lr, "code": "original"}) for index, lr in enumerate(["0.2", "1e-05"])]
        self.assertEqual([(it.task_id, it.parameters, it.results) for it in self.client.results(self.finish(job))], expected)
        self.assertEqual([it.task_id for it in self.client.results(f"{job}.1")], [f"{job}.1"])
        again = self.client.rerun(f"{job}.1", cpus=2, env={"WORD": "b"}, artifacts=Path("train.sh"))
        self.assertEqual((self.got(again), self.finish(again).cpus, self.finish(again).memory), (["original 1e-05 b"], 2, 1 << 30))
        client = drigs.AsyncClient(self.cluster.controllers[0].url, self.ann)
        self.assertEqual(self.got(asyncio.run(client.rerun(job, ["sh", "-c", "echo got $lr"], sweep={"lr": range(3)}))), ["0", "1", "2"])

    def test_http(self):
        self.write({"train.sh": TRAIN})
        job = self.http_submit({"execution": {"entrypoint": "sh train.sh"}, "files_handle": self.http_upload(), "sweep": {"lr": [1, 2]}})
        path, key = f"/v1/jobs/{job}.1/rerun", {"Idempotency-Key": "once"}
        self.assertEqual(self.http("POST", f"{path}?dry_run=true", {})[0], 200)
        (again,) = {self.http("POST", path, {"execution": {"env": {"WORD": "b"}}}, headers=key)[1]["job_id"] for _ in range(2)}
        self.assertEqual(self.got(again), ["original 2 b"])
        (task,) = self.http("GET", f"/v1/jobs/{again}/tasks")[1]
        self.assertEqual((task["parameters"], task["results"]), ({"lr": "2"}, {"loss": "2", "code": "original"}))
        code = self.http("GET", f"/v1/jobs/{again}/artifacts/download?kind=code&format=tar")[1]
        with tarfile.open(fileobj=io.BytesIO(code)) as archive:
            self.assertEqual(archive.getnames(), ["train.sh"])
        self.assertEqual(self.http("POST", path, {"gpuz": 1})[0], 400)
        self.assertEqual(self.http("POST", "/v1/jobs/9999/rerun", {})[0], 404)

"""A job's transfers overlap with other jobs' commands, and change no job's result."""

import concurrent.futures
import os
import re
import subprocess
import uuid

from docker_worker import add_docker_worker
from drigs_testing import wait_for
from project_helpers import ProjectTest, backend, on, pyproject, sh, until_exists, version_script
from slow_link import slow_link, transferred

GPU = ["--gpus", "simulated:1xT4"]
# This takes minutes on a slow link.
SIZE = 40 << 20
WRITE = f"head -c {SIZE} /dev/urandom >data"


class OverlapTest(ProjectTest):
    @classmethod
    def setUpClass(cls):
        super().setUpClass()
        cls.worker = cls.add_worker(*GPU, per_user=True)

    def submit(self, *args):
        job = self.cluster.submit("-G", "1", *on(self.worker), *args)
        self.addCleanup(self.cluster.drigs, "cancel", job, check=False)
        return job

    def occupy(self, *flags):
        job = self.submit(*flags, *sh("echo started; sleep 1000"))
        self.wait_for_log(job, "started")
        return job

    def wait_for_explanation(self, job, text):
        wait_for(lambda: f"{text!r} in: {self.explain(job)}", lambda: text in self.explain(job))

    def status(self, job):
        return self.client.job(str(job)).status

    def preparation(self, job):
        """Waits until the job's preparation has ended, and returns the worker's log line."""

        def line():
            return next((it for it in self.worker.log.read_text().splitlines() if "preparation ended" in it and f"job={job} " in it), None)

        return wait_for(f"the preparation of job {job}", line)

    def received_for(self, action, job):
        before = transferred(self.worker, "received")
        self.cluster.drigs(*action)
        self.finish(job)
        return transferred(self.worker, "received") - before


class Uploads(OverlapTest):
    def test_later_jobs_run_up_to_the_backlog_and_do_not_replace_the_artifacts(self):
        flags = ["--chdir", "/var/tmp", "--artifacts", "data", "--artifacts", "name"]
        with slow_link(self.worker):
            jobs = [self.submit(*flags, *sh(f"{WRITE}; echo {it} >name")) for it in range(3)]
            dependent, last = self.submit("-d", f"afterok:{jobs[0]}", "--", "true"), self.submit("--", "true")
            self.wait_for_explanation(jobs[2], "is uploading its results")
            self.assertEqual([self.status(it) for it in [*jobs, dependent, last]], ["RUNNING"] * 3 + ["PENDING", "QUEUED"])
            self.assertEqual(["GPUs are free" in self.explain(it) for it in jobs], [True, True, False])
            self.worker.kill()
        self.worker.start()
        for number, job in enumerate(jobs):
            self.finish(job)
            self.cluster.drigs("cp", "--from", "store", f"{job}:name", "name")
            self.assertEqual(((self.dir / "name").read_text(), self.tasks(job)[0]["attempt"]), (f"{number}\n", 1))
        self.finish(dependent)
        wait_for("the copies to be deleted", lambda: not list(self.worker.data.glob("*/*/artifacts.tar")))

    def test_a_job_that_only_uploads_leaves_its_node_idle_and_can_be_cancelled_without_loss(self):
        with slow_link(self.worker):
            job = self.submit("--artifacts", "data", *sh(WRITE))
            self.wait_for_explanation(job, "GPUs are free")
            self.assertEqual(self.cluster.drigs("slurm", "sinfo", "-hn", self.worker.name, "-o", "%t").stdout, "idle\n")
            self.assertEqual(self.tasks(job)[0]["stage"], "upload")
            dependent = self.submit("-d", f"afterok:{job}", "--", "true")
            self.cluster.drigs("cancel", job)
        self.finish(job, "CANCELLED")
        self.finish(dependent, "FAILED")
        self.cluster.drigs("cp", "--from", "store", f"{job}:data", "data")
        self.assertEqual((self.dir / "data").stat().st_size, SIZE)

    def test_an_urgent_job_does_not_wait_for_a_checkpoint_and_the_resume_downloads_nothing(self):
        script = f"cd $DRIGS_CHECKPOINT_DIR; [ ! -e data ] || exit 0; {WRITE}; trap 'exit 1' TERM; echo saved; sleep 1000 & wait"
        with slow_link(self.worker):
            job = self.submit("--preemptible", "--checkpoint-sync", *sh(script))
            self.wait_for_log(job, "saved")
            self.cluster.drigs("hold", job)
            self.finish(self.submit("--priority", "9", "--", "true"))
            self.assertIn("GPUs are free", self.explain(job))
        wait_for("the upload", lambda: self.status(job) == "PENDING")
        self.assertLess(self.received_for(["release", job], job), 0.05 * SIZE)

    def test_an_input_from_the_same_worker_is_not_downloaded(self):
        self.finish(first := self.submit("--artifacts", "data", *sh(WRITE)))
        job = self.submit("--hold", "--input", f"{first}=.", *sh("test -s data"))
        self.assertLess(self.received_for(["release", job], job), 0.05 * SIZE)

    def test_every_report_has_the_phases(self):
        job = self.submit("--name", "phases", "--setup", f"sleep 2; {until_exists('set-up')}", *sh("sleep 2"))
        self.wait_for_explanation(job, "is setting up the job's environment")
        self.worker.shell("touch /var/tmp/set-up")
        self.finish(job)
        total = self.cluster.json("inspect", job)["metrics"]["total"]
        phases = total["gpu_seconds_by_phase"]
        self.assertGreater(min(phases["setup"], phases["command"]), 1, phases)
        self.assertAlmostEqual(sum(phases.values()), 3600 * total["gpu_hours_asked"], delta=0.2)
        for by in "name", "job":
            (row,) = (it for it in self.cluster.json("usage", "--by", by)["rows"] if it["name"] == "phases")
            self.assertEqual(row["gpu_seconds_by_phase"], phases)
            self.assertIn("GPU time of finished attempts: download", self.cluster.drigs("usage", "--by", by).stderr)
            self.assertNotIn("gpu_seconds", self.cluster.drigs("usage", "--by", by, "-o", "csv").stdout)


class Handovers(OverlapTest):
    def cold_job(self):
        name = f"d{uuid.uuid4().hex}"
        (self.dir / "rows").write_bytes(os.urandom(SIZE))
        self.cluster.drigs("dataset", "create", name, "rows")
        self.cluster.drigs("dataset", "create", f"{name}-first", "--command", "true")
        flags = ["--dataset", f"{name}-first", "--dataset", f"{name}=set", "--artifacts", "runs"]
        job = self.submit(*flags, *sh(f"echo x >>/var/tmp/{name}; touch runs; echo got $(cat /var/tmp/{name}) $(wc -c <set/rows)"))
        self.wait_for_explanation(job, "is downloading")
        return job

    def partial(self):
        """Identifies the unfinished downloads."""
        return [(it, it.parent.stat().st_mtime_ns) for it in self.worker.data.glob("**/partial")]

    def test_other_jobs_run_during_a_slow_download_which_does_not_restart(self):
        with slow_link(self.worker):
            job = self.cold_job()
            begun = wait_for("the download", self.partial)
            dependent = self.submit("-d", f"afterany:{job}", "--", "true")
            other = self.occupy()
            self.assertIn("other jobs got its GPUs", self.cluster.drigs("events", "--job", job).stdout)
            self.assertEqual((self.status(job), self.status(dependent), self.partial()), ("QUEUED", "PENDING", begun))
            self.assertIn("gave way to other jobs", self.explain(job))
            self.assertEqual(self.cluster.json("inspect", job)["task_list"][0]["ended"]["reason"], "PREEMPTED")
            self.assertIn("has not started yet", self.cluster.error("logs", job))
            pool = concurrent.futures.ThreadPoolExecutor()
            in_python = pool.submit(lambda: list(self.client.logs(str(job), follow=True)))
            over_http = pool.submit(self.http, "GET", f"/v1/jobs/{job}/logs?follow=true")
            in_shell = pool.submit(self.cluster.drigs, "logs", "-f", job)
        self.preparation(job)
        self.assertLess(self.received_for(["cancel", other], job), 0.05 * SIZE)
        self.assertEqual(self.got(job), [f"x {SIZE}"])
        line = f"got x {SIZE}"
        self.assertEqual((in_python.result(), in_shell.result().stdout), ([line], f"{line}\n"))
        self.assertNotIn("PREEMPTED", in_shell.result().stderr)
        self.assertIn(line, str(over_http.result()))

    def test_a_job_that_handed_over_runs_once_after_a_crash_of_the_leader_or_the_agent(self):
        for daemon in self.cluster.controllers[0], self.worker:
            with slow_link(self.worker):
                job, other = self.cold_job(), self.occupy()
                daemon.kill()
            daemon.start()
            self.cluster.drigs("cancel", other)
            self.assertEqual(self.got(job), [f"x {SIZE}"])

    def test_the_next_attempt_shows_the_progress_of_the_same_download(self):
        with slow_link(self.worker):
            job = self.cold_job()
            self.finish(self.submit("--", "true"))
            progress = rf"(?s){job}\.0\.2.*downloading its data \([\d.]+[KM]"
            wait_for(lambda: self.explain(job), lambda: re.search(progress, self.explain(job)))

    def test_the_download_ends_with_its_job(self):
        with slow_link(self.worker):
            job = self.cold_job()
            self.occupy()
            ((partial, _),) = self.partial()
            self.cluster.drigs("cancel", job)
        wait_for("the download to be deleted", lambda: not partial.parent.exists())


class GivingWay(OverlapTest):
    def test_a_short_job_in_a_long_setup_gives_way_and_runs_later(self):
        self.worker = self.add_worker("--gpus", "simulated:2xT4", has_tools=False)
        first, wide = self.occupy(), self.cluster.submit("-G", "2", *on(self.worker), "--", "touch", "/var/tmp/wide")
        short = self.submit("-t", "5m", "--setup", f"echo in setup; {until_exists('wide')}", *sh("echo got $DRIGS_ATTEMPT"))
        self.wait_for_explanation(short, "its time limit of 5m begins after its setup")
        self.assertRegex(self.cluster.drigs("inspect", short).stdout, r"(?s)STAGE.*setup")
        self.cluster.drigs("cancel", first)
        self.finish(wide)
        self.assertEqual((self.got(short), self.tasks(short)[0]["failures"]), (["2"], 0))

    def test_a_reservation_names_the_jobs_in_its_way_and_preempts_those_that_allow_it(self):
        self.worker = self.add_worker("--gpus", "simulated:3xT4", has_tools=False)
        ending, staying, preemptible = self.occupy("-t", "20m"), self.occupy(), self.occupy("--preemptible", "--grace", "2h")
        wait_for("the starts", lambda: all(self.status(it) == "RUNNING" for it in (ending, staying, preemptible)))
        flags = ["--workers", self.worker.name, "--users", "bob", "--from", "now+1h", "--for", "1h"]
        said = self.cluster.drigs("reservation", "create", "demo", *flags, token=self.cluster.secret)
        outcomes = re.findall(r"job (\d+) of ann has 1 task in the way; it (is preemptible|keeps running)", said.stderr)
        self.assertEqual(outcomes, [(str(staying), "keeps running"), (str(preemptible), "is preemptible")])
        wait_for("the preemption", lambda: self.status(preemptible) == "QUEUED")
        self.assertEqual([self.status(it) for it in (ending, staying)], ["RUNNING"] * 2)

    def test_a_reservation_says_that_a_job_in_its_setup_gives_way(self):
        self.worker = self.add_worker("--gpus", "simulated:1xT4", has_tools=False)
        late = self.submit("-t", "2h", "--setup", until_exists("never"), "--", "true")
        self.wait_for_explanation(late, "begins after its setup")
        flags = ["--workers", self.worker.name, "--users", "bob", "--from", "now+1h", "--for", "1h"]
        said = self.cluster.drigs("reservation", "create", "setup", *flags, token=self.cluster.secret)
        self.assertIn(f"job {late} of ann has 1 task in the way; it gives way", said.stderr)
        wait_for("the preemption", lambda: self.status(late) == "QUEUED")


class Preparations(OverlapTest):
    def dataset(self, command):
        name = f"d{uuid.uuid4().hex}"
        self.cluster.drigs("dataset", "create", name, "--command", command)
        return ["--dataset", f"{name}=filled"]

    def test_stored_data_arrives_in_advance_and_nothing_of_the_job_runs(self):
        """pachyderm/pachyderm#901."""
        other = self.add_worker(has_tools=False)
        self.finish(source := self.cluster.submit(*on(other), "--artifacts", "data", *sh("head -c 4M /dev/urandom >data")))
        for name in "files", "rows":
            (self.dir / name).write_bytes(os.urandom(4 << 20))
        self.cluster.drigs("dataset", "create", "theirs", "rows", "--shared", token=self.bob)
        first, checked = self.occupy(), set(self.worker.data.glob("checked-datasets/*"))
        flags = ["--files", "files", *self.dataset("echo fill >>/var/tmp/order"), "--dataset", "bob/theirs=set", "--input", f"{source}=."]
        job = self.submit(*flags, "--setup", "echo setup >>/var/tmp/order", *sh("ls files set/rows data; echo got $(cat /var/tmp/order)"))
        self.assertIn("SUCCESS", self.preparation(job))
        self.assertEqual(self.status(job), "QUEUED")
        # The check asks the leader, so at the job's start it would wait behind the upload of the job before.
        self.assertEqual(len(set(self.worker.data.glob("checked-datasets/*")) - checked), 1)
        self.assertLess(self.received_for(["cancel", first], job), 1 << 20)
        self.assertEqual(self.got(job), ["fill setup"])
        wait_for("the preparation to be deleted", lambda: not list(self.worker.data.glob("*/*.4294967295.*")))

    def test_a_job_takes_over_an_unfinished_fill_also_after_a_restart_of_the_agent(self):
        first = self.occupy()
        job = self.submit(*self.dataset(f"echo x >>/var/tmp/fills; {until_exists('filled')}"), *sh("echo got $(cat /var/tmp/fills)"))
        wait_for("the fill", (self.worker.dir / "scratch/fills").exists)
        self.wait_for_explanation(job, "prepares the job in advance")
        self.worker.kill()
        self.worker.start()
        self.cluster.drigs("cancel", first)
        self.wait_for_log(job, "waiting for another task")
        self.worker.shell("touch /var/tmp/filled")
        self.assertEqual(self.got(job), ["x"])

    def test_a_hung_preparation_delays_no_job_and_ends_with_its_own(self):
        """keybase/client#15490, madesroches/micromegas#1197."""
        first, record = self.occupy(), self.worker.dir / "scratch/hung"
        job = self.submit(*self.dataset("echo $$ >/var/tmp/hung; exec sleep 1000"), "--", "true")
        pid = wait_for("the fill", lambda: record.exists() and record.read_text().strip())
        urgent = self.submit("--priority", "9", *sh("echo started; sleep 1000"))
        self.cluster.drigs("cancel", first)
        self.wait_for_log(urgent, "started")
        self.cluster.drigs("cancel", job)
        wait_for("the fill to end", lambda: not os.path.exists(f"/proc/{pid}"))

    def test_a_failed_preparation_is_not_repeated_and_costs_no_attempt(self):
        """keybase/client#15919."""
        first = self.occupy()
        dataset = self.dataset("echo x >>/var/tmp/tries; echo row >>rows; test -e /var/tmp/works")
        job = self.submit(*dataset, *sh("echo got $(cat /var/tmp/tries filled/rows)"))
        self.assertIn("START_FAILED", self.preparation(job))
        self.worker.shell("touch /var/tmp/works")
        self.cluster.drigs("cancel", first)
        self.assertEqual((self.got(job), self.tasks(job)[0]["attempt"]), (["x x row"], 1))

    def test_wheels_are_downloaded_in_advance_and_nothing_is_built(self):
        own = {"hooks.py": "open('/var/tmp/built', 'w')", "main.py": version_script("early_list")}
        hooks = backend("hooks") + "backend-path = ['.']\n"
        projects = {
            "early_package": {"pyproject.toml": pyproject("early-package", more=hooks)},
            "early_workspace": {"pyproject.toml": pyproject("early-workspace", more=hooks + "[tool.uv.workspace]\nmembers = []")},
            "early_list": {"requirements.txt": "early-list"},
        }
        first = self.occupy()
        for module, files in projects.items():
            self.new_directory()
            self.index.add_wheel(package := module.replace("_", "-"))
            self.write_project(own | files)
            job = self.submit("--project", "--", "python", "main.py")
            self.assertIn("SUCCESS", self.preparation(job))
            self.assertEqual(self.index.downloads(package), [self.worker.host])
            self.assertFalse((self.worker.dir / "scratch/built").exists())
            self.cluster.drigs("hold", job)
        self.cluster.drigs("cancel", first)
        self.cluster.drigs("release", job)
        self.assertEqual((self.got(job), self.index.downloads(package)), (["1.0"], [self.worker.host]))

    def test_the_entry_point_of_an_image_does_not_run(self):
        with self.as_admin():
            self.worker = add_docker_worker(self.cluster, GPU)
        script = """tar c bin | docker import -c 'ENTRYPOINT ["/bin/false"]' - failing"""
        subprocess.run(["sh", "-ec", script], env=self.worker.env, cwd=self.worker.dir, check=True, capture_output=True)
        self.cluster.wait_for_worker(self.worker)
        self.occupy()
        self.assertIn("SUCCESS (exit code 0)", self.preparation(self.submit("--container", "failing", "--", "true")))

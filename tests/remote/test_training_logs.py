"""A task's results and curves come from the logs that it has written itself. A log that cannot be read never fails it."""

import json
import shutil
import subprocess
import tempfile
from pathlib import Path

from cluster import ClusterTest
from docker_worker import add_docker_worker
from drigs_testing import wait_for

WRITE = "/usr/bin/python3 -S event_writer.py"


class LogTest(ClusterTest):
    options = {"controllers": 1, "run_as": "daemon"}

    def setUp(self) -> None:
        self.dir = self.cluster.cwd = Path(tempfile.mkdtemp(dir=self.cluster.dir))
        shutil.copy(Path(__file__).with_name("event_writer.py"), self.dir)

    def submit(self, script: str, *flags: object) -> int:
        return self.cluster.submit(*flags, "--", "sh", "-ec", script)

    def finish(self, script: str, *flags: object, state: str = "COMPLETED") -> int:
        job = self.submit(script, *flags)
        self.cluster.wait_for_state(job, state)
        return job

    def resume(self, job: int, script: str) -> int:
        job = self.cluster.json("rerun", job, "--resume", "--", "sh", "-ec", script)["job_id"]
        self.cluster.drigs("wait", job, check=False)
        return job

    def curves(self, task: object) -> dict:
        (found,) = self.cluster.json("results", task, "--curves")
        return {it["name"]: list(zip(it["steps"], it["values"], strict=True)) for it in found["curves"]}

    def results(self, task: object) -> tuple[dict, str | None]:
        (found,) = self.cluster.json("results", task)
        results = found.get("results") or {}
        return results.get("values", {}), results.get("error")


class Logs(LogTest):
    def shared_dir(self) -> tuple[Path, str]:
        """Returns a directory on the worker, as the test and as jobs see it."""
        path = Path(shutil.copytree(self.dir, self.cluster.workers[0].dir / "scratch" / self.dir.name))
        path.chmod(0o777)
        return path, f"/var/tmp/{path.name}"

    def test_scalars_are_live_and_masked_and_uploaded_ones_do_not_count(self) -> None:
        subprocess.run(f"{WRITE} runs/old 9 1 2; SHIFT=-2 {WRITE} moved 9 1 2", shell=True, cwd=self.dir, check=True)
        shared, seen = self.shared_dir()
        self.cluster.drigs("secret", "set", "KEY", input="hunter22")
        script = f"cp -r moved copied; mv moved runs; {WRITE} runs/new/train 1 1 2; {WRITE} runs/new/val 2 2; "
        script += f"TAG=$KEY UNTIL={seen}/end {WRITE} x 3 1"
        job = self.submit(script, "--files", ".", "--secret", "KEY", "--setup", f"{WRITE} downloaded 9 1 2; sleep 0.1")
        curves = {"********": [(1, 3)], "train/loss": [(1, 1), (2, 1)], "val/loss": [(2, 2)]}
        wait_for("live curves", lambda: self.curves(job) == curves)
        (shared / "end").touch()
        self.cluster.wait_for_state(job, "COMPLETED")
        self.assertEqual(self.curves(job), curves)
        self.assertEqual(self.results(job), ({"********": "3.0", "train/loss": "1.0", "val/loss": "2.0"}, None))
        self.assertEqual(self.results(self.finish("true", "--files", ".")), ({}, None))

    def test_the_results_file_comes_first(self) -> None:
        job = self.finish(f"""{WRITE} runs 1 1 2; echo '{{"score": 5}}' >$DRIGS_RESULTS_FILE""", "--files", ".")
        self.assertEqual((self.results(job), self.curves(job)), (({"score": "5"}, None), {"loss": [(1, 1), (2, 1)]}))
        job = self.finish(f"""{WRITE} runs 1 1 2; printf '{{"a": 5}}\\n{{"a": 6}}' >$DRIGS_RESULTS_FILE""", "--files", ".")
        self.assertEqual(self.curves(job), {"a": [(1, 5), (2, 6)]})

    def test_tasks_in_a_shared_directory_get_only_their_own_scalars(self) -> None:
        shared, seen = self.shared_dir()
        flags = ["--chdir", seen, "-e", "UNTIL=end"]
        idle = self.submit("until [ -e end ]; do sleep 0.1; done", *flags)
        self.cluster.wait_for_state(idle, "RUNNING")
        like_pytorch = self.submit(f"{WRITE} runs $n 1 2; true", *flags, "--sweep", "n=1,2")
        like_tensorboardx = self.submit(f"{WRITE} runs/$n $n 1 2", *flags, "--sweep", "n=3,4", "-e", "OPEN=1")
        elsewhere = self.submit(f"cd {seen}; {WRITE} runs 5 1 2", "--files", ".", "-e", "UNTIL=end")
        tasks = [f"{like_pytorch}.0", f"{like_pytorch}.1", f"{like_tensorboardx}.0", f"{like_tensorboardx}.1", elsewhere]
        expected = [{"loss": [(1, n), (2, n)]} for n in range(1, 6)]
        wait_for(lambda: f"live curves: {list(map(self.curves, tasks))}", lambda: list(map(self.curves, tasks)) == expected)
        (shared / "end").touch()
        self.cluster.drigs("wait", idle, like_pytorch, like_tensorboardx, elsewhere)
        self.assertEqual(list(map(self.curves, tasks)), expected)
        self.assertEqual((self.curves(idle), self.results(idle)[0]), ({}, {}))
        # The writer of a copy cannot be known.
        script = "sleep 0.3; mkdir -p copy; ln runs/3/* copy/1.tfevents; touch copy/*"
        self.assertIn("did not see which process wrote it", self.results(self.finish(script, *flags))[1])
        self.assertEqual(self.curves(self.finish("touch copy/*", *flags, "--results", "copy/*")), {})
        self.assertEqual(self.curves(self.finish("mkdir new; cp copy/* new", *flags, "--results", "new/*")), expected[2])

    def test_a_file_with_an_unknown_or_second_writer_gives_a_warning(self) -> None:
        """tensorboardX opens the file of `add_hparams` only briefly, and names its files by the second."""
        shared, seen = self.shared_dir()
        script = "exec 3>>same.tfevents; cat $n/* >&3; until [ -e end ]; do sleep 0.1; done"
        subprocess.run(f"for n in 1 2; do SHIFT=3600 {WRITE} $n $n 1 2; mv $n/* $n/x; done", shell=True, cwd=shared, check=True)
        job = self.submit(script, "--chdir", seen, "--sweep", "n=1,2")
        for task in f"{job}.0", f"{job}.1":
            self.cluster.wait_for_output(task, "`same.tfevents` is not read, because another program writes it too")
        (shared / "end").touch()
        self.cluster.drigs("wait", job)
        self.assertEqual([self.results(f"{job}.{it}")[0] for it in (0, 1)], [{}, {}])
        job = self.submit(f"{WRITE} runs 1 1 2 & cp 1/x runs.tfevents; wait", "--chdir", seen, "-e", "UNTIL=later")
        wait_for("the curve", lambda: self.curves(job))
        (shared / "later").touch()
        self.cluster.drigs("wait", job)
        self.assertEqual(self.results(job)[0], {"loss": "1.0"})
        self.assertIn("`runs.tfevents` was not read", self.results(job)[1])

    def test_a_log_that_is_copied_or_deleted_at_the_end_counts_once_and_whole(self) -> None:
        for end in "cp -r runs final", "cp -r runs final; rm -r runs", "rm -r runs", "mv runs $TMPDIR":
            with self.subTest(end):
                shared, seen = self.shared_dir()
                script = f"{WRITE} runs 1 1; until [ -e {seen}/end ]; do sleep 0.1; done; {WRITE} .git 2 2; cat .git/* >>$(echo runs/*)"
                job = self.submit(f"{script}; {end}", "--files", ".")
                wait_for("the curve", lambda job=job: self.curves(job))
                (shared / "end").touch()
                self.cluster.drigs("wait", job)
                self.assertEqual((self.curves(job), self.results(job)), ({"loss": [(1, 1), (2, 2)]}, ({"loss": "2.0"}, None)))
                shutil.rmtree(shared)

    def test_a_log_of_sentences_and_a_recursive_wildcard_are_not_accepted_in_silence(self) -> None:
        job = self.finish("printf 'Epoch 1, loss 0.9\\nEpoch 2, loss 0.4\\n' >log", "--files", ".", "--results", "log")
        self.assertEqual(self.results(job)[1], "`log` (--results) has no numbers")
        self.assertIn("one `*` for each level", self.cluster.error("submit", "--results", "runs/**/log", "--", "true"))

    def test_each_step_appears_once_after_two_resumes(self) -> None:
        """tensorflow/tensorboard#3732 and #4055. Each run writes to a new directory, as Lightning does."""
        lines = """for step in {1}; do echo '{{"step": '$step', "loss": {0}}}'; done >>"""
        for script, flags in [
            (WRITE + " runs/{0} {0} {1}", []),
            (WRITE + " runs/{0} {0} {1}", ["--resumable"]),
            (WRITE + " $DRIGS_CHECKPOINT_DIR/{0} {0} {1}; echo w >$DRIGS_CHECKPOINT_DIR/last.ckpt", ["--checkpoint-sync"]),
            (lines + "$DRIGS_RESULTS_FILE", ["--resumable"]),
            (lines + "log", ["--results", "log"]),
        ]:
            with self.subTest(script=script, flags=flags):
                job = self.finish(script.format(1, "1 1 2 3") + "; false", "--files", ".", *flags, state="FAILED")
                job = self.resume(self.resume(job, script.format(2, "2 3 4") + "; false"), script.format(3, "4 5"))
                self.assertEqual(self.curves(job), {"loss": [(1, 1), (1, 1), (2, 2), (3, 2), (4, 3), (5, 3)]})

    def test_a_resumed_job_owns_its_directory_at_the_earlier_path_too(self) -> None:
        """The worker has time to see where the command runs, and the file's name does not show who wrote it."""
        script = "sleep 0.3; " + WRITE + " new {0} {0}; mkdir -p runs; mv new/* runs/{0}.tfevents"
        job = self.finish(script.format(1) + "; false", "--files", ".", state="FAILED")
        job = self.resume(job, script.format(2))
        self.assertEqual((self.curves(job), self.results(job)), ({"loss": [(1, 1), (2, 2)]}, ({"loss": "2.0"}, None)))

    def test_a_named_log_warns_while_the_task_runs(self) -> None:
        shared, seen = self.shared_dir()
        script = "mkdir v0; printf 'epoch,loss\\n1,0.5\\n2,0.25,x\\n3,0.125\\n' >v0/$n.csv; until [ -e end ]; do sleep 0.1; done"
        job = self.submit(script, "--chdir", seen, "--sweep", "n=a", "--results", "v*/{n}.csv")
        missing = self.submit("until [ -e end ]; do sleep 0.1; done", "--chdir", seen, "--results", "typo.csv")
        problem = "`v0/a.csv` has a problem: line 3 has another number of columns than the header, and is skipped"
        self.cluster.wait_for_output(job, problem)
        wait_for("the warning", lambda: "`typo.csv` (--results) does not exist so far" in self.cluster.drigs("results", missing).stderr)
        (shared / "end").touch()
        self.cluster.drigs("wait", job, missing)
        self.assertEqual(self.results(job), ({"epoch": "3", "loss": "0.125"}, problem))
        self.assertEqual(self.curves(job), {"loss": [(1, 0.5), (3, 0.125)]})
        self.assertEqual(self.cluster.drigs("logs", job).stdout.count(problem), 1)
        stale = self.finish("true", "--chdir", seen, "--results", "v0/a.csv")
        self.assertEqual(self.results(stale), ({}, "`v0/a.csv` (--results) has not changed since the task started"))

    def test_the_newest_trainer_state_counts(self) -> None:
        save = """mkdir $DRIGS_CHECKPOINT_DIR/c-{0}; sleep 0.02
            printf '{{\\n"log_history": [{1}]}}' >$DRIGS_CHECKPOINT_DIR/c-{0}/trainer_state.json; """
        script = save.format(9, '{"step": 9, "loss": 1}') + save.format(10, '{"step": 9, "loss": 1}, {"step": 10, "loss": 2}')
        job = self.finish(script, "--files", ".", "--checkpoint-sync", "--results", "$DRIGS_CHECKPOINT_DIR/c-*/trainer_state.json")
        self.assertEqual(self.curves(job), {"loss": [(9, 1), (10, 2)]})
        self.assertIn("add --checkpoint-sync", self.cluster.error("submit", "--results", "$DRIGS_CHECKPOINT_DIR/x", "--", "true"))

    def test_the_trainer_state_of_a_resumed_job_continues_the_curve(self) -> None:
        def save(last: int) -> str:
            history = json.dumps({"log_history": [{"step": it, "loss": it} for it in range(1, last + 1)]}, indent=1)
            return f"sleep 0.02; mkdir c-{last}; echo '{history}' >c-{last}/state.json; "

        for flags in ["--results", "c-*/state.json"], []:
            job = self.finish(save(2) + "exit 1", "--files", ".", *flags, state="FAILED")
            # This job is killed before it has written its last state.
            job = self.resume(self.resume(job, save(3) + "mkdir c-9; touch c-9/state.json; exit 1"), save(4) + "rm -r c-2 c-9")
            if not flags:
                self.cluster.drigs("update", job, "--results", "c-*/state.json")
            self.assertEqual(self.curves(job), {"loss": [(1, 1), (2, 2), (3, 3), (4, 4)]})
            self.assertEqual(self.results(job), ({"step": "4", "loss": "4"}, None))

    def test_a_log_is_read_with_the_rights_of_the_jobs_user(self) -> None:
        shared, seen = self.shared_dir()
        (shared / "private").write_text("a\n1\n")
        (shared / "private").chmod(0o600)
        for script, problem in (f"ln -s {seen}/private log", "ermission denied"), ("mkfifo log", "not a regular file"):
            values, error = self.results(self.finish(script, "--files", ".", "--results", "log"))
            self.assertEqual(values, {})
            self.assertIn(problem, error)


class Container(LogTest):
    options = {"controllers": 1, "workers": 0}

    def test_scalars_are_read_and_a_link_does_not_lead_to_the_machines_files(self) -> None:
        self.cluster.wait_for_worker(add_docker_worker(self.cluster))
        subprocess.run(f"SHIFT=3600 {WRITE} . 1 1 2; mv events.* recorded", shell=True, cwd=self.dir, check=True)
        flags = ["--container", "small", "--files", "."]
        self.assertEqual(self.curves(self.finish("cat recorded >new.tfevents", *flags)), {"loss": [(1, 1), (2, 1)]})
        values, error = self.results(self.finish("ln -s /etc/passwd log", *flags, "--results", "log"))
        self.assertEqual((values, error), ({}, "`log` cannot be read: it lies outside the container's working directory"))
        self.assertIn("only inside the container", self.results(self.finish("true", "--container", "small", "--results", "log"))[1])

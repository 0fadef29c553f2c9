"""The current client with workers or controllers of the previous release."""

import time

from cluster import ClusterTest
from drigs_testing import DRIGS, previous_release, wait_for
from failover_helpers import PAST_THE_LEASE, FailoverTest
from terminal import Terminal

OLD_DRIGS = previous_release.program()


def upgrade(daemon):
    daemon.kill()
    daemon.program = DRIGS
    daemon.start()


class MixedCluster(ClusterTest):
    def check_shell(self):
        terminal = Terminal(self.cluster, "shell", "--chdir", "/")
        terminal.expect("# ")
        self.assertEqual(terminal.evaluate("$(cat /proc/$PPID/comm)"), "drigs-exec")
        terminal.type("exit 5\n")
        self.assertEqual(terminal.wait(), 5)

    def create_datasets(self):
        """Returns a job's flags, and a script that writes its results from two datasets and a setup command."""
        (self.cluster.cwd / "key").write_text('{"loss":')
        self.cluster.drigs("dataset", "create", "key", "key")
        self.cluster.drigs("dataset", "create", "value", "--command", "echo 0.25 >value")
        flags = ["--files", "key", "--dataset", "key", "--dataset", "value", "--setup", "echo '}' >end"]
        return flags, "cat $(find $DRIGS_DATASET_KEY $DRIGS_DATASET_VALUE -type f) end >$DRIGS_RESULTS_FILE"

    def check_results(self, job):
        self.cluster.wait_for_state(job, "COMPLETED")
        self.assertIn(",0.25,", self.cluster.drigs("results", job, "-o", "csv").stdout)


class OldWorker(MixedCluster):
    options = {"controllers": 1, "workers": 0}

    def test_new_agent_reports_the_results_of_an_old_shim(self):
        cluster = self.cluster
        old = cluster.add_worker(program=OLD_DRIGS)
        self.check_shell()
        flags, script = self.create_datasets()
        self.check_results(cluster.submit(*flags, "--", "sh", "-c", script))
        job = cluster.submit(*flags, "--", "sh", "-c", f"echo ready; until [ -e go ]; do sleep 0.1; done; {script}")
        cluster.wait_for_output(job, "ready")
        upgrade(old)
        wait_for("the new agent", lambda: cluster.drigs("exec", job, "true", check=False).returncode == 0)
        cluster.drigs("exec", job, "touch", "go", check=False)
        self.check_results(job)
        self.assertEqual(cluster.json("inspect", job)["task_list"][0]["attempt"], 1)

    def test_new_agent_takes_over_a_protected_job_and_its_snapshot(self):
        cluster = self.cluster
        old = cluster.add_worker(program=OLD_DRIGS)
        cluster.drigs("settings", "set", "--protection", "true")
        script = """echo $DRIGS_ATTEMPT >>log; touch $TMPDIR/mark; echo weights >$DRIGS_CHECKPOINT_DIR/step-$DRIGS_ATTEMPT.bin
            [ $DRIGS_ATTEMPT != 1 ] || sleep 600"""
        job = cluster.submit("--checkpoint-sync", "--artifacts", "log", "--", "sh", "-c", script, env={"DRIGS_LAPTOP": "1"})
        wait_for("the snapshot", lambda: "step-1.bin" in cluster.drigs("artifacts", "--checkpoint", job, check=False).stdout)
        upgrade(old)
        wait_for("the new agent", lambda: cluster.drigs("exec", job, "true", check=False).returncode == 0)
        cluster.drigs("exec", job, "sh", "-c", '[ "$TMPDIR" != /tmp ] && [ -e "$TMPDIR/mark" ]')
        cluster.drigs("requeue", job)
        cluster.wait_for_state(job, "COMPLETED")
        self.assertEqual(cluster.drigs("cp", f"{job}:log", "-").stdout, "1\n2\n")


class EmptyDirectory(ClusterTest):
    options = {"controllers": 1, "workers": 0}

    def test_a_job_waits_instead_of_running_in_an_old_workers_home(self):
        old = self.cluster.add_worker(program=OLD_DRIGS)
        job = self.cluster.submit("--empty-dir", "--", "true")
        wait_for("the reason", lambda: "need a DRIGS upgrade" in self.cluster.drigs("explain", job).stdout)
        upgrade(old)
        self.cluster.wait_for_state(job, "COMPLETED")


class Checkpoints(ClusterTest):
    options = {"controllers": 1, "workers": 0}

    def test_a_checkpoint_moves_from_an_old_worker_to_a_new_one(self):
        cluster = self.cluster
        script = """cd $DRIGS_CHECKPOINT_DIR; [ $DRIGS_ATTEMPT = 1 ] || cat $DRIGS_RESTORE_CHECKPOINT/model latest
            mkdir step-$DRIGS_ATTEMPT; echo model $DRIGS_ATTEMPT >step-$DRIGS_ATTEMPT/model; echo step-$DRIGS_ATTEMPT >latest; sleep 600"""
        job = cluster.submit("--checkpoint-sync", "-l", "role=trainer", "--chdir", "/", "--", "sh", "-c", script)
        for step, program in enumerate([OLD_DRIGS, DRIGS, DRIGS], start=1):
            worker = cluster.add_worker(["--label", "role=trainer"], program=program)
            name = f"step-{step}/model"
            wait_for(name, lambda name=name: name in str(cluster.json("artifacts", "--checkpoint", job)))
            self.assertEqual(cluster.drigs("logs", job).stdout, f"model {step - 1}\nstep-{step - 1}\n" if step > 1 else "")
            cluster.drigs("worker", "drain", worker.name)
            cluster.drigs("requeue", job)
        cluster.drigs("cancel", job)


class OldController(MixedCluster):
    options = {"controllers": 1, "workers": 1, "controller_program": OLD_DRIGS}

    def test_jobs_small_files_and_shell_work(self):
        (self.cluster.cwd / "note").write_text("hello")
        self.assertEqual(self.cluster.drigs("run", "--chdir", "/", "--", "pwd").stdout, "/\n")
        self.assertEqual(self.cluster.drigs("run", "--files", "note", "--", "cat", "note").stdout, "hello")
        self.check_shell()

    def test_secrets_artifacts_and_steps_work(self):
        cluster = self.cluster
        cluster.drigs("secret", "set", "KEY", input="value")
        job = cluster.submit("--secret", "KEY", "--artifacts", "out", "--", "sh", "-c", "printenv KEY >out")
        cluster.wait_for_state(job, "COMPLETED")
        self.assertEqual(cluster.drigs("cp", f"{job}:out", "-").stdout, "value\n")
        self.assertEqual(cluster.drigs("slurm", "srun", "--chdir", "/", "echo", "step").stdout, "step\n")

    def test_datasets_results_and_reruns_work(self):
        flags, script = self.create_datasets()
        job = self.cluster.submit(*flags, "--", "sh", "-c", script)
        self.check_results(job)
        self.check_results(self.cluster.json("rerun", job)["job_id"])

    def test_status_and_users_work(self):
        self.cluster.drigs("user", "create", "ann")
        self.assertIn("ann", self.cluster.drigs("user", "list").stdout)
        self.cluster.drigs("user", "delete", "ann", "--yes")
        self.cluster.drigs("status")

    def test_problems_settings_and_the_removal_of_a_user_work(self):
        cluster = self.cluster
        self.assertIsInstance(cluster.json("status")["problems"], list)
        cluster.drigs("settings", "set", "--protection", "true", "--cuda-check", "false")
        job = cluster.submit("--hold", "--with", "six", "--", "true", token=cluster.token("bob"))
        cluster.drigs("user", "delete", "bob", "--yes")
        self.assertEqual([(it["user"], it["status"]) for it in cluster.json("jobs", job)], [("bob (removed)", "CANCELLED")])

    def test_a_reader_sees_the_curve_of_a_resumed_job(self) -> None:
        cluster = self.cluster
        script = """step=$((${DRIGS_RESTORE_STEP:-0} + 1)); echo weights >$DRIGS_CHECKPOINT_DIR/step-$step.bin
            printf '{"step": %s, "loss": 1}\\n' $step >>$DRIGS_RESULTS_FILE"""
        first = cluster.submit("--wait", "--checkpoint-sync", "--", "sh", "-c", script)
        second = cluster.json("rerun", first, "--resume", "--wait")["job_id"]
        cluster.drigs("grant", second, "--everyone")
        (task,) = cluster.json("results", second, "--curves", token=cluster.token("carol"))
        self.assertEqual([it["steps"] for it in task["curves"]], [[1, 2]])


class RunLease(FailoverTest):
    def start_job(self, controller_program=DRIGS, worker_program=DRIGS):
        """Starts a job on a worker that runs `worker_program`. A second worker is ready to take the job over."""
        cluster = self.start(workers=1, controllers=1, controller_program=controller_program)
        cluster.add_worker(program=worker_program)
        cluster.drigs("worker", "drain", "worker-1")
        job, worker = self.submit_ticker("--chdir", "/")
        cluster.drigs("worker", "resume", "worker-1")
        return job, worker

    def check_job_freezes_and_moves(self, job, worker):
        """Checks that a job outlasts its first run lease, and that it moves without overlap once its agent is down."""
        time.sleep(PAST_THE_LEASE)
        wait_for("the job to execute", self.is_executing)
        self.assertEqual(self.ticks()[-1][0], 1)
        worker.kill()
        self.wait_for_attempt(2)
        # The first attempt's processes still exist. If they were not frozen, they would tick during this check.
        wait_for("the job to execute", self.is_executing)
        self.finish(job, [1, 2])

    def test_old_worker_with_new_controller(self):
        self.check_job_freezes_and_moves(*self.start_job(worker_program=OLD_DRIGS))

    def test_old_shim_with_new_agent(self):
        job, worker = self.start_job(worker_program=OLD_DRIGS)
        upgrade(worker)
        self.check_job_freezes_and_moves(job, worker)

    def test_new_worker_with_old_controller(self):
        self.check_job_freezes_and_moves(*self.start_job(controller_program=OLD_DRIGS))

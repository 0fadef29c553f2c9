"""What a job has saved survives its stop and its next attempt, and is not replaced by a rerun."""

import itertools
import shlex

from cluster import ClusterTest
from docker_worker import add_docker_worker
from drigs_testing import wait_for

# It takes longer to save than the 2 s for which background processes are awaited.
TRAINER = """trap 'echo signal; stop=1' TERM; echo ready; until [ "$stop" ]; do sleep 0.1; done 2>/dev/null; sleep 3; echo saved"""
WRAPPERS = {
    "script": "{}; echo done",
    "pipeline": "{} | cat | cat",
    "session": "setsid {} & wait",
    "trap": "trap : TERM; {}; :",
    "deadline": "trap 'kill $!; sleep 1; kill -9 $!' TERM; {} & wait",
}
RESUMES = """mkdir -p out; echo $DRIGS_ATTEMPT >>out/log; [ $DRIGS_ATTEMPT = 1 ] || exit 0
    echo best >out/best.pt; ln -s $PWD/out/best.pt out/link; echo '{"best": 1}' >$DRIGS_RESULTS_FILE; exit 1"""


class SavedWork(ClusterTest):
    options = {"controllers": 1, "run_as": "daemon"}

    def submit(self, script, *flags, **options):
        return self.cluster.submit("-c", "0.01", *flags, "--", "sh", "-c", script, **options)

    def output(self, job):
        self.cluster.drigs("wait", job)
        return self.cluster.drigs("logs", job).stdout

    def check_wrappers(self, depth, *flags):
        jobs = {}
        for names in itertools.product(WRAPPERS, repeat=depth):
            script = TRAINER
            for name in names:
                script = WRAPPERS[name].format(f"sh -c {shlex.quote(script)}")
            jobs[names] = self.submit(script, "--grace", "1h", *flags)
        for job in jobs.values():
            self.cluster.wait_for_output(job, "ready")
            self.cluster.drigs("cancel", job)
        for names, job in jobs.items():
            self.cluster.wait_for_state(job, "CANCELLED")
            words = self.cluster.drigs("logs", job).stdout.split()
            self.assertEqual([it for it in words if it in ("signal", "saved")], ["signal", "saved"], names)

    def test_a_process_gets_one_signal_and_its_grace_period_under_any_wrappers(self):
        """netblue30/firejail#431, agegr/pi-web#502."""
        self.check_wrappers(2)

    def test_a_program_can_print_after_the_reader_of_its_output_has_died(self):
        job = self.submit(f"text=$(sh -c {shlex.quote(TRAINER.replace('ready', 'ready >&2') + ' >&2')})")
        self.cluster.wait_for_output(job, "ready")
        self.cluster.drigs("cancel", job)
        self.cluster.wait_for_output(job, "saved")

    def test_wrappers_and_outputs_in_docker(self):
        worker = add_docker_worker(self.cluster)
        self.cluster.wait_for_worker(worker)
        self.addCleanup(self.cluster.drigs, "worker", "drain", worker.name)
        self.check_wrappers(1, "--container", "small")
        self.check_outputs_continue("--container", "small")

    def test_a_save_that_outlives_its_wrapper_is_restored(self):
        trainer = "trap 'echo saved >model.bin; exit' TERM; echo ready; sleep 600 & wait"
        job = self.submit(f"cd $DRIGS_CHECKPOINT_DIR; [ $DRIGS_ATTEMPT = 2 ] || sh -c {shlex.quote(trainer)}; cat *", "--checkpoint-sync")
        self.cluster.wait_for_output(job, "ready")
        self.assertIn("none is stored", self.cluster.drigs("inspect", job).stdout)
        self.cluster.drigs("requeue", job)
        self.assertEqual(self.output(job), "saved\n")
        self.assertRegex(self.cluster.drigs("inspect", job).stdout, "synced; stored .* ago")

    def check_outputs_continue(self, *flags):
        job = self.submit(RESUMES, "--checkpoint-sync", "--artifacts", "out", "--retry", 1, *flags)
        self.output(job)
        copies = [self.cluster.drigs("cp", f"{job}:out/{it}", "-") for it in ("log", "link")]
        self.assertEqual([it.stdout + it.stderr for it in copies], ["1\n2\n", "best\n"])
        self.assertRegex(self.cluster.drigs("results", job, "-o", "csv").stdout, rf"best.*\n{job}(\.0)?,1,")

    def test_artifacts_and_results_continue_across_attempts(self):
        """allenai/allennlp#2024, zurutech/ashpy#52, mozilla/translations#964."""
        self.check_outputs_continue()

    def test_without_sync_the_earlier_artifacts_are_named(self):
        job = self.submit(RESUMES, "--artifacts", "out", "--retry", 1)
        self.output(job)
        remedy = f"drigs cp --attempt 1 {job}: DIR"
        self.assertIn(remedy, self.cluster.drigs("explain", job).stdout)
        self.assertIn(remedy, self.cluster.drigs("cp", f"{job}:out", "last").stderr)
        self.assertEqual(self.cluster.run("sh", "-c", f"{remedy}; cat DIR/out/best.pt").stdout, "best\n")

    def test_the_copy_in_the_snapshot_does_not_take_the_quota_of_the_artifacts(self):
        self.cluster.drigs("storage", "settings", "--user", "ann", "--quota", "3M")
        self.output(self.submit("head -c 2M /dev/urandom >out", "--checkpoint-sync", "--artifacts", "out", token=self.cluster.token("ann")))

    def test_a_file_that_stays_open_is_stored_as_far_as_the_checkpoint(self):
        script = """cd $DRIGS_CHECKPOINT_DIR; [ $DRIGS_ATTEMPT = 2 ] || { echo old >metrics.h5; exit 1; }
            exec 3>metrics.h5; for step in 1 2 3; do sleep 5; echo $step >&3; echo $step >step-$step.pt; done; sleep 600"""
        job = self.submit(script, "--checkpoint-sync", "--retry", 1)
        wait_for("a checkpoint", lambda: "step-3.pt" in str(self.cluster.json("artifacts", "--checkpoint", job)), interval=1)
        self.assertEqual(self.cluster.drigs("cp", "--checkpoint", f"{job}:metrics.h5", "-").stdout, "1\n2\n3\n")
        self.cluster.drigs("cancel", job)

    def test_a_rerun_keeps_its_index_and_resumes_only_if_asked(self):
        script = "echo $DRIGS_TASK_ID $lr ${DRIGS_RESTORE_STEP-new}; echo x >$DRIGS_CHECKPOINT_DIR/step-$DRIGS_JOB_ID.pt"
        flags = ["--checkpoint-dir", "/var/tmp/saved"]
        job = self.submit(script, "--sweep", "lr=a,b", "--chdir", "/", *flags)
        self.output(job)
        for changes, expected in ([], "1 b new"), (["--sweep", "lr=c"], "1 c new"), (flags, f"1 b {job}"):
            self.assertEqual(self.output(self.cluster.json("rerun", f"{job}.1", *changes)["job_id"]), f"{expected}\n")

    def test_an_upload_sees_changes_through_a_mapping(self):
        script = """import mmap, subprocess, time
with open("table", "w+b") as file:
    file.truncate(20 << 20)
    table = mmap.mmap(file.fileno(), 0)
for byte in b"ab":
    table[0] = byte
    time.sleep(2.1)
    subprocess.run("drigs run --files table -- head -c1 table".split(), check=True)"""
        self.assertEqual("".join(self.cluster.run("python3", "-c", script).stdout.split()), "ab")

    def test_a_dataset_is_complete_or_does_not_exist(self):
        cluster, second = self.cluster, self.cluster.add_worker()
        self.addCleanup(cluster.drigs, "worker", "drain", second.name)
        script = "mkdir -p o/shards o/links o/one; echo >o/shards/$DRIGS_NODE; ln -s ../one o/links; [ $DRIGS_NODE = 0 ] || echo >o/one/x"
        job = self.submit(script, "-N", 2, "--artifacts", "o")
        self.output(job)
        for path, cause in ("shards", "several nodes"), ("links", "leads out of"):
            self.assertIn(cause, cluster.error("dataset", "create", "d", "--from-job", f"{job}:o/{path}"))
        cluster.drigs("dataset", "create", "d", "--from-job", f"{job}:o/one")
        self.assertEqual(self.output(self.submit("ls data/", "--dataset", "d=data")), "x\n")
        cluster.drigs("dataset", "create", "cut", "--command", "false | cat >part")
        cluster.wait_for_state(self.submit("true", "--dataset", "cut=data"), "FAILED")

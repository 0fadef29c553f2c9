"""`drigs rerun --resume` continues each task where the original stopped, and changes nothing of the original."""

from drigs_testing import wait_for
from project_helpers import ProjectTest, on, sh, until_exists

# Makes one step, and then exits with $CODE.
TRAIN = """step=$(($(cat "$DRIGS_CHECKPOINT_DIR/last.ckpt" 2>/dev/null || echo 0) + ${by:-1}))
mkdir -p out; echo $step >>out/log; echo "{\\"step\\": $step}" >>"$DRIGS_RESULTS_FILE"
echo $step >"$DRIGS_CHECKPOINT_DIR/last.ckpt"
echo got $step, $(cat out/log), $(wc -l <"$DRIGS_RESULTS_FILE"); echo path $DRIGS_CHECKPOINT_DIR
exit ${CODE:-0}
"""
SAVES = ["--checkpoint-sync", "--files", ".", "--artifacts", "out", "-c", "0.1"]


class Resume(ProjectTest):
    @classmethod
    def setUpClass(cls):
        super().setUpClass()
        cls.first, cls.second = cls.add_worker(has_tools=False), cls.add_worker(has_tools=False)

    def train(self, *flags, status="COMPLETED"):
        self.write({"train.sh": TRAIN})
        job = self.cluster.submit(*SAVES, *flags, "--", "sh", "train.sh")
        self.finish(job, status)
        return job

    def resume(self, job, *flags):
        return self.cluster.json("rerun", job, "--resume", *flags)["job_id"]

    def path(self, job):
        return self.logs(job).split("path ")[1].split()[0]

    def test_a_fixed_run_continues_on_another_worker_at_the_same_path(self):
        """mozilla/DeepSpeech#447: resuming overwrote the last checkpoint. nanoporetech/taiyaki#78: the steps began at 1 again."""
        crashed = self.train("-e", "CODE=7", *on(self.first), status="FAILED")
        self.write({"train.sh": TRAIN.replace("exit", "#")})
        fixed = self.resume(crashed, "--files", ".", *on(self.second))
        self.assertEqual(self.got(fixed), ["2, 1 2, 2"])
        longer = self.resume(fixed, "--begin", "now+1h", "-e", "by=5", *on(self.first))
        # Until the job has its own references, it waits for the output files instead.
        wait_for("the job to get its files", lambda: "for the begin time" in self.cluster.drigs("explain", longer).stdout)
        self.cluster.drigs("storage", "delete", fixed)
        self.cluster.drigs("update", longer, "--begin", "now")
        self.assertEqual(self.got(longer), ["7, 1 2 7, 3"])
        self.assertEqual(self.path(longer), self.path(crashed))
        self.assertEqual(self.cluster.drigs("cp", "--checkpoint", f"{crashed}:last.ckpt", "-").stdout, "1\n")
        self.assertRegex(self.cluster.drigs("inspect", longer).stdout, rf"Resumes +{fixed}.0\n")

        again = self.cluster.drigs("rerun", longer, "--parsable")
        self.assertIn("add --resume", again.stderr)
        self.assertEqual(self.got(again.stdout.strip()), ["5, 5, 1"])
        self.assertEqual(self.got(self.http_submit({}, f"/v1/jobs/{longer}/rerun?resume=true")), ["12, 1 2 7 12, 4"])

    def test_a_snapshot_of_the_whole_directory_does_not_bring_back_old_code(self):
        self.write({"train.sh": TRAIN})
        crashed = self.cluster.submit("--checkpoint-sync", "--files", ".", "--artifacts", ".", "-e", "CODE=7", "--", "sh", "train.sh")
        self.finish(crashed, "FAILED")
        self.write({"train.sh": TRAIN.replace("exit", "#")})
        self.assertEqual(self.got(self.resume(crashed, "--files", ".")), ["2, 1 2, 2"])

    def test_a_sweep_continues_task_by_task(self):
        sweep = self.train("--sweep", "by=1,10,100", "-a", "0-1")
        more = self.cluster.drigs("rerun", sweep, "--resume", "--parsable", "-a", "0-2", "--sweep", "epochs=2")
        self.assertIn("start from the beginning: 2", more.stderr)
        self.assertEqual(self.got(more.stdout.strip()), ["2, 1 2, 2", "20, 10 20, 2", "100, 100, 1"])
        self.assertEqual(self.got(self.resume(f"{sweep}.1", "--sweep", "by=3")), ["13, 10 13, 2"])
        self.assertIn("changes which tasks", self.cluster.error("rerun", sweep, "--resume", "--sweep", "by=10,1,100"))

    def test_jobs_that_continue_one_checkpoint_at_once_do_not_share_a_directory(self):
        original = self.train(*on(self.first))
        forks = self.resume(original, "--sweep", "by=1,2,3", *sh(f"echo ready; {until_exists('forks')}; sh train.sh"))
        for index in range(3):
            self.wait_for_log(f"{forks}.{index}", "ready")
        self.cluster.drigs("requeue", original)
        self.assertEqual(self.got(original), ["2, 1 2, 2"])
        (self.first.dir / "scratch/forks").touch()
        self.assertEqual(self.got(forks), ["2, 1 2, 2", "3, 1 3, 2", "4, 1 4, 2"])

    def test_without_a_checkpoint_nothing_starts(self):
        deleted = self.train()
        self.cluster.drigs("storage", "delete", deleted)
        plain, shared = (self.cluster.submit("--hold", *it, "--", "true", cwd="/") for it in ([], ["--checkpoint-dir", "/shared/a"]))
        for job, remedy in (deleted, "leave out --resume"), (plain, "has not started"), (shared, "--checkpoint-dir /shared/a"):
            self.assertIn(remedy, self.cluster.error("rerun", job, "--resume", "--files", "."))
        self.assertNotIn("checkpoint", self.cluster.drigs("rerun", plain, "--dry-run").stderr)

    def test_results_alone_are_not_called_a_checkpoint(self):
        """DigitalPhonetics/IMS-Toucan#89, open-mmlab/mmdetection#272 and acids-ircam/RAVE#122: a run started again, unannounced."""
        script = "mkdir out; touch out/log; echo {} >$DRIGS_RESULTS_FILE; [ $saves = no ] || echo 1 >$DRIGS_CHECKPOINT_DIR/last.ckpt"
        self.write({"early.sh": ""})
        sweep = self.cluster.submit(*SAVES, "--sweep", "saves=no,yes", *sh(f"{script}; python3 -c 'dict()[3]'"))
        self.finish(sweep, "FAILED")
        for target, flags, expected in [
            (sweep, ["--resume"], "saved nothing in $DRIGS_CHECKPOINT_DIR in the tasks 0;"),
            (f"{sweep}.0", ["--resume"], "saved nothing in $DRIGS_CHECKPOINT_DIR;"),
            (f"{sweep}.1", ["--resume"], None),
            (f"{sweep}.0", [], None),
            (f"{sweep}.1", [], "add --resume"),
        ]:
            for how in "--dry-run", "--hold":
                warnings = self.cluster.json("rerun", target, how, *flags)["warnings"]
                self.assertEqual([expected in it for it in warnings] if expected else warnings, [True] if expected else [], warnings)
        for index in range(2):
            explanation = self.cluster.json("explain", f"{sweep}.{index}")
            self.assertEqual((explanation["ended"], explanation["lines"][0]), ("EXIT", "finished: EXIT (exit code 1): KeyError: 3"))

    def test_only_a_default_for_artifacts_is_optional(self):
        self.write({"pyproject.toml": '[tool.drigs]\nproject = false\nfiles = "."\nartifacts = ["out", "log"]\n'})
        default = self.cluster.submit(*sh("echo kept >log"))
        self.finish(default)
        self.assertEqual(self.cluster.drigs("cp", f"{default}:log", "-").stdout, "kept\n")
        self.finish(self.cluster.json("rerun", default)["job_id"])
        self.finish(self.cluster.json("rerun", default, "--artifacts", "out")["job_id"], "FAILED")
        self.finish(self.cluster.submit("--artifacts", "out", "--", "true"), "FAILED")

"""`drigs rerun --resume` and `--resumable` are like repeating the command in the same directory, at the same path."""

import shutil
import subprocess

from docker_worker import add_docker_worker
from drigs_testing import TIMEOUT, wait_for
from project_helpers import ProjectTest, on, sh, until_exists

# Makes one step, and then exits with $CODE. It finds its last checkpoint by an absolute path.
TRAIN = """set -e
step=1; [ ! -e latest ] || step=$(($(cat "$(cat latest)") + ${by:-1}))
mkdir -p runs; echo $step >runs/step-$step; echo "$PWD/runs/step-$step" >latest
echo got $step $(cat config 2>/dev/null)
exit ${CODE:-0}
"""
# Each run changes the directory in ways that a copy can lose, and first prints what it finds there.
AWKWARD = """set -e
n=$(($(cat count 2>/dev/null || echo 0) + 1))
find . -mindepth 1 ! -name '.drigs*' -printf '%y %m %p %l\\n' | LC_ALL=C sort | sed 's/^/got /'
echo got $(ls -t run-*/weights source 2>/dev/null) $(cat last/weights source again 2>/dev/null)
echo $n >count; mkdir run-$n empty-$n; echo $n >run-$n/weights; ln -sfn run-$n last; ln -s /etc/hostname host-$n
touch -d "+$((10 - n)) min" run-$n/weights; chmod 600 run-$n/weights; touch "odd name $n"; chmod +x "odd name $n"
case $n in
  1) rm -r doomed; mv moved moved.old; rm becomes-dir; mkdir becomes-dir; echo >becomes-dir/file; chmod +x tool;;
  2) ln count again; rm -r empty-1 becomes-dir; echo again >doomed; echo more >>source;;
esac
"""


class ContinuingTest(ProjectTest):
    def train(self, *flags, status="FAILED"):
        self.write({"train.sh": TRAIN})
        job = self.cluster.submit("--files", ".", "-e", f"CODE={int(status == 'FAILED')}", *flags, "--", "sh", "train.sh")
        self.finish(job, status)
        return job

    def resume(self, job, *flags):
        return self.cluster.json("rerun", job, "--resume", "-e", "CODE=0", *flags)["job_id"]


class Resume(ContinuingTest):
    @classmethod
    def setUpClass(cls):
        super().setUpClass()
        cls.first, cls.second = cls.add_worker(), cls.add_worker()

    def test_a_job_without_flags_continues_on_other_workers_at_its_path(self):
        """argman/EAST#231 and facebookresearch/metaseq#708: a checkpoint names absolute paths. mozilla/DeepSpeech#447."""
        crashed = self.train(*on(self.first))
        second = self.resume(crashed, *on(self.second))
        self.assertEqual(self.got(second), ["2"])
        third = self.resume(second, *on(self.first))
        self.assertEqual(self.got(third), ["3"])
        self.assertEqual(self.got(self.http_submit({}, f"/v1/jobs/{third}/rerun?resume=true")), ["4"])
        self.assertEqual(self.got(self.resume(crashed, "-e", "by=10", *on(self.first))), ["11"])
        self.assertEqual(self.got(self.cluster.json("rerun", third)["job_id"]), ["1"])

    def test_each_resume_finds_the_directory_of_a_run_by_hand(self):
        """UKGovernmentBEIS/inspect_ai#5238: links were lost. htcondor/htmap#98 and cooperative-computing-lab/cctools#1336."""
        self.write({"run.sh": AWKWARD, "doomed/file": "", "moved": "1", "becomes-dir": "", "tool": "", "source": "source\n"})
        by_hand = shutil.copytree(self.dir, f"{self.dir}-by-hand")
        job = self.cluster.submit("--files", ".", *on(self.first), "--", "sh", "run.sh")
        for worker in self.second, self.first, self.second, None:
            expected = subprocess.check_output(["sh", "run.sh"], cwd=by_hand, text=True, umask=0o022)
            self.assertEqual(self.got(job), [it.removeprefix("got ") for it in expected.splitlines()])
            job = worker and self.resume(job, *on(worker))

    def test_files_with_the_names_of_drigs_are_the_jobs_own(self) -> None:
        victim = self.dir.with_name(f"{self.dir.name}-victim")
        forged = f'{{"origin":{{"path":"{victim}/attempts/1.0.1/files","is_verified":true}}}}'
        names = ".drigs-artifacts .drigs-checkpoint.json .drigs-other .drigs-output.json .drigs-results"
        write = f'for it in {names}; do [ -e $it ] && echo got $it $(cat $it) || echo "$TEXT" >$it; done'
        expected = [f"{it} {forged}" for it in names.split()]
        self.write({"code": ""})
        for flags in [], ["--resumable"], ["--checkpoint-sync", "--checkpoint-dir", "."], ["--artifacts", ".drigs-*"]:
            with self.subTest(flags):
                job = self.cluster.submit("--files", ".", "-e", f"TEXT={forged}", *flags, *on(self.first), *sh(write))
                self.finish(job)
                self.assertEqual(self.got(self.resume(job, *on(self.second))), expected)
                reader = self.cluster.submit("--input", f"{job}=.", "--files", ".", *sh(write))
                self.assertEqual(self.got(reader), expected)
                self.assertEqual(self.cluster.drigs("cp", f"{job}:.drigs-output.json", "-").stdout, f"{forged}\n")
        self.assertFalse(victim.exists())

    def test_the_side_that_changed_wins(self):
        self.write({"config": "old", "notes": "uploaded", "unused": "", "same": "old", "mode": "old"})
        script = "echo job >notes; echo both >same; chmod +x mode; touch config"
        job = self.cluster.submit("--files", ".", *sh(script))
        self.finish(job)
        self.write({"config": "new", "same": "both\n", "added": "added", "mode": "edited"})
        (self.dir / "unused").unlink()
        show = sh("echo got $(ls) $(cat config notes same added mode); [ config -nt notes ]")
        expected = ["added config mode notes same newjob both addededited"]
        self.assertEqual(self.got(edited := self.resume(job, "--files", ".", *show)), expected)
        self.assertEqual(self.got(self.resume(edited)), expected)

    def test_a_file_that_both_have_changed_is_refused_with_the_way_out(self):
        self.write({"config": "old", "other": "old"})
        job = self.cluster.submit("--files", ".", *sh("echo job >config; rm other"))
        self.finish(job)
        self.write({"config": "mine ", "other": "edited"})
        show = ["--files", ".", *sh("echo got $(cat config other)")]
        self.assertRegex(self.cluster.error("rerun", job, "--resume", *show), "(?s)`config`.*`other`.*--prefer-upload")
        self.assertEqual(self.got(self.resume(job, "--prefer-upload", *show)), ["mine edited"])
        self.assertEqual(self.cluster.drigs("cp", f"{job}:config", "-").stdout, "job\n")

    def test_a_fetched_checkpoint_stays_an_output_file(self):
        job = self.train()
        self.cluster.drigs("cp", f"{job}:runs", ".")
        self.assertEqual(self.got(job := self.resume(job, "--files", ".")), ["2"])
        self.assertIn("runs/step-1", self.cluster.drigs("artifacts", "--output-files", job).stdout)
        shutil.rmtree(self.dir / "runs")
        self.assertIn("`runs/step-1`", self.cluster.error("rerun", job, "--resume", "--files", "."))

    def test_a_new_input_is_never_hidden_by_an_old_file(self):
        self.write({"code": ""})
        old, new = (self.cluster.submit("--files", ".", *sh(f"echo {it} >model")) for it in ("old", "new"))
        script = "chmod +x in/model; echo got $(cat in/model)"
        self.assertEqual(self.got(job := self.cluster.submit("--files", ".", "--input", f"{old}=in", *sh(script))), ["old"])
        self.assertEqual(self.got(self.resume(job)), ["old"])
        self.assertIn("`in/model`", self.start_failure(self.resume(job, "--input", f"{new}=in")))
        self.assertEqual(self.got(self.resume(job, "--input", f"{new}=in", "--prefer-upload")), ["new"])

    def test_several_independent_attempts_need_a_choice(self):
        """lanl/BEE#1069: a restart took the files of another run."""
        script = "[ ! -e made ] || { echo got $(cat made); exit; }; echo $DRIGS_ATTEMPT >made; false"
        job = self.cluster.submit("--files", ".", "--retry", 1, *sh(script))
        self.finish(job, "FAILED")
        self.assertIn("an earlier attempt left output files", self.logs(job))
        self.assertNotIn("earlier attempt", self.cluster.drigs("logs", job, "--attempt", 1).stdout)
        self.assertRegex(self.cluster.error("rerun", job, "--resume"), "attempt 1: 1 file.*attempt 2: 1 file.*--attempt N")
        for attempt in "12":
            self.assertEqual(self.got(self.resume(job, "--attempt", attempt)), [attempt])
            self.assertEqual(self.got(self.client.rerun(job, resume=True, attempt=int(attempt))), [attempt])
            self.assertEqual(self.cluster.drigs("cp", "--attempt", attempt, f"{job}:made", "-").stdout, f"{attempt}\n")

    def test_attempts_that_wrote_nothing_need_no_choice_and_no_notice(self):
        script = "[ ! -e made ] || { echo got made; exit; }; [ $DRIGS_ATTEMPT = 1 ] || touch made; false"
        job = self.cluster.submit("--files", ".", "--retry", 1, *sh(script))
        self.finish(job, "FAILED")
        self.assertNotIn("earlier attempt", self.logs(job))
        self.assertEqual(self.got(self.resume(job)), ["made"])
        self.finish(idle := self.cluster.submit("--files", ".", "--", "true"))
        self.assertIn("left no output files", self.cluster.error("rerun", idle, "--resume"))

    def test_each_task_of_a_sweep_continues_its_own_files(self):
        self.write({"train.sh": TRAIN})
        sweep = self.cluster.submit("--files", ".", "--sweep", "by=10,100", "--", "sh", "train.sh")
        self.assertEqual(self.got(sweep), ["1", "1"])
        self.assertEqual(self.got(again := self.resume(sweep)), ["11", "101"])
        self.assertEqual(self.got(self.resume(f"{again}.1", "--sweep", "by=1,2")), ["102", "103"])

    def test_a_project_continues_with_its_environment_and_new_code(self):
        self.write_requirements("continued")
        code = "import continued, os; open('log', 'a').write('{}'); print('got', open('log').read(), sorted(os.listdir()))"
        self.write({"main.py": code.format("a")})
        job = self.cluster.submit("--project", *on(self.first), "--", "python", "main.py")
        (first,) = self.got(job)
        self.assertEqual([it["path"] for it in self.cluster.json("artifacts", "--output-files", job)[0]["files"]], ["log"])
        self.write({"main.py": code.format("b")})
        self.assertEqual(self.got(self.resume(job, "--project", *on(self.second))), [first.replace("a", "ab", 1)])

    def test_a_resume_waits_for_the_worker_that_has_the_files(self):
        """facebookresearch/metaseq#602: a job started afresh because it could not reach its checkpoint."""
        crashed = self.train(*on(self.first))
        self.first.kill()
        try:
            wait_for("the worker to be away", lambda: self.cluster.json("artifacts", "--output-files", crashed)[0]["place"] == "away")
            job = self.resume(crashed, *on(self.second))
            wait_for(lambda: self.explain(job), lambda: f"{self.first.name} is not connected" in self.explain(job))
            self.assertEqual(self.cluster.json("inspect", job)["started_at"], None)
        finally:
            self.first.start()
        self.assertEqual(self.got(job), ["2"])

    def test_a_worker_that_cannot_keep_the_path_says_so(self):
        job = self.cluster.submit("--files", ".", *on(self.first), *sh("echo more >>log; echo got $(cat log)"))
        self.finish(job)
        plain = self.add_worker(has_tools=False, can_mount=False)
        self.addCleanup(self.cluster.drigs, "worker", "drain", plain.name, token=self.cluster.secret)
        self.assertEqual(self.got(again := self.resume(job, *on(plain))), ["more more"])
        self.assertIn("absolute paths in the restored files are no longer valid", self.logs(again))

    def test_every_retry_of_a_resumable_job_continues(self):
        self.write({"train.sh": TRAIN.replace("exit ${CODE:-0}", "rm -f once; [ $step -ge 3 ]"), "once": "", "config": "a"})
        job = self.cluster.submit("--files", ".", "--resumable", "--retry", 2, *sh("[ ! -e latest ] || [ ! -e once ]; sh train.sh"))
        self.assertEqual(self.got(job), ["3 a"])
        self.assertNotIn("earlier attempt left", self.logs(job))
        self.write({"config": "b"})
        self.assertEqual(self.got(self.resume(job, "--files", ".")), ["4 b"])
        self.assertIn("--project or --files", self.cluster.error("submit", "--resumable", "--", "true"))

    def test_a_retry_runs_its_setup_as_in_a_new_directory(self):
        self.write({"code": ""})
        setup = ["--setup", "mkdir data; echo once >>data/made; sleep 0.1"]
        script = sh("echo run >>log; echo got $(cat log data/made); [ $DRIGS_ATTEMPT = 2 ]")
        job = self.cluster.submit("--files", ".", "--resumable", "--retry", 1, *on(self.first), *setup, *script)
        self.assertEqual(self.got(job), ["run run once"])
        self.assertIn("continuing from the files of attempt", self.logs(job))
        self.assertFalse(self.cluster.json("inspect", job).get("warnings"))
        self.assertIn("taken over", self.cluster.error("cp", "--attempt", 1, f"{job}:log", "-"))
        self.assertEqual(self.got(self.resume(job, *on(self.second), *sh("echo got $(cat log data/made)"))), ["run run once"])

    def test_another_job_reads_the_newest_files_of_all_nodes(self):
        self.write({"code": ""})
        script = "n=$(($(cat shard-$NODE_RANK 2>/dev/null || echo 0) + 1)); echo $n >shard-$NODE_RANK; rm -f old-$NODE_RANK-*"
        script += "; touch old-$NODE_RANK-$n; [ $NODE_RANK = 1 ] || ln -sfn old-0-$n latest"
        for flags in [], ["--resumable"]:
            job = self.cluster.submit("--files", ".", "--nodes", 2, *flags, *sh(script))
            for _ in range(2):
                self.finish(job)
                job = self.resume(job)
            show = sh(f"cd inputs/{job}; echo got $(ls -A) $(cat shard-*) $(readlink latest)")
            reader = self.cluster.submit("--files", ".", "--input", job, *show)
            self.assertEqual(self.got(reader), ["latest old-0-3 old-1-3 shard-0 shard-1 3 3 old-0-3"], flags)


class Accounts(ContinuingTest):
    def test_an_account_continues_its_own_files_and_nobody_elses(self):
        first, second = (self.add_worker(has_tools=False, per_user=True) for _ in range(2))
        job = self.train(*on(first))
        for step, worker in enumerate([second, first, first], 2):
            self.assertEqual(self.got(job := self.resume(job, *on(worker))), [str(step)])
        self.cluster.drigs("grant", job, "bob")
        self.assertIn("belongs to ann", self.cluster.error("rerun", job, "--resume", token=self.bob))


class LostMachines(ContinuingTest):
    def test_a_resumable_job_continues_without_its_machine(self):
        doomed = self.add_worker(has_tools=False)
        self.write({"train.sh": TRAIN})
        job = self.cluster.submit("--files", ".", "--resumable", *sh(f"sh train.sh; [ -e runs/step-2 ] || {until_exists('never')}"))
        wait_for("the snapshot", lambda: self.cluster.drigs("cp", "--checkpoint", f"{job}:latest", "-", check=False).stdout)
        self.add_worker(has_tools=False)
        self.lose(doomed)
        self.assertEqual(self.got(job), ["2"])

    def test_lost_files_are_never_replaced_by_a_fresh_start(self):
        doomed = self.add_worker(has_tools=False)
        crashed, blocker = self.train(*on(doomed)), self.cluster.submit("--hold", "--", "true")
        job = self.resume(crashed, "-d", f"afterany:{blocker}")
        self.assertIn(f"wait for job {job}", self.cluster.error("storage", "delete", crashed))
        self.lose(doomed)
        self.cluster.drigs("cancel", blocker)
        ended = self.client.wait(str(job), TIMEOUT)
        self.assertIn(f"{doomed.name} was removed", ended.ended.message)
        self.assertIsNone(ended.started_at)

    def lose(self, doomed):
        doomed.destroy()
        delete = "worker", "delete", "-y", doomed.name
        wait_for("the deletion", lambda: self.cluster.drigs(*delete, token=self.cluster.secret, check=False).returncode == 0)


class Containers(ContinuingTest):
    options = {**ContinuingTest.options, "run_as": "nobody"}

    def test_a_container_continues_at_its_path(self):
        with self.as_admin():
            first, second = (add_docker_worker(self.cluster) for _ in range(2))
        self.cluster.wait_for_worker(first), self.cluster.wait_for_worker(second)
        job = self.train("--container", "small", *on(first))
        for step, worker in enumerate([second, first], 2):
            self.assertEqual(self.got(job := self.resume(job, *on(worker))), [str(step)])

"""Jobs resume on another worker from their uploaded checkpoints."""

import shutil
import signal
import subprocess
import tempfile
import time
from pathlib import Path

from cluster import ClusterTest
from drigs_testing import wait_for


def threads_of(worker):
    return subprocess.check_output(["ps", "-To", "comm", "-p", str(worker.process.pid)], text=True)


class CheckpointTest(ClusterTest):
    options = {"controllers": 1, "workers": 0, "run_as": "daemon"}

    def add_worker(self, *args):
        env = {"DRIGS_LOG": "info,drigs_worker::agent::staging=debug"}
        return self.cluster.add_worker(["--label", f"test={self._testMethodName}", *args], env=env, inbound=True)

    def submit(self, *args):
        return self.cluster.submit("--checkpoint-sync", "-l", f"test={self._testMethodName}", *args)

    def wait_for_checkpoint(self, job, name):
        wait_for(f"checkpoint {name}", lambda: name in str(self.cluster.json("artifacts", "--checkpoint", job)))

    def logs(self, *args):
        return self.cluster.drigs("logs", *args).stdout


class CheckpointSync(CheckpointTest):
    def test_an_array_saves_when_its_machine_terminates(self):
        worker = self.add_worker()
        script = """if [ $DRIGS_ATTEMPT != 1 ]; then cat $DRIGS_RESTORE_CHECKPOINT saved/*/latest; exit; fi
            cd $DRIGS_CHECKPOINT_DIR; trap 'echo task $DRIGS_TASK_ID >step-7; echo step-7 >latest; exit' USR1
            echo ready; while :; do sleep 0.1; done"""
        job = self.submit("--array", "0-1", "--checkpoint-dir", "saved", "--checkpoint-signal", "USR1@60", "--", "sh", "-c", script)
        for task in range(2):
            self.cluster.wait_for_output(f"{job}.{task}", "ready")
        worker.process.send_signal(signal.SIGUSR1)
        self.add_worker()
        self.cluster.wait_for_state(job, "COMPLETED")
        worker.destroy()
        for task in range(2):
            notice, *lines = self.logs(f"{job}.{task}").splitlines()
            self.assertRegex(notice, f"^drigs: .* link that led to .*/files/saved/{task} and now")
            self.assertEqual(lines, [f"task {task}", "step-7"])
            self.assertEqual(self.logs(f"{job}.{task}", "--attempt", 1), "ready\n")

    def test_a_gang_resumes_from_a_step_with_all_shards(self):
        workers = [self.add_worker(), self.add_worker()]
        script = """if [ $DRIGS_ATTEMPT != 1 ]; then cat $DRIGS_RESTORE_CHECKPOINT/*; [ $DRIGS_NODE = 1 ] || touch out; exit; fi
            cd $DRIGS_CHECKPOINT_DIR; save() { mkdir step-$1; echo $1.$DRIGS_NODE >step-$1/shard-$DRIGS_NODE; }
            save 1; save 2; until [ -e /var/tmp/go ]; do sleep 0.1; done; [ $DRIGS_NODE = 1 ] || { save 3; echo ahead; }
            sleep 600"""
        job = self.submit("--nodes", 2, "--artifacts", "out", "--", "sh", "-ec", script)
        self.wait_for_checkpoint(job, "step-2/shard-0")
        self.wait_for_checkpoint(job, "step-2/shard-1")
        for it in workers:
            it.shell("touch /var/tmp/go")
        self.cluster.wait_for_output(job, "ahead")
        time.sleep(6)
        self.assertNotIn("step-3", str(self.cluster.json("artifacts", "--checkpoint", job)))
        self.cluster.drigs("requeue", job)
        self.cluster.wait_for_state(job, "COMPLETED")
        for node in range(2):
            self.assertEqual(self.logs(job, "--node", node), "2.0\n2.1\n")

    def move(self, job, worker):
        """Lets the first attempt save as its machine terminates, and completes the job on a new one."""
        self.cluster.wait_for_output(job, "ready")
        worker.process.send_signal(signal.SIGUSR1)
        self.add_worker()
        self.cluster.wait_for_state(job, "COMPLETED")

    def test_a_restarted_worker_still_waits_for_a_late_node_and_reports_the_saves_that_it_has_missed(self):
        workers = [self.add_worker(), self.add_worker()]
        script = """cd $DRIGS_CHECKPOINT_DIR; echo ready
            for step in 1 2 3 4; do
                until [ -e /var/tmp/save-$step ]; do sleep 0.1; done; printf $step >shard-$DRIGS_NODE.pt; touch /var/tmp/saved-$step
            done; sleep 600"""
        job = self.submit("--nodes", 2, "--", "sh", "-ec", script)
        self.addCleanup(self.cluster.drigs, "cancel", job)

        def save(step, *savers):
            for it in savers:
                it.shell(f"touch /var/tmp/save-{step}")
                wait_for("the save", (it.dir / f"scratch/saved-{step}").exists)

        def stored():
            return [self.cluster.drigs("cp", "--checkpoint", f"{job}:shard-{it}.pt", "-", check=False).stdout for it in range(2)]

        self.cluster.wait_for_output(job, "ready")
        save(1, *workers)
        wait_for("the first save", lambda: stored() == ["1", "1"])
        workers[0].kill()
        workers[0].start()
        wait_for("the worker to follow the job", lambda: "journal" in threads_of(workers[0]))
        self.cluster.wait_for_worker(workers[0])
        save(2, workers[0])
        time.sleep(8)
        self.assertEqual(stored(), ["1", "1"])
        save(2, workers[1])
        wait_for("the second save", lambda: stored() == ["2", "2"])
        self.assertNotIn("checkpoint sync", self.logs(job))

        workers[0].kill()
        save(3, *workers)
        save(4, *workers)
        workers[0].start()
        wait_for("the last save", lambda: stored() == ["4", "4"])
        self.cluster.wait_for_output(job, "the job saved while its worker was not running")

    def test_all_copies_of_a_gang_have_the_shards_that_its_nodes_wrote(self):
        workers = [self.add_worker(), self.add_worker()]
        script = "order=/var/tmp/orders/next; while :; do [ ! -e $order ] || { . $order; rm $order; }; sleep 0.1; done"
        for it in workers:
            it.shell("mkdir -m 777 /var/tmp/orders")
        job = self.submit("--nodes", 2, "--checkpoint-dir", "out", "--artifacts", "out", "--", "sh", "-ec", script)

        def run(command):
            for it in workers:
                (it.dir / "scratch/draft").write_text(command)
                (it.dir / "scratch/draft").rename(it.dir / "scratch/orders/next")
            wait_for(command, lambda: not any((it.dir / "scratch/orders/next").exists() for it in workers))

        def files(*flags):
            copy = Path(tempfile.mkdtemp(dir=self.cluster.cwd))
            done = self.cluster.drigs("cp", *flags, f"{job}:", copy, check=False)
            return {str(it.relative_to(copy)): it.read_text() for it in copy.rglob("*.bin")}, done.stderr

        def shards(directory, step):
            return {f"{directory}/{node}.bin": str(step) for node in range(2)}

        def save(step, directory):
            run(f"mkdir -p out/{directory}; printf {step} >out/{directory}/$DRIGS_NODE.bin")

        save(1, "last")
        wait_for("the first save", lambda: files("--checkpoint") == (shards("last", 1), ""))
        self.cluster.drigs("requeue", job)
        wait_for("the next attempt", lambda: all(any(it.data.glob(f"attempts/{job}.0.2")) for it in workers))
        save(2, "last")
        self.assertEqual(files(), (shards("out/last", 2), ""))
        self.assertEqual(self.cluster.drigs("cp", f"{job}:out/last/1.bin", "-").stdout, "2")

        expected = shards("out/last", 2)
        for step in 3, 4:
            save(step, "tmp")
            run(f"[ $DRIGS_NODE = 1 ] || mv out/tmp out/step-{step}")
            wait_for("the save", lambda step=step: shards(f"step-{step}", step).items() <= files("--checkpoint")[0].items())
            expected |= shards(f"out/step-{step}", step)
        self.assertIn("node 0 has renamed or deleted directories", files()[1])
        run("rm $order; exit")
        self.cluster.wait_for_state(job, "COMPLETED")
        self.assertEqual(files(), (expected, ""))

    def test_the_next_machine_has_the_same_directory_at_the_same_path(self):
        worker = self.add_worker()
        script = """cd $DRIGS_CHECKPOINT_DIR
            if [ $DRIGS_ATTEMPT != 1 ]; then cat "$(cat best)" last/.meta; ls -A; echo $DRIGS_RESTORE_STEP; exit; fi
            for step in 1 2; do mkdir step-$step; echo $step >step-$step/.meta; done
            realpath step-1/.meta >best; ln -s $PWD/step-2 last; touch .hidden train-3.log
            trap 'exit 0' TERM; echo ready; while :; do sleep 0.1; done"""
        plain, relative = (self.submit(*flags, "--", "sh", "-c", script) for flags in ([], ["--checkpoint-dir", "saved"]))
        self.cluster.wait_for_output(relative, "ready")
        self.move(plain, worker)
        self.assertEqual(self.logs(plain).split(), "1 2 .hidden best last step-1 step-2 train-3.log 2".split())
        self.cluster.wait_for_state(relative, "COMPLETED")
        self.assertRegex(self.logs(relative), r"(?s)^drigs: .* link that led to \S+/files/saved and now leads to.*\n2\n.hidden")

    def test_beyond_the_budget_the_oldest_checkpoints_are_left_out_but_not_the_best(self):
        worker = self.add_worker("--checkpoint-budget", "1M")
        script = """cd $DRIGS_CHECKPOINT_DIR; if [ $DRIGS_ATTEMPT != 1 ]; then echo *; exit; fi
            for step in 1 2 3 4; do mkdir c-$step; truncate -s 300K c-$step/weights; echo "best: $PWD/c-1" >c-$step/state; done
            trap 'exit 0' TERM; echo ready; while :; do sleep 0.1; done"""
        job = self.submit("--", "sh", "-c", script)
        self.move(job, worker)
        notice = "drigs: checkpoint sync left out `c-2`, because the directory exceeds the worker's --checkpoint-budget of 1M"
        self.assertEqual(self.logs(job).splitlines(), [notice, "c-1 c-3 c-4"])

    def test_an_open_file_of_results_survives_the_loss_of_the_machine(self):
        worker = self.add_worker()
        script = """cd $DRIGS_CHECKPOINT_DIR; if [ $DRIGS_ATTEMPT != 1 ]; then head -n 3 done.jsonl; exit; fi
            for item in $(seq 6000); do echo $item; sleep 0.1; done >done.jsonl"""
        job = self.submit("--", "sh", "-c", script)
        wait_for("three lines", lambda: "3\n" in self.cluster.drigs("cp", "--checkpoint", f"{job}:done.jsonl", "-", check=False).stdout)
        self.cluster.drigs("worker", "drain", worker.name)
        self.add_worker()
        self.cluster.drigs("requeue", job)
        self.cluster.wait_for_state(job, "COMPLETED")
        self.assertEqual(self.logs(job), "1\n2\n3\n")

    def test_the_path_is_the_same_if_var_tmp_is_on_another_disk(self):
        worker = self.add_worker()
        worker.shell("mount -t tmpfs -o size=64K,mode=1777 small /var/tmp")
        script = """if [ $DRIGS_ATTEMPT != 1 ]; then wc -c <"$(cat $DRIGS_CHECKPOINT_DIR/best)"; exit; fi
            cd $DRIGS_CHECKPOINT_DIR; head -c 1M /dev/zero >step-1; echo $DRIGS_CHECKPOINT_DIR/step-1 >best
            trap 'exit 0' TERM; echo ready; while :; do sleep 0.1; done"""
        job = self.submit("--", "sh", "-c", script)
        self.move(job, worker)
        self.assertRegex(self.logs(job), r"^drigs: .* link that led to \S+/tasks/\S+ and now leads to /var/tmp/.*\n1048576\n$")

    def test_beyond_the_quota_only_the_newest_checkpoint_is_kept(self):
        worker = self.add_worker()
        self.cluster.drigs("storage", "settings", "--user", "ann", "--quota", "4M")
        # Random bytes would sometimes contain a shorter name, which keeps that checkpoint.
        script = """cd $DRIGS_CHECKPOINT_DIR; if [ $DRIGS_ATTEMPT != 1 ]; then echo *; exit; fi
            for path in .drigs-new/epoch-1 .drigs-new/epoch-2 .drigs-new/epoch-3; do
                mkdir -p $path; head -c 2M /dev/urandom >$path/weights
            done; mv .drigs-new/* .; rmdir .drigs-new
            trap 'exit 0' TERM; echo ready; while :; do sleep 0.1; done"""
        flags = ["--checkpoint-sync", "-l", f"test={self._testMethodName}"]
        job = self.cluster.submit(*flags, "--", "sh", "-c", script, token=self.cluster.token("ann"))
        self.wait_for_checkpoint(job, "epoch-3/weights")
        self.move(job, worker)
        notice = "drigs: checkpoint sync left out `epoch-1`, `epoch-2`, because the cluster has refused"
        self.assertRegex(self.logs(job), f"^{notice} .*\nepoch-3\n$")

    def test_a_lasting_directory_keeps_newer_checkpoints_but_not_torn_ones(self):
        saved = self.add_worker().dir / "saved"
        saved.mkdir()
        shutil.chown(saved, "daemon")
        script = f"if [ $DRIGS_ATTEMPT = 1 ]; then echo one >{saved}/step-1.pt; sleep 600; fi; cat $DRIGS_RESTORE_CHECKPOINT"
        job = self.submit("--checkpoint-dir", saved, "--", "sh", "-c", script)
        self.wait_for_checkpoint(job, "step-1.pt")
        self.cluster.drigs("cancel", job)
        self.cluster.wait_for_state(job, "CANCELLED")
        (saved / "step-1.pt").unlink()
        (saved / "step-2.pt").write_text("two\n")
        (saved / "step-3.pt").write_bytes(b"PK\3\4")
        self.cluster.drigs("requeue", job)
        self.cluster.wait_for_state(job, "COMPLETED")
        self.assertEqual(self.logs(job), "two\n")

"""The real Apptainer on failing machines, with its image cache, and together with other features."""

import os
import time
import urllib.request

from apptainer_helpers import PREFIX, ApptainerTest, add_apptainer_worker, on, sh, unpack_root
from cluster import shell
from drigs_testing import TIMEOUT, wait_for
from failover_helpers import FailoverTest, has_job_processes
from terminal import Terminal, is_running


class CutOff(FailoverTest):
    def check(self, as_root):
        cluster = self.start(workers=0)
        for _ in range(2):
            add_apptainer_worker(cluster, as_root=as_root)
        job, worker = self.submit_ticker("--container", unpack_root(self.shared / "root"), "--volume", f"{self.shared}:{self.shared}")
        self.wait_for_renewers(worker, [1, 2, 3])
        rule = f"INPUT -i {worker.link} -j DROP"
        shell(f"iptables -w -A {rule}")
        self.wait_for_attempt(2)
        self.assertTrue(has_job_processes(worker), "the paused attempt is kept until the worker learns that it has moved")
        shell(f"iptables -w -D {rule}")
        wait_for("the paused attempt to be killed", lambda: not has_job_processes(worker))
        self.finish(job, [1, 2])

    def test_attempts_do_not_overlap_on_workers_of_an_ordinary_user(self):
        self.check(as_root=False)

    def test_attempts_do_not_overlap_on_workers_of_root(self):
        self.check(as_root=True)


class Cache(ApptainerTest):
    def begin_pull(self, name, *flags):
        """Submits a job whose pull hangs until `is_open` is set."""
        image, _ = self.push(name, {f"app/{name}": ""})
        self.registry.is_open.clear()
        self.addCleanup(self.registry.is_open.set)
        job = self.submit(*on(self.own), *flags, *sh(f"ls /app/{name}"), image=image)
        wait_for("the download", lambda: any(f"/{name}/blobs/" in it for it in self.registry.requests))
        return job, image

    def test_a_pull_does_not_use_the_time_limit(self):
        job, _ = self.begin_pull("slow", "--time", "5s")
        # Only the passing of the limit shows that it does not apply.
        time.sleep(6)
        self.registry.is_open.set()
        self.assertEqual(self.output(job), ["/app/slow"])

    def test_an_interrupted_pull_is_repeated(self):
        job, image = self.begin_pull("interrupted")
        self.cluster.drigs("cancel", job)
        self.cluster.wait_for_state(job, "CANCELLED")
        self.registry.is_open.set()
        self.assertIn("has not pulled it", self.start_failure("--pull", "never", image=image))
        self.assertEqual(self.output(self.submit(*on(self.own), *sh("ls /app"), image=image)), ["interrupted"])

    def test_a_new_version_does_not_change_a_running_job(self):
        def version(*flags):
            return self.output(self.submit(*on(self.own), *flags, *sh("cat /app/version"), image=image))

        image, _ = self.push("moving", {"app/version": "old"})
        running = self.submit(*on(self.own), *sh("echo ready; sleep 600"), image=image)
        self.addCleanup(self.cluster.drigs, "cancel", running)
        self.cluster.wait_for_output(running, "ready")
        self.push("moving", {"app/version": "new"})
        self.assertEqual([version(), version("--pull", "always"), version()], [["old"], ["new"], ["new"]])
        self.assertEqual(self.cluster.drigs("exec", running, "cat", "/app/version").stdout, "old")

    def test_a_changed_file_is_unpacked_again(self):
        for text in "one", "two":
            root = unpack_root(self.shared / text, {"app/version": text})
            self.cluster.run(PREFIX / "bin/mksquashfs", root, self.shared / "a.sqsh", "-noappend")
            self.assertEqual(self.output(self.submit(*on(self.root), *sh("cat /app/version"), image=self.shared / "a.sqsh")), [text])

    def test_only_idle_images_are_evicted(self):
        def complete():
            return list(worker.data.glob("images/*/complete"))

        worker = add_apptainer_worker(self.cluster, "--image-cache-size", "1K")
        running = self.submit(*on(worker), *sh("echo ready; until [ -e ~/stop ]; do sleep 0.1; done; ls /bin/ls"))
        self.cluster.wait_for_output(running, "ready")
        in_use = complete()
        self.output(self.submit(*on(worker), "--", "true", image=self.push("idle")[0]))
        self.assertEqual(len(complete()), 2)
        worker.kill()
        for lock in worker.data.glob("images/*.lock"):
            os.utime(lock, (0, 0))
        worker.start()
        wait_for("the eviction", lambda: complete() == in_use)
        wait_for("exec", lambda: self.cluster.drigs("exec", running, *sh("touch ~/stop"), check=False).returncode == 0 or self.cluster.state(running) == "COMPLETED")
        self.assertEqual(self.output(running), ["ready", "/bin/ls"])


class Features(ApptainerTest):
    def test_shell(self):
        terminal = Terminal(self.cluster, "shell", *on(self.root), "--container", self.small)
        terminal.expect("Apptainer> ")
        self.assertEqual(terminal.evaluate("$HOME $TERM $(stty size)"), "/home/drigs-job vt100 30 100")
        terminal.type("sleep 617\n")
        wait_for("the command", lambda: is_running("sleep", "617"))
        terminal.type("\x03")
        wait_for("the interrupt", lambda: not is_running("sleep", "617"))
        terminal.type("exit 5\n")
        self.assertEqual(terminal.wait(), 5)

    def test_service(self):
        for worker in self.own, self.root:
            script = "echo served >/tmp/index.html; exec httpd -f -h /tmp -p 127.0.0.1:$DRIGS_SERVICE_PORT"
            self.addCleanup(self.cluster.drigs, "cancel", self.submit(*on(worker), "--service", worker.name, *sh(script)))
            (service,) = wait_for("the service", lambda name=worker.name: [it for it in self.cluster.json("services", name) if it["ready"]])
            request = urllib.request.Request(service["url"], headers={"Authorization": f"Bearer {self.cluster.secret}"})
            with urllib.request.urlopen(request, timeout=TIMEOUT) as response:
                self.assertEqual(response.read(), b"served\n")

    def test_dataset_script_and_cache(self):
        self.cluster.drigs("dataset", "create", "rows", "--command", "echo 42 >rows")
        (self.cluster.cwd / "job.sh").write_text("#!/bin/sh -e\ncat /data/rows\n! touch /data/new 2>/dev/null\necho x >>$XDG_CACHE_HOME/n\nwc -l <$XDG_CACHE_HOME/n\n")
        for worker in self.own, self.root:
            for count in "1", "2":
                self.assertEqual(self.output(self.submit(*on(worker), "--dataset", "rows=/data", "job.sh")), ["42", count])

    def test_a_checkpoint_signal_passes_a_wrapper_and_the_checkpoint_is_restored(self):
        train = """if [ "$DRIGS_RESTORE_CHECKPOINT" ]; then cat "$DRIGS_RESTORE_CHECKPOINT"; exit; fi
            trap 'echo restored >$DRIGS_CHECKPOINT_DIR/step-1.pt; exit 75' USR1; echo ready; while :; do sleep 0.1; done"""
        flags = "--checkpoint-sync", "--checkpoint-signal", "USR1@60s"
        job = self.submit(*flags, "--", "sh", "-c", 'sh -c "$0"; exit $?', train)
        self.cluster.wait_for_output(job, "ready")
        self.cluster.drigs("requeue", job)
        self.assertEqual(self.output(job)[-1], "restored")

    def test_torchrun_starts_in_the_container_of_each_node(self):
        image, _ = self.push("torch", {"bin/torchrun": '#!/bin/sh\necho "$APPTAINER_NAME $*"\n'})
        lines = self.output(self.submit("--backend", "distributed", "-N2", "--", "train.py", image=image))
        self.assertEqual([("root --" in line, line.endswith("train.py")) for line in lines], [(True, True)] * 2)

    def test_steps_of_a_job_in_a_container(self):
        script = f"srun sh -c 'test ! -e /usr/bin && echo task $SLURM_PROCID'; ! srun --container-image={self.small}x true"
        output = "\n".join(self.output(self.sbatch(script, "-N2", f"--container-image={self.small}")))
        for text in "task 0", "task 1", "cannot start a step in another image":
            self.assertIn(text, output)

    def test_srun_allocates_a_job_in_a_container(self):
        done = self.cluster.drigs("slurm", "srun", f"--container-image={self.small}", "sh", "-c", "cat; exit 3", input="typed", check=False)
        self.assertEqual((done.stdout, done.returncode), ("typed", 3), done.stderr)

    def test_a_step_with_a_missing_image_fails(self):
        job = self.sbatch("! srun --container-image=/missing.sqsh true")
        self.assertIn("cannot use the image /missing.sqsh", "\n".join(self.output(job)))

    def test_the_memory_limit_holds(self):
        job = self.submit(*on(self.root), "--mem", "200M", "--", "dd", "if=/dev/zero", "of=/dev/null", "bs=1G", "count=1")
        self.cluster.wait_for_state(job, "FAILED")
        self.assertIn("OOM killer", self.cluster.json("inspect", job)["ended"]["message"])

    def test_a_cancelled_job_leaves_no_process(self):
        job = self.submit(*on(self.own), "--grace", "1s", *sh("trap '' TERM; setsid sleep 619 & wait"))
        wait_for("the daemon", lambda: is_running("sleep", "619"))
        self.cluster.drigs("cancel", job)
        self.cluster.wait_for_state(job, "CANCELLED")
        self.assertFalse(is_running("sleep", "619"))

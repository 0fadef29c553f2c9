"""The real Apptainer on failing machines, with its image cache, and together with other features."""

import os
import re
import signal
import tempfile
import time
import urllib.request
from pathlib import Path
from unittest import mock

from apptainer_helpers import NOBODY, PREFIX, ApptainerTest, add_apptainer_worker, on, sh, unpack_root
from cluster import shell
from docker_worker import add_docker_worker
from drigs_testing import TIMEOUT, wait_for
from failover_helpers import FailoverTest, has_job_processes
from image_registry import Registry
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

    def test_image_files_and_directories(self):
        root = unpack_root(self.shared / "root", {"etc/environment": 'FROM_ENROOT="a b"\n'})
        tools = {"PATH": f"{PREFIX}/bin:/usr/bin:/bin"}
        self.cluster.run("mksquashfs", root, self.shared / "a.sqsh", "-processors", 1, env=tools)
        self.cluster.run("apptainer", "build", self.shared / "a.sif", root, env=tools)
        script = sh("test ! -e /usr/bin; echo in $FROM_ENROOT")
        names = {"./root": "in", "a.sif": "in", "a.sqsh": "in a b"}
        jobs = {self.submit(*on(self.own), *script, image=name, cwd=self.shared): line for name, line in names.items()}
        for job, line in jobs.items():
            self.assertEqual(self.output(job), [line])

    def test_a_private_registry_needs_the_secrets(self):
        registry = Registry("10.77.0.9", login="ann:$(secret)")
        self.addCleanup(registry.close)
        registry.push("private:1")
        image = f"10.77.0.9:{registry.port}/private:1"
        self.assertIn("cannot use the image", self.start_failure(image=image))
        flags = []
        for name, value in ("APPTAINER_DOCKER_USERNAME", "ann"), ("APPTAINER_DOCKER_PASSWORD", "$(secret)"):
            self.cluster.drigs("secret", "set", name, input=value)
            flags += ["--secret", name]
        self.assertEqual(self.output(self.submit(*on(self.own), *flags, "--", "echo", "pulled", image=image)), ["pulled"])

    def test_a_changed_file_is_unpacked_again(self):
        for text in "one", "two":
            root = unpack_root(self.shared / text, {"app/version": text})
            self.cluster.run(PREFIX / "bin/mksquashfs", root, self.shared / "b.sqsh", "-noappend")
            self.assertEqual(self.output(self.submit(*on(self.root), *sh("cat /app/version"), image=self.shared / "b.sqsh")), [text])

    def test_only_idle_images_are_evicted(self):
        def complete():
            return list(worker.data.glob("images/*/complete"))

        worker = add_apptainer_worker(self.cluster, "--image-cache-size", "1K")
        script = "echo ready; until [ -e /in/stop ]; do sleep 0.1; done; ls /bin/ls"
        running = self.submit(*on(worker), "--volume", f"{self.shared}:/in", *sh(script))
        self.cluster.wait_for_output(running, "ready")
        in_use = complete()
        self.output(self.submit(*on(worker), "--", "true", image=self.push("idle")[0]))
        self.assertEqual(len(complete()), 2)
        worker.kill()
        for lock in worker.data.glob("images/*.lock"):
            os.utime(lock, (0, 0))
        worker.start()
        wait_for("the eviction", lambda: complete() == in_use)
        (self.shared / "stop").touch()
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
            request = urllib.request.Request(service["urls"][0], headers={"Authorization": f"Bearer {self.cluster.secret}"})
            with urllib.request.urlopen(request, timeout=TIMEOUT) as response:
                self.assertEqual(response.read(), b"served\n")

    def test_dataset_script_and_cache(self):
        self.cluster.drigs("dataset", "create", "rows", "--command", "echo 42 >rows")
        script = """#!/bin/sh -e
            cat /data/rows; if touch /data/new 2>/dev/null; then exit 1; fi
            echo x >>$XDG_CACHE_HOME/n; wc -l <$XDG_CACHE_HOME/n"""
        (self.cluster.cwd / "job.sh").write_text(script)
        for worker in self.own, self.root:
            for count in "1", "2":
                self.assertEqual(self.output(self.submit(*on(worker), "--dataset", "rows=/data", "job.sh")), ["42", count])

    def test_a_checkpoint_signal_passes_a_wrapper_and_the_checkpoint_is_restored(self):
        train = """if [ "$DRIGS_RESTORE_CHECKPOINT" ]; then cat "$DRIGS_RESTORE_CHECKPOINT"; exit; fi
            trap 'echo restored >$DRIGS_CHECKPOINT_DIR/step-1.pt; exit 75' USR1; echo ready; while :; do sleep 0.1; done"""
        flags = "--checkpoint-sync", "--checkpoint-signal", "USR1@60s"
        leaving = add_apptainer_worker(self.cluster, "--label", "pool=spot")
        job = self.submit("-l", "pool=spot", *flags, "--", "sh", "-c", 'sh -c "$0"; exit $?', train)
        self.cluster.wait_for_output(job, "ready")
        leaving.process.send_signal(signal.SIGUSR1)
        add_apptainer_worker(self.cluster, "--label", "pool=spot", as_root=True)
        self.assertEqual(self.output(job)[-1], "restored")

    def test_torchrun_starts_in_the_container_of_each_node(self):
        image, _ = self.push("torch", {"bin/torchrun": '#!/bin/sh\necho "$APPTAINER_NAME $*"\n'})
        lines = self.output(self.submit("--backend", "distributed", "-N2", "-e", "MASTER_PORT=29500", "--", "train.py", image=image))
        self.assertEqual(len([line for line in lines if re.search(r"root --.* train.py$", line)]), 2, lines)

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

    def test_a_worker_with_both_runtimes_uses_apptainer_only_for_paths(self):
        with mock.patch.dict(self.cluster.base_env, PATH=f"{self.cluster.base_env['PATH']}:{PREFIX}/bin"):
            worker = add_docker_worker(self.cluster)
        self.addCleanup(self.cluster.drigs, "worker", "drain", worker.name)
        self.cluster.wait_for_worker(worker)
        wait_for("Docker", lambda: "Docker is available" in worker.log.read_text())
        script = sh("if [ -e /.dockerenv ]; then echo docker; else echo $APPTAINER_NAME; fi")
        for image, runtime in ("small", "docker"), (unpack_root(self.shared / "apptainer"), "apptainer"):
            self.assertEqual(self.output(self.submit(*on(worker), *script, image=image))[-1], runtime)

    def test_a_later_container_finds_what_was_compiled(self):
        docker = add_docker_worker(self.cluster)
        self.addCleanup(self.cluster.drigs, "worker", "drain", docker.name)
        self.cluster.wait_for_worker(docker)
        wait_for("Docker", lambda: "Docker is available" in docker.log.read_text())
        script = sh("mkdir -p $TRITON_HOME; echo x >>$TRITON_HOME/n; wc -l <$TRITON_HOME/n")
        for worker, image in (self.own, self.small), (self.root, self.small), (docker, "small"):
            for count in "1", "2":
                self.assertEqual(self.output(self.submit(*on(worker), *script, image=image))[-1], count)

    def test_the_memory_limit_holds(self):
        own = re.search(r"^\d+:memory:(.*)$", Path("/proc/self/cgroup").read_text(), re.MULTILINE)
        if not own:
            self.skipTest("needs cgroup v1")
        # A cgroup that belongs to the worker's user is delegated to it.
        group = tempfile.mkdtemp(prefix="drigs-test-", dir=f"/sys/fs/cgroup/memory{own[1]}")
        remove = "find", group, "-depth", "-type", "d", "-delete"
        self.addCleanup(wait_for, "the cgroup to be empty", lambda: self.cluster.run(*remove, check=False).returncode == 0)
        shell(f"chown -R {NOBODY.pw_uid} {group}")
        worker = add_apptainer_worker(self.cluster, start=False)
        self.addCleanup(self.cluster.drigs, "worker", "drain", worker.name)
        self.addCleanup(worker.destroy)
        worker.program.write_text(worker.program.read_text().replace("exec", f"echo $$ >{group}/cgroup.procs; exec"))
        worker.start()
        self.cluster.wait_for_worker(worker)
        job = self.submit(*on(worker), "--mem", "200M", "--", "dd", "if=/dev/zero", "of=/dev/null", "bs=1G", "count=1")
        self.cluster.wait_for_state(job, "FAILED")
        self.assertIn("OOM killer", self.cluster.json("inspect", job)["ended"]["message"])

    def test_a_cancelled_job_leaves_no_process(self):
        job = self.submit(*on(self.own), "--grace", "1s", *sh("trap '' TERM; setsid sleep 619 & wait"))
        wait_for("the daemon", lambda: is_running("sleep", "619"))
        self.cluster.drigs("cancel", job)
        self.cluster.wait_for_state(job, "CANCELLED")
        self.assertFalse(is_running("sleep", "619"))

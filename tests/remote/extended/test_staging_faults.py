"""Staging through restarts, lost leases and full disks, and in containers."""

import hashlib
import os
import shutil
import signal
import subprocess

from cluster import shell
from drigs_testing import wait_for
from slow_link import slow_link, transferred, wait_for_traffic
from test_staging import StagingTest


class Interruptions(StagingTest):
    def setUp(self):
        self.worker = self.cluster.workers[0]
        self.starts = self.worker.dir / self.id()
        data = os.urandom(12 << 20)
        (self.cluster.cwd / "data").write_bytes(data)
        self.check = f"echo '{hashlib.sha256(data).hexdigest()}  data' | sha256sum -c"

    def download(self, *flags):
        return self.submit(f"echo $DRIGS_ATTEMPT >>{self.starts}; {self.check}", "--files", "data", "-l", "worker=worker-1", *flags)

    def test_a_download_survives_a_restart_and_is_cached(self):
        with slow_link(self.worker):
            job = self.download()
            wait_for_traffic(self.worker, "received")
            self.finish("COMPLETED", "true", "-l", "worker=worker-1")
            self.assertFalse(self.starts.exists())
            self.worker.kill()
        self.worker.start()
        self.cluster.wait_for_state(job, "COMPLETED")
        self.assertEqual(self.starts.read_text(), "1\n")
        max((self.worker.data / "cache").glob("*/*"), key=os.path.getmtime).write_text("corrupt")
        before = transferred(self.worker, "received")
        self.cluster.wait_for_state(self.download(), "COMPLETED")
        self.assertLess(transferred(self.worker, "received") - before, 2 << 20)

    def test_cancelling_a_download_leaves_nothing(self):
        with slow_link(self.worker):
            job = self.download()
            wait_for_traffic(self.worker, "received")
            self.cluster.drigs("cancel", job)
            self.cluster.wait_for_state(job, "CANCELLED")
        wait_for("the download to be removed", lambda: not any((self.worker.data / "staging").iterdir()))
        self.assertFalse(self.starts.exists())

    def test_an_attempt_does_not_start_after_its_lease(self):
        with slow_link(self.worker):
            job = self.download("--lost-after", "1s")
            wait_for_traffic(self.worker, "received")
            self.worker.process.send_signal(signal.SIGSTOP)
        try:
            wait_for("the attempt to be given up", lambda: "NODE_LOST" in self.cluster.drigs("inspect", job, "-o", "json").stdout)
        finally:
            self.worker.process.send_signal(signal.SIGCONT)
        self.cluster.wait_for_state(job, "COMPLETED")
        self.assertEqual(self.starts.read_text(), "2\n")

    def test_an_upload_survives_a_restart_and_a_new_leader(self):
        with slow_link(self.worker):
            script = f"echo $DRIGS_ATTEMPT >>{self.starts}; head -c 12M /dev/urandom | tee out | sha256sum"
            job = self.submit(script, "--artifacts", "out", "-l", "worker=worker-1")
            wait_for_traffic(self.worker, "sent")
            self.worker.kill()
            self.worker.start()
            wait_for("the upload to resume", lambda: self.worker.log.read_text().count(f"uploading artifacts attempt={job}.") == 2)
            wait_for_traffic(self.worker, "sent")
            self.assertEqual(self.cluster.state(job), "RUNNING")
            leader = self.cluster.leader()
            leader.kill()
            self.addCleanup(leader.start)
        self.cluster.wait_for_state(job, "COMPLETED")
        copy = self.cluster.drigs("cp", f"{job}:out", "-", text=False).stdout
        self.assertIn(hashlib.sha256(copy).hexdigest(), self.cluster.drigs("logs", job).stdout)
        self.assertEqual(self.starts.read_text(), "1\n")

    def test_a_reboot_during_the_upload_runs_the_job_again(self):
        with slow_link(self.worker):
            script = f"echo $DRIGS_ATTEMPT >>{self.starts}; head -c 12M /dev/urandom >out"
            job = self.submit(script, "--artifacts", "out", "-l", "worker=worker-1")
            wait_for_traffic(self.worker, "sent")
            self.worker.kill()
        shell(f"sed -i s/$(cat /proc/sys/kernel/random/boot_id)/earlier-boot/ {self.worker.data}/worker.json")
        self.worker.start()
        self.cluster.wait_for_state(job, "COMPLETED")
        self.assertEqual(self.starts.read_text(), "1\n2\n")
        self.assertTrue((self.worker.data / f"finished/{job}.0.1/keep").exists())

    def test_a_full_disk_costs_no_retry(self):
        small = self.cluster.add_worker(start=False)
        small.shell(f"mkdir {small.data}; mount -t tmpfs -o size=8M small {small.data}")
        small.start()
        self.cluster.wait_for_worker(small)
        job = self.submit(self.check, "--files", "data", "-l", f"worker={small.name}")
        wait_for("the failure", lambda: "the worker's disk has" in self.cluster.drigs("inspect", job, "-o", "json").stdout)
        small.shell(f"mount -o remount,size=64M {small.data}")
        self.cluster.wait_for_state(job, "COMPLETED")


class Containers(StagingTest):
    options = {"controllers": 1, "workers": 0, "run_as": "daemon"}

    def test_a_container_gets_inputs_and_returns_checkpoints_and_artifacts(self):
        if not shutil.which("dockerd"):
            self.skipTest("needs dockerd: apt-get install docker.io")
        worker = self.cluster.add_worker(start=False)
        root = worker.dir
        host = worker.env["DOCKER_HOST"] = f"unix://{root}/docker.sock"
        flags = f"--data-root {root}/docker --exec-root {root}/x --pidfile {root}/pid -H {host} --iptables=false --bridge=none"
        daemon = self.cluster.spawn(*worker.prefix, "dockerd", *flags.split(), stderr=subprocess.DEVNULL)
        self.addCleanup(daemon.wait)
        self.addCleanup(daemon.terminate)
        wait_for("dockerd", lambda: subprocess.run(["docker", "-H", host, "version"], capture_output=True).returncode == 0)
        shell(f"cd {root}; mkdir bin; cp /bin/busybox bin/sh; ln bin/sh bin/cat; tar c bin | docker -H {host} import - small >/dev/null")
        worker.start()
        self.cluster.wait_for_worker(worker)

        source = self.finish("COMPLETED", "echo first >out", "--container", "small", "--artifacts", "out")
        script = """if [ $DRIGS_ATTEMPT = 1 ]; then cat in/out >$DRIGS_CHECKPOINT_DIR/step-1; sleep 3; exit 1; fi
            cat $DRIGS_RESTORE_CHECKPOINT >out"""
        flags = ["--container", "small", "--input", f"{source}=in", "--artifacts", "out", "--retry", "1", "--checkpoint-sync"]
        for job in [self.submit(script, *flags, *where) for where in [[], ["--checkpoint-dir", "saved"], ["--checkpoint-dir", "/saved"]]]:
            self.cluster.wait_for_state(job, "COMPLETED")
            self.assertEqual(self.read(job, "out"), "first\n")
        job = self.finish("FAILED", "true", "--container", "small", "--chdir", "/bin", "--artifacts", "out")
        self.assertIn("only inside the container", self.explain(job))

"""The nodes of a job share one start and one clock."""

import re
import subprocess
import uuid

from cluster import ClusterTest
from docker_worker import add_docker_worker
from drigs_testing import wait_for
from image_registry import Registry

TICKS = "for i in $(seq {}); do echo step; sleep 0.5; done"
DISTRIBUTED = "--backend", "distributed"


class TwoNodes(ClusterTest):
    def submit(self, *flags, script):
        job = self.cluster.submit("--nodes", "2", *flags, "--", "sh", "-c", script)
        self.addCleanup(self.cluster.drigs, "cancel", job, check=False)
        return job

    def explain(self, job):
        return self.cluster.drigs("explain", job, check=False).stdout

    def wait_until_only_late(self, job, worker):
        wait_for(lambda: f"the late node in: {self.explain(job)}", lambda: f"waits for {worker.name};" in self.explain(job))

    def logs(self, job):
        return self.cluster.drigs("logs", job).stdout

    def end(self, job):
        done = self.cluster.drigs("wait", job, check=False)
        return done.stdout + done.stderr


class Start(TwoNodes):
    options = {"workers": 0}

    @classmethod
    def setUpClass(cls):
        super().setUpClass()
        cls.early, cls.late = (cls.cluster.add_worker(inbound=True) for _ in range(2))

    def setUp(self):
        self.name = uuid.uuid4().hex
        self.began = f"touch /var/tmp/{self.name}.began"
        self.setup = f"until [ -e /var/tmp/{self.name} ]; do sleep 0.1; done; . /var/tmp/{self.name}"
        self.end_setup(self.early)

    def end_setup(self, worker, script=":"):
        draft = worker.dir / "scratch/draft"
        draft.write_text(script)
        draft.rename(draft.with_name(self.name))

    def have_begun(self):
        return [(it.dir / f"scratch/{self.name}.began").exists() for it in (self.early, self.late)]

    def submit_waiting(self, *flags, script=":"):
        job = self.submit("--setup", self.setup, *flags, script=f"{self.began}; {script}")
        self.wait_until_only_late(job, self.late)
        return job

    def test_the_wait_survives_restarts_and_counts_towards_no_limit(self):
        """An early node timed out in its rendezvous (marin-community/marin#5480), and late nodes were hard to find
        (flux-framework/flux-core#6103)."""
        script = "trap 'echo saved; exit' USR1; while :; do echo step; sleep 0.2; done"
        limits = "--time", "60s", "--checkpoint-signal", "USR1@57s", "--stall-after", "3s", "--checkpoint-sync"
        job = self.submit_waiting(*DISTRIBUTED, *limits, script=script)
        self.assertIn(f"on {self.late.name} is setting up", self.explain(job))
        self.assertNotIn(f"on {self.early.name} is setting up", self.explain(job))
        leader = self.cluster.leader()
        for daemon in leader, self.early:
            daemon.kill()
            daemon.start()
        self.end(self.cluster.submit("--label", f"worker={self.early.name}", "--", "sleep", "4"))
        self.wait_until_only_late(job, self.late)
        self.assertEqual(self.have_begun(), [False, False])
        self.end_setup(self.late)
        self.cluster.wait_for_state(job, "COMPLETED")
        self.assertEqual(self.logs(job).count("saved"), 2)

    def test_a_node_that_learns_of_the_start_late_has_the_same_clock(self):
        script = "trap 'date +asked=%s.%N; exit' USR1; date +began=%s.%N; while :; do sleep 0.1; done"
        job = self.submit_waiting("--time", "60s", "--checkpoint-signal", "USR1@45s", "--checkpoint-sync", script=script)
        self.early.kill()
        self.end_setup(self.late)
        wait_for("the start", lambda: self.have_begun() == [False, True])
        self.end(self.cluster.submit("--label", f"worker={self.late.name}", "--", "sleep", "4"))
        self.early.start()
        self.cluster.wait_for_state(job, "COMPLETED")
        times = ([float(it) for it in re.findall(rf"{name}=(\S+)", self.logs(job))] for name in ("began", "asked"))
        (began, also_began), (asked, also_asked) = times
        self.assertLess(abs(asked - also_asked), abs(began - also_began) / 2)

    def test_a_stop_during_the_wait_starts_no_command(self):
        job = self.submit_waiting("--grace", "1h", "--signal", "WINCH")
        self.cluster.drigs("cancel", job)
        wait_for("the waiting node to end", lambda: f"is running on {self.late.name}," in self.explain(job))
        self.end_setup(self.late)
        self.cluster.wait_for_state(job, "CANCELLED")
        self.assertEqual(self.have_begun(), [False, False])

    def test_a_failed_setup_ends_the_wait(self):
        job = self.submit_waiting()
        self.end_setup(self.late, "exit 3")
        self.assertIn("the setup command failed", self.end(job))
        self.assertEqual(self.have_begun(), [False, False])

    def test_a_batch_script_starts_when_its_steps_can(self):
        prolog = self.cluster.cwd / "prolog"
        prolog.write_text(f"#!/bin/sh\n{self.setup}\n")
        slow = self.cluster.add_worker(inbound=True, start=False)
        slow.args += ["--prolog", prolog.rename(slow.dir / "prolog")]
        (slow.dir / "prolog").chmod(0o755)
        slow.start()
        self.cluster.wait_for_worker(slow)
        self.addCleanup(self.cluster.drigs, "worker", "drain", slow.name)
        flags = "--parsable", "-N2", "-w", f"{self.early.name},{slow.name}", "--chdir=/var/tmp"
        script = f"{self.began}; srun sh -c 'touch /var/tmp/{self.name}.step'"
        job = self.cluster.drigs("slurm", "sbatch", *flags, "--wrap", script).stdout.strip()
        self.wait_until_only_late(job, slow)
        self.assertEqual(self.have_begun(), [False, False])
        self.end_setup(slow)
        self.cluster.wait_for_state(job, "COMPLETED")
        self.assertTrue(all((it.dir / f"scratch/{self.name}.step").exists() for it in (self.early, slow)))

    def test_nodes_that_print_in_turn_are_no_stall(self):
        script = f"if [ $RANK = 0 ]; then {TICKS.format(12)}; sleep 5; else sleep 5; {TICKS.format(12)}; fi"
        self.cluster.wait_for_state(self.submit(*DISTRIBUTED, "--stall-after", "3s", script=script), "COMPLETED")

    def test_a_hung_job_is_stopped_also_when_a_node_has_ended(self):
        scripts = "sleep 1000", "[ $RANK = 0 ] || sleep 1000"
        for job in [self.submit(*DISTRIBUTED, "--stall-after", "2s", script=it) for it in scripts]:
            self.assertIn("nothing was printed for 2s", self.end(job))


class Docker(TwoNodes):
    options = {"controllers": 1, "workers": 0}

    def test_the_containers_start_when_every_node_has_the_image(self):
        early, late = (add_docker_worker(self.cluster) for _ in range(2))
        registry = Registry("127.0.0.1")
        self.addCleanup(registry.close)
        registry.push("trainer:1")
        image = f"127.0.0.1:{registry.port}/trainer:1"
        subprocess.run(["docker", "pull", image], env=early.env, check=True, capture_output=True)
        registry.is_open.clear()
        for worker in early, late:
            self.cluster.wait_for_worker(worker)
        job = self.submit("--container", image, script="echo began")
        self.wait_until_only_late(job, late)
        self.assertNotIn("began", self.logs(job))
        registry.is_open.set()
        self.cluster.wait_for_state(job, "COMPLETED")
        self.assertEqual(self.logs(job).count("began"), 2)
        self.assertIn("docker: ", self.end(self.submit("--container", f"{image}-missing", script="true")))

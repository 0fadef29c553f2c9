"""What a worker does for a batch job: where the script runs, its temporary directory, and the files of its standard streams."""

import json
import os
import pwd
import shutil
import signal
import threading
import unittest
from pathlib import Path

from drigs_testing import DRIGS, wait_for
from harness import NODES, SlurmCluster, SlurmTest, shell

# The harness adds the directory of this module to the search path.
from docker_worker import add_docker_worker  # isort: skip

WAIT = "until [ -e go ]; do sleep 0.1; done"


def variables(text):
    return dict(line.split("=", 1) for line in text.splitlines() if "=" in line)


class Launch(SlurmTest):
    options = {"controllers": 1}

    def test_the_script_runs_on_the_first_node_and_the_others_wait(self):
        cluster = self.cluster
        job = cluster.sbatch("-N2", script=f"hostname >>ran; env >env; touch $DRIGS_TMPDIR/left; touch started; {WAIT}; exit 3")
        cluster.wait_for_text("started")
        first = variables(cluster.read("env"))
        second = variables(wait_for("node 1", lambda: cluster.drigs("exec", job, "--node", 1, "--", "env", check=False).stdout))
        nodes = json.loads(first["DRIGS_NODE_LIST"])
        self.assertEqual({node["name"]: node["address"] for node in nodes}, NODES)
        self.assertEqual(second["DRIGS_NODE_LIST"], first["DRIGS_NODE_LIST"])
        self.assertEqual([(env["DRIGS_NODE"], env["DRIGS_TASK_NUMBER"]) for env in (first, second)], [("0", str(job)), ("1", str(job))])
        self.assertFalse({"MASTER_ADDR", "OMP_NUM_THREADS", "PYTHONUNBUFFERED"} & {*first, *second})
        directories = [Path(env["DRIGS_TMPDIR"]) for env in (first, second)]
        self.assertEqual([directory.stat().st_mode & 0o777 for directory in directories], [0o700, 0o700])
        (cluster.cwd / "go").touch()
        cluster.wait_for_state(job, "FAILED")
        self.assertEqual(cluster.drigs("wait", job, check=False).returncode, 3)
        self.assertEqual(cluster.read("ran"), nodes[0]["name"] + "\n")
        self.assertEqual([path for worker in cluster.workers for path in worker.data.glob("*/*/runtime")], [])

    def test_the_temporary_directory_is_removed_if_the_shim_is_killed(self):
        job = self.cluster.sbatch("--no-requeue", script=f"echo $PPID $DRIGS_TMPDIR >new; mv new started; {WAIT}")
        self.cluster.wait_for_text("started")
        shim, directory = self.cluster.read("started").split()
        os.kill(int(shim), signal.SIGKILL)
        self.cluster.wait_for_state(job, "FAILED")
        self.assertEqual([path for worker in self.cluster.workers for path in worker.data.glob("*/*/runtime")], [])
        self.assertFalse(Path(directory).exists())

    def test_the_script_is_a_file_even_if_the_original_is_gone(self):
        cluster = self.cluster
        for interpreter, body in (
            ("/bin/bash", 'cat "$0"'),
            ("/bin/sh", 'cat "$0"'),
            ("/usr/bin/env python3", "print(open(__file__).read(), end='')"),
        ):
            text = f"#!{interpreter}\n{body}\n"
            (cluster.cwd / "job").write_text(text)
            jobs = [cluster.sbatch("--hold", "job"), cluster.sbatch("--hold", input=text)]
            (cluster.cwd / "job").unlink()
            for job in jobs:
                cluster.drigs("release", job)
                cluster.wait_for_state(job, "COMPLETED")
                self.assertEqual(cluster.read(f"slurm-{job}.out"), text)

    def test_output_files_grow_while_the_job_runs_and_the_log_has_both_streams(self):
        cluster = self.cluster
        (cluster.cwd / "in").write_text("input\n")
        (cluster.cwd / "out").write_text("old\n")
        job = cluster.sbatch("-i", "in", "-o", "out", "-e", "err", script=f"cat; echo error >/dev/stderr; {WAIT}; printf last")
        cluster.wait_for_text("out", "input")
        cluster.wait_for_text("err", "error")
        for index in range(len(NODES)):
            cluster.restart_agent(index)
        (cluster.cwd / "go").touch()
        cluster.wait_for_state(job, "COMPLETED")
        self.assertEqual((cluster.read("out"), cluster.read("err")), ("input\nlast", "error\n"))
        self.assertCountEqual(cluster.drigs("logs", job).stdout.split(), ["input", "error", "last"])

    def test_one_file_keeps_the_order_of_both_streams_and_can_be_appended_to(self):
        (self.cluster.cwd / "out").write_text("0\n")
        script = "for n in $(seq 1 2 999); do echo $n; echo $((n + 1)) >&2; done"
        self.cluster.batch("-o", "out", "--open-mode=append", script=script)
        self.assertEqual(self.cluster.read("out").split(), [str(n) for n in range(1001)])

    def test_a_file_that_cannot_be_opened_fails_the_job(self):
        for flag, kind in ("-o", "output"), ("-e", "output"), ("-i", "input"):
            job = self.cluster.sbatch(flag, "no/file", script="touch ran")
            self.cluster.wait_for_state(job, "FAILED")
            self.assertRegex(self.cluster.drigs("explain", job).stdout, f"cannot open the {kind} file `.*no/file`: no such file")
        self.assertFalse((self.cluster.cwd / "ran").exists())

    def test_the_output_file_is_truncated(self):
        (self.cluster.cwd / "out").write_text("old\n")
        (self.cluster.cwd / "job.sh").write_text("#!/bin/sh\n#SBATCH -N2 -o out\necho new\n")
        self.cluster.wait_for_state(self.cluster.submit("job.sh"), "COMPLETED")
        self.assertEqual(self.cluster.read("out"), "new\n")

    def test_a_full_disk_does_not_fail_the_job(self):
        job = self.cluster.sbatch("-o", "/dev/full", script="seq 100000")
        self.cluster.wait_for_state(job, "COMPLETED")
        log = self.cluster.drigs("logs", job).stdout
        self.assertEqual(log.count("drigs: `/dev/full` lacks some of the job's output: no space left on device\n"), 1)
        self.assertIn("100000\n", log)

    def start_flood(self, size):
        """Starts a job that prints `size` bytes to a FIFO that nobody reads yet. Returns the job and the FIFO."""
        os.mkfifo(self.cluster.cwd / "fifo")
        job = self.cluster.sbatch("-o", "fifo", script=f"yes | head -c {size}; touch printed")
        fifo = self.enterContext(open(os.open(self.cluster.cwd / "fifo", os.O_RDWR), "rb"))
        wait_for("a backlog", lambda: len(self.cluster.drigs("logs", job, check=False).stdout) >= 4 << 20)
        self.assertEqual(self.cluster.drigs("exec", job, "--", "echo", "alive").stdout, "alive\n")
        self.assertFalse((self.cluster.cwd / "printed").exists())
        return job, fifo

    def test_a_slow_file_slows_the_job_and_loses_nothing(self):
        size, received = 16 << 20, []
        job, fifo = self.start_flood(size)
        threading.Thread(target=lambda: received.append(fifo.read(size)), daemon=True).start()
        self.cluster.wait_for_state(job, "COMPLETED")
        self.assertTrue(wait_for("all output", lambda: received)[0] == b"y\n" * (size // 2))

    def test_a_job_whose_file_hangs_can_be_cancelled(self):
        job, _ = self.start_flood(16 << 20)
        self.cluster.drigs("cancel", job)
        self.cluster.wait_for_state(job, "CANCELLED")
        self.cluster.wait_for_output(job, "fifo` lacks the end of the job's output")


class OtherUser(SlurmTest):
    """The second worker's program and data are in a directory that only root can enter."""

    options = {"controllers": 1, "workers": 0, "run_as": "same-name", "tls": True}

    @classmethod
    def setUpClass(cls):
        super().setUpClass()
        cls.token = cls.cluster.token("daemon")
        cls.cluster.add_worker()
        private = cls.cluster.shared / "private"
        private.mkdir(mode=0o700)
        cls.cluster.add_worker(program=shutil.copy(DRIGS, private)).dir.chmod(0o700)
        cls.cluster.restart_agent(1)

    def test_the_job_can_use_its_temporary_directory_and_call_the_cluster(self):
        script = 'set -e; stat -c "%U %a" $DRIGS_TMPDIR; echo $DRIGS_TMPDIR; squeue -h -j $SLURM_JOB_ID -o %u'
        for node in NODES:
            owner, directory, user = self.cluster.batch("-w", node, script=script, token=self.token).splitlines()
            self.assertEqual((owner, user), ("daemon 700", "daemon"))
            self.assertFalse(Path(directory).parent.exists())

    def test_files_are_opened_with_the_rights_and_umask_of_the_user(self):
        cluster = self.cluster
        cluster.batch("-o", "out", script="true", token=self.token, umask=0o027)
        status = (cluster.cwd / "out").stat()
        self.assertEqual((status.st_uid, status.st_mode & 0o777), (pwd.getpwnam("daemon").pw_uid, 0o640))
        (cluster.cwd / "roots").write_text("kept")
        (cluster.cwd / "roots").chmod(0o600)
        for flag in "-o", "-i":
            job = cluster.sbatch(flag, "roots", script="cat", token=self.token)
            cluster.wait_for_state(job, "FAILED")
            self.assertIn("roots`: permission denied", cluster.drigs("explain", job).stdout)
        self.assertEqual(cluster.read("roots"), "kept")


class Containers(unittest.TestCase):
    """The image has only BusyBox, and no C library."""

    def test_the_script_and_its_steps_run_in_containers(self):
        with SlurmCluster(controllers=1, workers=0, run_as="same-name", tls=True) as cluster:
            workers = [add_docker_worker(cluster) for _ in NODES]
            for worker in workers:
                cluster.wait_for_worker(worker)
            cluster.new_directory()
            (cluster.cwd / "in").write_text("input\n")
            script = """#!/bin/sh
                set -e
                cat; head -1 "$0"; id -u; echo error >&2
                srun -l sh -c 'test ! -e /usr && echo $DRIGS_NODE' </dev/null | sort
                squeue -h -j $SLURM_JOB_ID -o %T"""
            flags = ("-N2", "--container-image=small", "-i", "in", "-o", "out", "-e", "err")
            wait_for(
                "Docker on both workers", lambda: cluster.run("sbatch", "--test-only", *flags, input=script, check=False).returncode == 0
            )
            token = cluster.token("daemon")
            job = cluster.sbatch(*flags, input=script, token=token)
            cluster.wait_for_state(job, "COMPLETED")
            uid = pwd.getpwnam("daemon").pw_uid
            self.assertEqual((cluster.read("out"), cluster.read("err")), (f"input\n#!/bin/sh\n{uid}\n0: 0\n1: 1\nRUNNING\n", "error\n"))

            flags = "-N2", "--container-image=small", f"--container-mounts={cluster.cwd}:/work", "--container-workdir=/work"
            done = cluster.run("srun", *flags, "sh", "-c", 'echo "$GIVEN"; exit 4', env={"GIVEN": "a b"}, token=token, check=False)
            self.assertEqual((done.returncode, done.stdout), (4, "a b\na b\n"))

            command = "srun", "--container-image=small", "--container-mount-home", "sh", "-c", "touch ~/saved"
            cluster.run(*command, env={"HOME": str(cluster.cwd)}, token=token)
            self.assertTrue((cluster.cwd / "saved").exists())

            task = 'trap "sleep 1; touch stopped-$SLURM_PROCID; exit" TERM; touch started-$SLURM_PROCID; while :; do sleep 0.1; done'
            job = cluster.sbatch(*flags, input=f"#!/bin/sh\nsrun sh -c '{task}'", token=token)
            wait_for("both tasks", lambda: len(list(cluster.cwd.glob("started-*"))) == 2)
            cluster.run("scancel", job)
            cluster.wait_for_state(job, "CANCELLED")
            self.assertEqual(sorted(path.name for path in cluster.cwd.glob("stopped-*")), ["stopped-0", "stopped-1"])
            for worker in workers:
                shell(f'test -z "$(docker --host {worker.env["DOCKER_HOST"]} ps --quiet)"')

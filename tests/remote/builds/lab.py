"""Runs generated histories on one worker. `DRIGS_TEST_SEEDS=3,10-20` replaces a test's seeds."""

import json
import os
import random
import tempfile
import uuid
from pathlib import Path

from drigs_testing import wait_for
from project_helpers import ProjectTest, RealToolsTest, on
from test_project_conda import PYTHON

from builds.project import KINDS, Project

NOBODY = 65534
# EXT4_IOC_SHUTDOWN with EXT4_GOING_FLAGS_LOGFLUSH.
SHUT_DOWN = 'import fcntl, os, struct; fcntl.ioctl(os.open("disk", os.O_RDONLY), 0x8004587D, struct.pack("I", 1))'
OUTAGE_NOTICE = "the package index could not be reached"
CHANGES = ["train", "kernel", "kernel", "solver", "make", "scale", "gpu", "pin", "publish", "push", "library", "lock", "nothing"]
EVENTS = ["cancel", "cancel early", "patch", "rerun", "outage", "power cut", "rebuild", "array"]


class BuildsTest(ProjectTest):
    """A worker with two simulated GPUs, whose disk can lose what is not synced."""

    is_root = True
    by_hand = RealToolsTest.by_hand

    @classmethod
    def setUpClass(cls):
        super().setUpClass()
        cls.shared = Path(cls.cluster.enter_context(tempfile.TemporaryDirectory(prefix="drigs-shared-")))
        cls.shared.chmod(0o755)
        cls.index.static, cls.index.page_cache = cls.shared / "git", "max-age=600"
        cls.index.static.mkdir()
        cls.index.add_conda_package("pip")
        cls.index.add_conda_package("python", "3.11", more={"bin/.python-post-link.sh": PYTHON})
        url = f"{cls.index.url}/simple"
        cls.settings = {"UV_DEFAULT_INDEX": url, "UV_PYTHON_DOWNLOADS": "never", "UV_HTTP_RETRIES": "0", "PIP_INDEX_URL": url}
        cls.settings |= {"PIP_TRUSTED_HOST": "10.77.0.9", "PIP_RETRIES": "0", "MAMBA_REMOTE_MAX_RETRIES": "0", "BUILD_INDEX_TIMEOUT": "1s"}
        cls.flags = [f"--env={name}={value}" for name, value in cls.settings.items()]
        cls.worker = cls.add_worker("--gpus", "simulated:2xT4", prepare=cls.prepare)

    @classmethod
    def prepare(cls, worker):
        cls.machine, worker.data = list(worker.prefix), worker.dir / "disk/data"
        worker.shell(f"cd {worker.dir}; mkdir disk; mkfs.ext4 -q -J size=4 -N 400000 image 8G >/dev/null; mount -o loop image disk")
        if not cls.is_root:
            worker.shell(f"chown {NOBODY} {worker.dir} {worker.dir}/disk")
            worker.prefix += ["setpriv", f"--reuid={NOBODY}", f"--regid={NOBODY}", "--clear-groups"]
            cls.cluster.callback(setattr, worker, "prefix", cls.machine)

    def cut_power(self):
        """Boots the worker again with only what has reached its disk. The names of files have, but not their contents."""
        worker = self.worker
        script = f"/usr/bin/python3 -c '{SHUT_DOWN}'; cp --sparse=always image cut"
        self.cluster.run(*self.machine, "sh", "-ec", f"cd {worker.dir}; {script}")
        worker.kill()
        wait_for("the worker's processes to exit", lambda: not worker._kill_all())
        boot = uuid.uuid4()
        script = f"umount -l disk; mv cut image; mount -o loop image disk; echo {boot} >{boot}"
        self.cluster.run(*self.machine, "sh", "-ec", f"cd {worker.dir}; {script}; mount --bind {boot} /proc/sys/kernel/random/boot_id")
        worker.start()

    def check_seeds(self, seeds):
        if chosen := os.environ.get("DRIGS_TEST_SEEDS"):
            ranges = [it.split("-") for it in chosen.split(",")]
            seeds = [seed for it in ranges for seed in range(int(it[0]), int(it[-1]) + 1)]
        for seed in seeds:
            with self.subTest(seed=seed):
                self.new_directory()
                self.index.is_up = True
                History(self, seed).run()


class History:
    def __init__(self, test, seed):
        self.test, self.random, self.jobs, self.steps = test, random.Random(seed), [], []
        kind, has_library, offset = KINDS[seed % len(KINDS)], self.random.random() < 0.3, self.random.choice([0, 86400, -86400])
        self.project = Project(test, f"p{seed}", kind, has_library, offset)
        self.steps.append(f"{kind}, library: {has_library}, clock: {offset:+}")

    def run(self):
        self.submit_and_check()
        for _ in range(4):
            if self.random.random() < 0.6:
                self.event(self.random.choice(EVENTS))
            for change in self.random.sample(CHANGES, 2):
                self.change(change)
            self.submit_and_check()

    def change(self, change):
        """Most values alternate, so that a later job goes back to an earlier one's."""
        self.steps.append(change)
        project, job = self.project, self.project.next
        actions = {"make": project.make, "publish": project.publish, "push": project.push, "library": project.edit_library}
        actions |= {"lock": project.lock, "nothing": lambda: None, "pin": lambda: project.change(is_pinned=not job.is_pinned)}
        actions["gpu"] = lambda: project.change(gpu=not job.gpu)
        actions.get(change, lambda: project.change(**{change: 3 - getattr(job, change)}))()

    def event(self, event):
        self.steps.append(event.upper())
        test = self.test
        match event:
            case "cancel" | "cancel early":
                self.change("kernel")
                job = self.submit(args=["--hang"])
                test.wait_for_log(job, "compiling" if event == "cancel" else "building the environment")
                test.cluster.drigs("cancel", job)
                test.finish(job, "CANCELLED")
            case "patch":
                self.submit_and_check(args=["--patch"])
            case "rerun":
                self.change("publish")
                self.change("push")
                original, job = self.random.choice(self.jobs)
                self.check(test.cluster.drigs("rerun", "--parsable", original).stdout.strip(), job)
            case "outage":
                last = self.jobs[-1][1]
                self.change("publish")
                self.change("push")
                test.index.is_up = False
                self.check(self.submit(), last, is_outage=True)
                test.index.is_up = True
            case "power cut":
                test.cut_power()
            case "rebuild":
                self.check(self.submit("--rebuild"), self.project.job(), is_fresh=True)
            case "array":
                self.submit_and_check("-a", "0-2")

    def submit(self, *flags, args=()):
        job, test = self.project.next, self.test
        flags = [*flags, *on(test.worker), *test.flags, f"--env=SCALE={job.scale}", *(["-G", "1"] if job.gpu else [])]
        return test.cluster.submit("--project", *flags, "--", "python", "main.py", *args)

    def submit_and_check(self, *flags, args=()):
        self.jobs.append((self.submit(*flags, args=args), self.project.job()))
        self.check(*self.jobs[-1])

    def check(self, submitted, job, is_outage=False, is_fresh=False):
        test = self.test
        self.steps.append(f"job {submitted}")
        test.client.wait(str(submitted), 120)
        for task in test.tasks(submitted):
            output, expected = test.logs(task["task_id"]), self.project.expected(job)
            context = f"{'; '.join(self.steps)}\n{task['ended']}\n{output}"
            lines = [it.removeprefix("got ") for it in output.splitlines() if it.startswith("got ")]
            test.assertEqual((task["status"], len(lines)), ("COMPLETED", 1), context)
            test.assertEqual(json.loads(lines[0]), expected, context)
            test.assertEqual(OUTAGE_NOTICE in output, is_outage and self.project.kind != "lock", context)

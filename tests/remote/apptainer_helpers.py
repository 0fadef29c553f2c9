"""Workers with the real Apptainer, and images for them."""

import os
import pwd
import shutil
import subprocess
import tempfile
import unittest
from pathlib import Path

from cluster import ClusterTest
from drigs_testing import DRIGS, TOOLS
from image_registry import BUSYBOX, Registry, root_archive

PREFIX = TOOLS / "apptainer"
# Where a worker's machine has Apptainer and DRIGS. Ordinary users may be unable to reach the originals.
PUBLIC = "/var/tmp/programs"
NOBODY, DAEMON = pwd.getpwnam("nobody"), pwd.getpwnam("daemon")
AS_NOBODY = f"setpriv --reuid {NOBODY.pw_uid} --regid {NOBODY.pw_gid} --clear-groups"


def add_apptainer_worker(cluster, *args, as_root=False, start=True):
    """Adds a worker that runs as `nobody`, or as root with jobs as `daemon`."""
    if not (PREFIX / "bin/apptainer").exists() or not BUSYBOX.exists():
        raise unittest.SkipTest("needs Apptainer: run .ci/tools")
    worker = cluster.add_worker([*args, *(["--run-as", "daemon"] if as_root else [])], start=False)
    worker.shell(f"mkdir -p {PUBLIC}/bin; touch {PUBLIC}/bin/drigs; mount --bind {DRIGS} {PUBLIC}/bin/drigs")
    worker.shell(f"mkdir {PUBLIC}/apptainer; mount --bind {PREFIX} {PUBLIC}/apptainer")
    worker.shell(f"ln -s ../apptainer/bin/apptainer {PUBLIC}/bin")
    worker.env["PATH"] = f"{PUBLIC}/bin:/usr/bin:/bin"
    worker.program = worker.dir / "drigs"
    worker.program.write_text(f'#!/bin/sh\nexec {"" if as_root else AS_NOBODY} {PUBLIC}/bin/drigs "$@"\n')
    worker.program.chmod(0o755)
    if not as_root:
        os.chown(worker.dir, NOBODY.pw_uid, NOBODY.pw_gid)
    if start:
        worker.start()
        cluster.wait_for_worker(worker)
    return worker


def unpack_root(path, files=None):
    path.mkdir()
    subprocess.run(["tar", "-x", "-C", path], input=root_archive(files or {}), check=True)
    return path


def on(worker):
    return "-l", f"worker={worker.name}"


def sh(script):
    return "--", "sh", "-ec", script


class ApptainerTest(ClusterTest):
    """`own` runs as an ordinary user, and `root` as root. Both see `shared`. The registry has the image `small`."""

    options = {"controllers": 1, "workers": 0}

    @classmethod
    def setUpClass(cls):
        super().setUpClass()
        cls.own, cls.root = add_apptainer_worker(cls.cluster), add_apptainer_worker(cls.cluster, as_root=True)
        cls.shared = Path(tempfile.mkdtemp(prefix="drigs-images-"))
        cls.addClassCleanup(shutil.rmtree, cls.shared)
        cls.shared.chmod(0o777)
        cls.registry = Registry("10.77.0.9")
        cls.addClassCleanup(cls.registry.close)
        cls.small, _ = cls.push("small")

    @classmethod
    def push(cls, name, files=None, **config):
        """Returns the image's name, and the URL path of its layer."""
        return f"10.77.0.9:{cls.registry.port}/lab/{name}:1", cls.registry.push(f"lab/{name}:1", files, **config)

    def submit(self, *args, image=None, **options):
        return self.cluster.submit("--container", image or self.small, *args, **options)

    def output(self, job):
        """Waits for the job to complete, and returns the lines that its command printed."""
        self.cluster.wait_for_state(job, "COMPLETED")
        return [line for line in self.cluster.drigs("logs", job).stdout.splitlines() if not line.startswith("drigs: ")]

    def start_failure(self, *args, **options):
        job = self.submit(*on(self.own), *args, "--", "true", **options)
        self.cluster.wait_for_state(job, "FAILED")
        ended = self.cluster.json("inspect", job)["ended"]
        self.assertEqual(ended["reason"], "START_FAILED")
        return ended["message"]

    def sbatch(self, script, *flags):
        args = "slurm", "sbatch", "--parsable", "--chdir=/", "-o", "/dev/null", *flags
        return self.cluster.drigs(*args, input=f"#!/bin/sh -e\n{script}\n").stdout.strip()

"""Jobs share the large files of an upload on a worker whose file system has reflinks. The kernel must support XFS."""

import hashlib
import os
import shutil

from cluster import ClusterTest
from loop_disk import loop_disk

MIB = 1 << 20
#: Prints the file's owner and hash, and then changes it in place.
SCRIPT = "stat -c %U weights; sha256sum <weights; printf changed | dd of=weights conv=notrunc status=none"


class Reflinks(ClusterTest):
    options = {"controllers": 1, "workers": 0, "run_as": "daemon"}

    def test_later_jobs_need_no_space_for_an_unchanged_file(self):
        cluster = self.cluster
        disk = cluster.enter_context(loop_disk(reflinks=True))
        worker = cluster.add_worker(start=False)
        worker.data = disk / "data"
        worker.start()
        self.addCleanup(worker.destroy)
        cluster.wait_for_worker(worker)
        project, weights = cluster.cwd / "project", os.urandom(32 * MIB)
        project.mkdir()
        (project / "weights").write_bytes(weights)

        def used_by_job(edit):
            (project / "train.py").write_text(edit)
            before = shutil.disk_usage(disk).used
            job = cluster.submit("--files", ".", "--", "sh", "-ec", f"{SCRIPT}; cat train.py", cwd=project)
            cluster.wait_for_state(job, "COMPLETED")
            self.assertEqual(cluster.drigs("logs", job).stdout.split(), ["daemon", hashlib.sha256(weights).hexdigest(), "-", edit])
            return shutil.disk_usage(disk).used - before

        self.assertGreater(used_by_job("first"), 32 * MIB)
        for edit in "first", "an-edit-of-another-length":
            self.assertLess(used_by_job(edit), 4 * MIB)
        shutil.rmtree(worker.data / "cache")
        used_by_job("without-the-cache")

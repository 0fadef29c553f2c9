"""Blob storage in S3, against a real SeaweedFS server (`weed`) inside the cluster's network namespace."""

import json
import os
import re
import secrets
import shutil
import signal
import subprocess
import unittest

from cluster import Cluster
from drigs_testing import TIMEOUT, wait_for
from storage_helpers import MIB, assert_stored, chunks, collect, project, restore, store, upload_during_collections

ENDPOINT = "http://127.0.0.1:8333"
LOCATION = "s3://jobs/team/drigs"


class S3(unittest.TestCase):
    def setUp(self):
        self.key = secrets.token_hex(16)
        self.env = {"AWS_ENDPOINT": ENDPOINT, "AWS_ALLOW_HTTP": "true", "AWS_ACCESS_KEY_ID": "drigs", "AWS_SECRET_ACCESS_KEY": self.key}
        self.cluster = cluster = Cluster(controller_env=self.env)
        self.addCleanup(cluster.close)
        directory = cluster.dir / "weed"
        directory.mkdir()
        identity = {"name": "drigs", "credentials": [{"accessKey": "drigs", "secretKey": self.key}], "actions": ["Admin"]}
        (directory / "s3.json").write_text(json.dumps({"identities": [identity]}))
        flags = ["-ip=127.0.0.1", "-dir=.", "-master.telemetry=false", "-master.volumeSizeLimitMB=64", "-volume.max=32"]
        flags += ["-s3", "-s3.config=s3.json", f"-filer.localSocket={directory}/filer.sock", f"-s3.localSocket={directory}/s3.sock"]
        weed = shutil.which("weed")
        self.assertTrue(weed, "SeaweedFS (`weed`) is not on PATH")
        self.weed = cluster.spawn(weed, "server", *flags, cwd=directory, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL)
        wait_for("the bucket", lambda: self.s3("jobs", "-XPUT").returncode == 0)
        wait_for("a writable volume", lambda: self.s3("jobs/team/drigs/unrelated", "-XPUT", "-dtext").returncode == 0)

    def s3(self, path, *flags):
        signature = ["--aws-sigv4", "aws:amz:us-east-1:s3", "--user", f"drigs:{self.key}", "-Hx-amz-content-sha256: UNSIGNED-PAYLOAD"]
        command = ["curl", "-sf", "--noproxy", "*", *signature, *flags, f"{ENDPOINT}/{path}"]
        return subprocess.run(command, capture_output=True, text=True, timeout=TIMEOUT)

    def object_sizes(self):
        return [int(size) for size in re.findall(r"<Size>(\d+)", self.s3("jobs").stdout)]

    def use_bucket(self, controllers):
        self.env["DRIGS_STORAGE"] = LOCATION
        for controller in controllers:
            controller.kill()
            controller.env.update(self.env)
            controller.start()
            self.cluster.drigs("-H", controller.address, "jobs")

    def refusal(self):
        return self.cluster.error("submit", "--files", ".", "--", "true", cwd=project(self.cluster, os.urandom(5 * MIB)))

    def test_switching_from_disk_loses_nothing_and_disagreement_is_detected(self):
        cluster = self.cluster
        stored = [store(cluster)]
        self.use_bucket(cluster.controllers[:1])
        self.assertIn("disagree about --storage", cluster.drigs("storage").stderr)
        cluster.drigs("cluster", "transfer-leader", 1)
        self.assertIn("the controllers disagree", self.refusal())
        assert_stored(cluster, *stored[0])
        self.use_bucket(cluster.controllers[1:2])
        cluster.drigs("cluster", "transfer-leader", 1)
        stored.append(store(cluster))
        self.use_bucket(cluster.controllers[2:])
        self.assertEqual({status["missing_chunks"] for status in collect(cluster)}, {0, None})
        for controller in cluster.controllers:
            shutil.rmtree(controller.data / "blobs")
        cluster.leader().kill()
        stored.append(store(cluster))
        for job, data in stored:
            assert_stored(cluster, job, data)
        self.assertFalse(any(map(chunks, cluster.controllers)))

    def test_a_large_upload_takes_few_objects_and_a_rewritten_pack_stays_readable(self):
        cluster = self.cluster
        self.use_bucket(cluster.controllers)
        data = os.urandom(256 * MIB)
        first = cluster.submit("--hold", "--files", ".", "--", "true", cwd=project(cluster, data))
        # The first writes of an upload are small.
        self.assertGreater(sum(self.object_sizes()), len(data))
        self.assertLessEqual(len(self.object_sizes()), 256 // 12 + 8)
        kept = store(cluster, data[20 * MIB : 25 * MIB])
        cluster.drigs("cancel", first)
        cluster.drigs("storage", "delete", first)
        collect(cluster, "--discard-uploads")
        self.assertEqual(sum(self.object_sizes()) // MIB, 5)
        cluster.leader().kill()
        assert_stored(cluster, *kept)

    def test_collection_is_safe_during_uploads_and_a_leader_change_and_an_outage_is_reported(self):
        cluster = self.cluster
        self.use_bucket(cluster.controllers)
        upload_during_collections(cluster)
        job, data = store(cluster)
        cluster.drigs("storage", "delete", job)
        deposed = cluster.leader()
        deposed.process.send_signal(signal.SIGSTOP)
        job, _ = store(cluster, data)
        deposed.process.send_signal(signal.SIGCONT)
        collect(cluster, "--discard-uploads")
        assert_stored(cluster, job, data, via=deposed)
        self.weed.kill()
        self.assertIn("cannot access the controller's --storage", self.refusal())
        self.assertEqual(cluster.state(job), "COMPLETED")

    def test_restored_copies_share_a_bucket_without_collecting_each_others_chunks(self):
        cluster = self.cluster
        self.use_bucket(cluster.controllers)
        job, data = store(cluster)
        cluster.drigs("cluster", "backup", "full")
        cluster.drigs("cluster", "backup", "--state-only", "state")
        later = store(cluster)
        copies = [restore(cluster, name) for name in ("full", "state")]
        for copy in copies:
            assert_stored(cluster, job, data, via=copy)
            cluster.drigs("-H", copy.address, "storage", "collect", "--discard-uploads")
            shutil.rmtree(copy.data / "blobs")
        assert_stored(cluster, *later)
        cluster.drigs("storage", "delete", job, later[0])
        own_keys = f"<Key>team/drigs/{cluster.json('status')['cluster_id']}/"
        self.assertIn(own_keys, self.s3("jobs").stdout)
        collect(cluster, "--discard-uploads")
        self.assertNotIn(own_keys, self.s3("jobs").stdout)
        self.assertEqual(self.s3("jobs/team/drigs/unrelated").stdout, "text")
        for copy in copies:
            assert_stored(cluster, job, data, via=copy)

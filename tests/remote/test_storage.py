"""Blob storage on the controllers' disks: durability, repair, limits, garbage collection and backups."""

import http.server
import json
import os
import shutil
import signal
import subprocess
import threading
import unittest
import urllib.error
import urllib.request

from cluster import Cluster, ClusterTest
from drigs_testing import TIMEOUT, wait_for
from drigs_testing.chunks import copies
from storage_helpers import HTTP, MIB, assert_stored, chunks, collect, metric, project, restore, store, upload_during_collections


def corrupt(path):
    data = bytearray(path.read_bytes())
    data[len(data) // 2] ^= 1
    path.write_bytes(data)


def corrupt_until_repaired(controller, chunk, trigger=lambda: None):
    found = copies(controller.data)[chunk]
    intact = found[0].read()
    for copy in found:
        copy.corrupt()
    trigger()
    wait_for("the repair", lambda: any(it.read() == intact for it in copies(controller.data)[chunk]))


def refusal(cluster, size, **options):
    return cluster.error("submit", "--files", ".", "--", "true", cwd=project(cluster, os.urandom(size)), **options)


class BucketWithoutRanges(http.server.BaseHTTPRequestHandler):
    """An S3 server that ignores the Range header, and lists nothing."""

    def reply(self, body):
        self.send_response(200)
        for name, value in {"ETag": '"1"', "Last-Modified": self.date_time_string(), "Content-Length": len(body)}.items():
            self.send_header(name, value)
        self.end_headers()
        self.wfile.write(body)

    def do_PUT(self):
        self.server.objects[self.path] = self.rfile.read(int(self.headers["Content-Length"]))
        self.reply(b"")

    def do_GET(self):
        self.reply(b"<ListBucketResult/>" if "list-type" in self.path else self.server.objects[self.path])

    def log_message(self, *_):
        pass


class ThreeControllers(ClusterTest):
    def store_chunks(self):
        """Stores new data on every controller. Returns the job, the data and its chunks, largest first."""
        cluster, first = self.cluster, self.cluster.controllers[0]
        collect(cluster)
        before = chunks(first)
        job, data = store(cluster)
        collect(cluster)
        stored = copies(first.data)
        return job, data, sorted(stored.keys() - before, key=lambda chunk: -stored[chunk][0].size)

    def upload(self, token, size):
        """Uploads files without submitting a job, and returns their handle."""
        archive = subprocess.check_output(["tar", "-c", "."], cwd=project(self.cluster, os.urandom(size)))
        request = urllib.request.Request(f"{self.cluster.controllers[0].url}/v1/files", archive, {"Authorization": f"Bearer {token}"})
        with HTTP.open(request, timeout=TIMEOUT) as response:
            return json.load(response)["handle"]

    def job_file(self, handle):
        path = self.cluster.cwd / "job.yaml"
        path.write_text(json.dumps({"execution": {"entrypoint": "test -s data"}, "files_handle": handle}))
        return path

    def test_each_disk_is_wiped_in_turn_and_repaired(self):
        job, data, stored = self.store_chunks()
        for controller in self.cluster.controllers:
            controller.kill()
            shutil.rmtree(controller.data / "blobs")
            controller.start()
            assert_stored(self.cluster, job, data, via=controller)
            wait_for("the repair", lambda controller=controller: chunks(controller) >= set(stored))

    def test_idle_maintenance_reads_nothing(self) -> None:
        cluster = self.cluster
        store(cluster, os.urandom(6 * MIB))

        def bytes_read() -> int:
            return sum(metric(controller, "read_bytes_total") for controller in cluster.controllers)

        def reads_nothing() -> bool:
            before = bytes_read()
            collect(cluster)
            return bytes_read() == before

        wait_for("a round without reads", reads_nothing)

    def test_a_corrupt_chunk_is_read_from_a_peer_and_rewritten(self):
        job, data, stored = self.store_chunks()
        first = self.cluster.controllers[0]
        corrupt_until_repaired(first, stored[0], lambda: assert_stored(self.cluster, job, data, via=first))
        self.assertGreater(metric(first, "damaged_chunks_total"), 0)

    def test_a_chunk_that_is_corrupt_everywhere_is_reported_until_it_is_uploaded_again(self):
        cluster = self.cluster
        job, data, stored = self.store_chunks()
        for controller in cluster.controllers:
            for copy in copies(controller.data)[stored[0]]:
                copy.corrupt()
        self.assertIn("every copy is lost or corrupt", cluster.error("cp", f"{job}:data", "damaged"))
        self.assertEqual([status["damaged_jobs"] for status in collect(cluster)], [[job]] * 3)
        self.assertIn("the backup lacks data", cluster.error("cluster", "backup", "partial.drigs"))
        self.assertIn("incomplete", cluster.drigs("cluster", "inspect-backup", "partial.drigs").stdout)
        store(cluster, data)
        assert_stored(cluster, job, data)

    def test_a_paused_controller_does_not_block_uploads_and_catches_up(self):
        cluster, paused = self.cluster, self.cluster.controllers[2]
        paused.process.send_signal(signal.SIGSTOP)
        try:
            before = chunks(cluster.controllers[0])
            assert_stored(cluster, *store(cluster))
        finally:
            paused.process.send_signal(signal.SIGCONT)
        collect(cluster)
        self.assertGreaterEqual(chunks(paused), chunks(cluster.controllers[0]) - before)

    def test_another_users_hash_gives_nothing_and_an_unused_upload_survives_collection(self):
        cluster = self.cluster
        ann, bob = cluster.token("ann"), cluster.token("bob")
        handle = self.upload(ann, 1000)
        collect(cluster)
        self.assertIn("bob has no stored chunk", cluster.error("submit", self.job_file(handle), token=bob))
        self.assertIn("have 1000 bytes", cluster.error("submit", self.job_file(handle.removesuffix("0")), token=ann))
        collect(cluster)
        job = cluster.submit(self.job_file(handle), token=ann)
        cluster.wait_for_state(job, "COMPLETED")
        for command in ["delete", job], ["collect"], ["settings", "--quota", "1G"]:
            self.assertIn("admin", cluster.error("storage", *command, token=bob))

    def test_unfinished_uploads_count_against_the_quota_and_deleting_frees_it(self):
        cluster = self.cluster
        token = cluster.token("carol")
        cluster.drigs("storage", "settings", "--user", "carol", "--quota", "1536K")
        handle = self.upload(token, MIB)
        with self.assertRaises(urllib.error.HTTPError) as refused:
            self.upload(token, MIB)
        self.assertIn("carol's quota of 1.5M", refused.exception.read().decode())
        job = cluster.submit(self.job_file(handle), token=token)
        cluster.wait_for_state(job, "COMPLETED")
        self.assertRegex(cluster.drigs("storage", "usage").stdout, r"carol +1M +1.5M")
        collect(cluster, "--discard-uploads")
        cluster.drigs("storage", "delete", job, token=token)
        self.upload(token, MIB)

    def test_collection_during_uploads_deletes_nothing_that_is_referenced(self):
        upload_during_collections(self.cluster)

    def test_deleting_a_job_removes_its_bytes_from_packs_that_another_job_needs(self):
        cluster, shared, private = self.cluster, os.urandom(MIB), os.urandom(100)
        deleted, _ = store(cluster, shared + private)
        kept = store(cluster, shared)
        cluster.drigs("storage", "delete", deleted)
        collect(cluster, "--discard-uploads")
        for controller in cluster.controllers:
            self.assertFalse(any(private in path.read_bytes() for path in controller.data.glob("blobs/*/*/*")))
            assert_stored(cluster, *kept, via=controller)

    def test_retention_deletes_the_chunks_of_finished_jobs(self):
        job, _, stored = self.store_chunks()
        self.assertRegex(self.cluster.drigs("inspect", job).stdout, r"Data expires .*in (29d|30d)")
        self.cluster.drigs("storage", "settings", "--retention", "3s", "--yes")
        self.addCleanup(self.cluster.drigs, "storage", "settings", "--retention", "30d")
        wait_for("expiry", lambda: collect(self.cluster) and all(chunks(it).isdisjoint(stored) for it in self.cluster.controllers))
        self.assertEqual(self.cluster.drigs("events", "--job", job).stdout.count("EXPIRED"), 1)


class OwnCluster(unittest.TestCase):
    def test_a_full_store_refuses_uploads_until_data_is_deleted(self):
        with Cluster(controllers=1, controller_args=["--storage-max-size", "7M"]) as cluster:
            job, data = store(cluster, os.urandom(5 * MIB))
            self.assertRegex(refusal(cluster, 5 * MIB), "storage is full.*--storage-max-size.*drigs storage delete")
            assert_stored(cluster, job, data)
            collect(cluster, "--discard-uploads")
            cluster.drigs("storage", "delete", job)
            assert_stored(cluster, *store(cluster, os.urandom(5 * MIB)))

    def test_packs_are_read_from_a_bucket_that_ignores_ranges(self):
        env = {"AWS_ENDPOINT": "http://127.0.0.1:9000", "AWS_ALLOW_HTTP": "true", "AWS_ACCESS_KEY_ID": "id", "AWS_SECRET_ACCESS_KEY": "key"}
        with Cluster(controllers=1, controller_args=["--storage", "s3://jobs/drigs"], controller_env=env) as cluster:
            server = cluster.enter_context(http.server.ThreadingHTTPServer(("127.0.0.1", 9000), BucketWithoutRanges))
            server.objects = {}
            server.socket.listen(128)
            threading.Thread(target=server.serve_forever).start()
            cluster.callback(server.shutdown)
            assert_stored(cluster, *store(cluster))
            self.assertIn("ignores the Range header", cluster.controllers[0].log.read_text())

    def test_uploads_leave_space_for_the_log_on_a_small_disk(self):
        with Cluster(controllers=1, workers=0, controller_args=["--storage-max-size", "1T"]) as cluster:
            (controller,) = cluster.controllers
            controller.kill()
            controller.prefix = ["unshare", "--mount", "sh", "-ec", 'mount -t tmpfs -o size=20m small "$0"; exec "$@"', controller.data]
            controller.start()
            cluster.leader()
            self.assertIn("reserved for the Raft log", refusal(cluster, 24 * MIB))
            self.assertGreater(shutil.disk_usage(f"/proc/{controller.process.pid}/root{controller.data}").free, 3 * MIB)
            self.assertEqual(cluster.state(cluster.submit("--", "true")), "QUEUED")

    def test_data_survives_growth_replacement_of_every_controller_and_recovery(self):
        # With one of three voters gone, one late heartbeat on a busy machine costs the quorum.
        timing = ["--heartbeat", "300ms", "--election-min", "1s", "--election-max", "2s"]
        with Cluster(controllers=1, tls=True, controller_args=timing) as cluster:
            job, data = store(cluster)
            for _ in range(2):
                new = cluster.add_controller()
                wait_for("the new controller", lambda new=new: "controller started" in new.log.read_text())
                cluster.drigs("cluster", "add", new.id, new.address)
            for old in cluster.controllers[:3]:
                old.kill()
                shutil.rmtree(old.data)
                new = cluster.add_controller()
                wait_for("the new controller", lambda new=new: "controller started" in new.log.read_text())
                cluster.drigs("cluster", "replace", old.id, f"{new.id}={new.address}")
            assert_stored(cluster, job, data)
            collect(cluster)
            for controller in cluster.controllers:
                controller.kill()
            cluster.drigs("cluster", "recover", "--data-dir", new.data, "--yes")
            new.start()
            collect(cluster, "--discard-uploads")
            assert_stored(cluster, job, data)

    def test_backups_restore_job_data(self):
        with Cluster(controllers=1) as cluster:
            cluster.drigs("cluster", "backup", "empty")
            job, data = store(cluster)
            self.assertGreater(cluster.json("cluster", "backup", "online")["job_data"]["bytes"], len(data))
            cluster.drigs("cluster", "backup", "--state-only", "state")
            piped = cluster.drigs("cluster", "backup", "-", text=False).stdout
            (cluster.cwd / "piped").write_bytes(piped)
            cluster.controllers[0].kill(signal.SIGTERM)
            cluster.drigs("cluster", "backup", "--data-dir", cluster.controllers[0].data, "offline")
            for name in "empty", "state":
                self.assertEqual((cluster.cwd / name).read_bytes()[:15], b"DRIGS-BACKUP 1\n")
            for name in "online", "piped", "offline":
                self.assertIn("Job data     1M in", cluster.drigs("cluster", "inspect-backup", name).stdout)
                assert_stored(cluster, job, data, via=restore(cluster, name))
            self.assertEqual([path.name for path in cluster.cwd.glob(".drigs-backup*")], [])

            corrupt(cluster.cwd / "online")
            (cluster.cwd / "piped").write_bytes(piped[:-1000])
            for name, problem in ("online", "damaged"), ("piped", "truncated"):
                flags = ["--data-dir", "new", "--id", 9, "--peers", "9=10.77.0.9:7070", "--force"]
                self.assertIn(problem, cluster.error("cluster", "restore", name, *flags))
                self.assertFalse((cluster.cwd / "new").exists())

    def test_scrubbing_and_collection_run_without_requests(self):
        with Cluster(controllers=2, controller_args=["--storage-scrub-interval", "200ms", "--storage-gc-interval", "200ms"]) as cluster:
            job, _ = store(cluster)
            collect(cluster)
            first = cluster.controllers[0]
            stored = copies(first.data)
            corrupt_until_repaired(first, max(stored, key=lambda chunk: stored[chunk][0].size))
            cluster.drigs("storage", "delete", job)
            wait_for("the collection", lambda: not any(map(chunks, cluster.controllers)))

"""Steps that the disk and S3 storage tests share."""

import os
import re
import tempfile
import urllib.request
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from drigs_testing import TIMEOUT, wait_for
from drigs_testing.chunks import copies

MIB = 1 << 20
HTTP = urllib.request.build_opener(urllib.request.ProxyHandler({}))


def project(cluster, data):
    directory = Path(tempfile.mkdtemp(dir=cluster.cwd))
    (directory / "data").write_bytes(data)
    return directory


def store(cluster, data=None, **options):
    """Runs a job that returns its uploaded file as an artifact. Returns the job and the file's contents."""
    data = data or os.urandom(MIB)
    job = cluster.submit("--files", ".", "--artifacts", "data", "--", "true", cwd=project(cluster, data), **options)
    cluster.wait_for_state(job, "COMPLETED")
    return job, data


def assert_stored(cluster, job, data, via=None):
    env = {"DRIGS_CONTROLLERS": via.address} if via else {}
    assert cluster.drigs("cp", "--from=store", f"{job}:data", "-", text=False, env=env).stdout == data, f"job {job} returned other data"


def chunks(controller):
    """Returns the names of a controller's chunks."""
    return set(copies(controller.data))


def collect(cluster, *flags):
    wait_for("garbage collection", lambda: cluster.drigs("storage", "collect", *flags, check=False).returncode == 0)
    return cluster.json("storage", "status")


def metric(controller, name):
    with HTTP.open(f"{controller.url}/metrics", timeout=TIMEOUT) as response:
        return int(re.search(rf"^drigs_storage_{name} (\d+)", response.read().decode(), re.M)[1])


def restore(cluster, backup):
    """Starts a separate one-controller cluster from a backup, and returns its controller."""
    addresses = cluster.env["DRIGS_CONTROLLERS"]
    controller = cluster.add_controller()
    controller.kill()
    cluster.env["DRIGS_CONTROLLERS"] = addresses
    controller.data, peers = controller.dir / "restored", f"{controller.id}={controller.address}"
    cluster.drigs("cluster", "restore", backup, "--data-dir", controller.data, "--id", controller.id, "--peers", peers)
    controller.args[controller.args.index("--peers") + 1] = peers
    controller.start()
    return controller


def upload_during_collections(cluster):
    """Uploads, deletes and uploads the same data again, so that uploads reuse chunks that are about to be collected."""

    def churn(data):
        for _ in range(4):
            job, _ = store(cluster, data)
            assert_stored(cluster, job, data)
            cluster.drigs("storage", "delete", job)
        return store(cluster, data)

    with ThreadPoolExecutor() as pool:
        uploads = [pool.submit(churn, os.urandom(MIB // 2)) for _ in range(3)]
        while not all(upload.done() for upload in uploads):
            cluster.drigs("storage", "collect", check=False)
    assert not any(status["missing_chunks"] for status in collect(cluster))
    for upload in uploads:
        assert_stored(cluster, *upload.result())

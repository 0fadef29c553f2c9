"""A worker with a Docker daemon of its own."""

import shutil
import subprocess
import unittest
from pathlib import Path
from subprocess import DEVNULL

from drigs_testing import TIMEOUT, wait_for


def add_docker_worker(cluster, args=(), prepare=lambda worker: None):
    """Starts a worker whose daemon has the BusyBox image `small`. Does not wait for the worker to join."""
    if not shutil.which("dockerd") or not Path("/bin/busybox").exists():
        raise unittest.SkipTest("needs dockerd: apt-get install docker.io busybox-static")
    worker = cluster.add_worker(args, start=False)
    host = worker.env["DOCKER_HOST"] = f"unix://{worker.dir}/docker.sock"
    # An empty /run keeps this daemon away from the machine's own containerd.
    # With a hook of this name, it accepts `--gpus`.
    script = f"""mount -t tmpfs run /run; echo {{}} >docker.json
        install -D /bin/true /run/bin/nvidia-container-runtime-hook; PATH=$PATH:/run/bin
        exec dockerd --config-file docker.json --data-root $PWD/docker --host {host} --iptables=false --ip6tables=false --bridge=none"""
    daemon = cluster.spawn("unshare", "--mount", "sh", "-ec", script, cwd=worker.dir, stdout=DEVNULL, stderr=DEVNULL)
    cluster.callback(daemon.wait, TIMEOUT)
    cluster.callback(daemon.terminate)

    def run(script):
        return subprocess.run(["sh", "-ec", script], env=worker.env, cwd=worker.dir, capture_output=True).returncode == 0

    wait_for("dockerd", lambda: daemon.poll() is not None or run("docker version"))
    if daemon.poll() is not None:
        raise unittest.SkipTest("dockerd cannot run here")
    assert run("mkdir bin; cp /bin/busybox bin; $PWD/bin/busybox --install bin; tar c bin | docker import - small")
    # Stopping the jobs needs the daemon.
    cluster.callback(run, f"drigs worker stop-all --data-dir {worker.data}")
    cluster.callback(worker.kill)
    prepare(worker)
    worker.start()
    return worker

"""`drigs port-forward` to jobs in containers and on a lost worker. Needs dockerd and a static /bin/busybox."""

import subprocess
import tarfile
from pathlib import Path

from drigs_testing import TIMEOUT, wait_for
from test_port_forward import NOT_LISTENING, UNPRIVILEGED, ForwardTest, ask, read_all

# A stand-in for `torchrun` that executes the job's program once.
TORCHRUN = '#!/bin/busybox sh\nwhile [ $1 != --no_python ]; do shift; done\nshift\nexec "$@"\n'


class Containers(ForwardTest):
    options = {"controllers": 1, "workers": 0}

    def start_docker(self, worker):
        """Starts a Docker daemon on the worker's machine, with the image `busybox-test`."""
        # A private /run keeps the daemon apart from any that the real machine runs.
        worker.shell("mount -t tmpfs -o mode=755 run /run")
        host = worker.env["DOCKER_HOST"] = f"unix://{worker.dir}/docker.sock"
        flags = [f"--host={host}", f"--data-root={worker.dir}/docker", "--group=65534", "--iptables=false", "--ip6tables=false"]
        with worker.log.open("ab") as log:
            daemon = self.cluster.spawn(*worker.prefix, "dockerd", *flags, stdout=log, stderr=log)
        self.addCleanup(daemon.wait, TIMEOUT)
        self.addCleanup(daemon.terminate)
        self.addCleanup(wait_for, "the containers to stop", lambda: not any((worker.data / "attempts").iterdir()))
        torchrun = worker.dir / "torchrun"
        torchrun.write_text(TORCHRUN)
        torchrun.chmod(0o755)
        with tarfile.open(worker.dir / "image.tar", "w", dereference=True) as image:
            image.add("/bin/busybox", "bin/busybox")
            image.add(torchrun, "bin/torchrun")
        wait_for("dockerd to start", lambda: "API listen" in worker.log.read_text() or daemon.poll() is not None)
        subprocess.run(["docker", "import", image.name, "busybox-test"], env=worker.env, check=True, stdout=subprocess.DEVNULL)

    def start_httpd(self, worker, host, *flags):
        script = f"busybox httpd -p {host}:8080 && echo port 8080 && exec busybox sleep 600"
        job = self.submit("--container", "busybox-test", "--pull", "never", *flags, "--", "/bin/busybox", "sh", "-c", script, worker=worker)
        self.port_of(job)
        return job

    def assert_reachable(self, job):
        reply = ask(self.forward(job, 8080), b"GET /bin/busybox HTTP/1.0\r\n\r\n")
        self.assertTrue(reply.endswith(Path("/bin/busybox").read_bytes()))

    def check_networks(self, worker, bridged):
        # Distributed jobs use the host's network.
        on_host = self.start_httpd(worker, "127.0.0.1", "--backend", "distributed", "--ranks", 2, "--launcher", "torchrun")
        self.assertIn("0100007F:1F90", Path(f"/proc/{worker.process.pid}/net/tcp").read_text())
        other = self.start_other_service(worker)
        for job in (bridged, on_host):
            self.assert_reachable(job)
            self.assert_refused(job, other, NOT_LISTENING)

    def test_a_root_worker(self):
        worker = self.start_worker(["env"], self.start_docker)
        self.check_networks(worker, self.start_httpd(worker, "127.0.0.1"))

    def test_an_unprivileged_worker(self):
        worker = self.start_worker(UNPRIVILEGED, self.start_docker)
        self.check_networks(worker, self.start_httpd(worker, "0.0.0.0"))
        self.assert_refused(self.start_httpd(worker, "127.0.0.1"), 8080, "make the job listen on 0.0.0.0")


class LostWorker(ForwardTest):
    options = {"controllers": 1, "workers": 0}

    def test_a_stream_ends_when_the_attempt_is_given_up(self):
        worker = self.cluster.add_worker()
        _, forward = self.serve(worker=worker)
        connection = self.open_echo(forward)
        worker.destroy()
        delete = ["worker", "delete", worker.name, "--yes"]
        wait_for("the worker to be removed", lambda: self.cluster.drigs(*delete, check=False).returncode == 0)
        self.assertRaises(ConnectionResetError, read_all, connection)
        forward.wait_for_message("has ended")

"""Ports and processes belong to their owner. The local accounts `daemon` and `bin` stand for two users."""

import shutil
import subprocess
import unittest
from pathlib import Path

from cluster import ClusterTest
from drigs_testing import TIMEOUT, wait_for
from tunnels import Forward

SERVER = ["--", "sh", "-c", "echo port $DRIGS_SERVICE_PORT; exec python3 -m http.server --bind :: $DRIGS_SERVICE_PORT"]
# Prints the status of a request to a host and a port, or the error.
FETCH = """
import http.client, sys
try:
    connection = http.client.HTTPConnection(sys.argv[1], int(sys.argv[2]), timeout=3)
    connection.request("GET", "/")
    print(connection.getresponse().status)
except OSError as error:
    print(type(error).__name__)
"""
REFUSED = "ConnectionRefusedError"


def as_user(name):
    return ["setpriv", f"--reuid={name}", f"--regid={name}", "--clear-groups"]


class PrivacyTest(ClusterTest):
    options = {"controllers": 1, "workers": 0, "run_as": "same-name"}  # noqa: RUF012

    def worker(self, *args, prefix=(), script="", **options):
        worker = self.cluster.add_worker(args, start=False, inbound=True, **options)
        self.addCleanup(worker.destroy)
        worker.shell(script)
        own, worker.prefix = worker.prefix, [*worker.prefix, *prefix]
        worker.start()
        worker.prefix = own
        self.cluster.wait_for_worker(worker)
        return worker

    def flags(self, worker, user="daemon"):
        return [f"--user={user}", "--chdir=/", "-l", f"worker={worker.name}"]

    def job(self, worker, user, *command):
        return self.cluster.drigs("run", *self.flags(worker, user), "--", *command).stdout.strip()

    def serve(self, worker, *flags, command=SERVER):
        """Returns the job and the port of a service that is ready."""
        name = f"s{len(self.cluster.json('jobs', '--all'))}"
        job = self.cluster.submit(*self.flags(worker), "--service", name, "--ready-path", "/", *flags, *command)
        self.cluster.wait_for_state(job, "RUNNING")
        wait_for("the service", lambda: any(it["ready"] for it in self.cluster.json("services", name)))
        return job, self.cluster.drigs("logs", job).stdout.split()[1]

    def fetch(self, prefix, host, port):
        return self.cluster.run(*prefix, "python3", "-c", FETCH, host, port).stdout.strip()

    def refusal(self, worker, *flags):
        job = self.cluster.submit(*self.flags(worker), "--service", "refused", *flags, *SERVER)
        self.cluster.wait_for_state(job, "FAILED")
        return self.cluster.drigs("explain", job).stdout


class Services(PrivacyTest):
    def test_a_private_service_answers_only_its_owner_until_it_ends(self):
        worker = self.worker()
        job, port = self.serve(worker)

        def check():
            for host in "127.0.0.1", "::1", worker.host:
                answers = [self.fetch([*worker.prefix, *as_user(it)], host, port) for it in ("daemon", "bin")]
                self.assertEqual(answers, ["200", REFUSED], host)
            self.assertEqual(self.fetch([], worker.host, port), REFUSED, "from another machine")

        check()
        self.assertEqual([self.job(worker, it, "python3", "-c", FETCH, "::1", port) for it in ("daemon", "bin")], ["200", REFUSED])
        worker.kill()
        # Distributions do this when their firewall reloads.
        worker.shell("nft flush ruleset")
        check()
        worker.start()
        self.assertEqual(self.fetch([], "127.0.0.1", Forward(self.cluster, job, port).port), "200")
        check()
        self.cluster.drigs("cancel", job)
        wait_for("the filter to go", lambda: "drigs" not in self.cluster.run(*worker.prefix, "nft", "list", "tables").stdout)

    def test_a_shared_or_open_service_and_other_ports_stay_reachable(self):
        worker = self.worker()
        self.serve(worker)
        for flag in "--service-shared", "--service-open-port":
            _, port = self.serve(worker, flag)
            self.assertEqual(self.fetch([*worker.prefix, *as_user("bin")], "127.0.0.1", port), "200")
            self.assertEqual(self.fetch([], worker.host, port), "200")

    def test_a_service_cannot_close_the_port_of_another_program(self):
        worker = self.worker()
        _, port = self.serve(worker, "--service-shared")
        self.assertIn(f"port {port} is already in use", self.refusal(worker, "--port", port))
        self.assertIn("port 443 is only for root", self.refusal(worker, "--port", 443))
        self.assertEqual(self.fetch([], worker.host, port), "200")

    def test_a_shared_worker_that_cannot_close_the_port_needs_the_owners_consent(self):
        without_filter = ["setpriv", "--bounding-set=-net_admin"]
        for worker in self.worker("--run-as", "daemon"), self.worker(prefix=without_filter):
            job = self.cluster.submit(*self.flags(worker), "--service", "waiting", *SERVER)
            self.assertRegex(self.cluster.drigs("explain", job).stdout, "other users from the service's port.*--service-open-port")
            self.serve(worker, "--service-open-port")
            self.assertEqual(self.cluster.state(job), "QUEUED")
            self.cluster.drigs("cancel", job)
        self.serve(self.worker("--run-as", "agent", "--owner", "daemon", prefix=without_filter))

    def test_a_service_in_docker_does_not_answer_at_the_containers_address(self):
        if not shutil.which("dockerd", path=self.cluster.env["PATH"]) or not Path("/bin/busybox").exists():
            raise unittest.SkipTest("needs dockerd and busybox")
        worker = self.cluster.add_worker(start=False)
        self.addCleanup(worker.destroy)
        host = worker.env["DOCKER_HOST"] = f"unix://{worker.dir}/docker.sock"
        # The client that was installed with the daemon has its version.
        worker.env["PATH"] = f"/usr/bin:{worker.env['PATH']}"
        paths = [f"--{it}={worker.dir}/docker-{it}" for it in ("data-root", "exec-root", "pidfile")]
        command = [*worker.prefix, "dockerd", *paths, "--host", host, "--iptables=false", "--ip6tables=false", "--storage-driver=vfs"]
        daemon = self.cluster.spawn(*command, stderr=subprocess.DEVNULL)
        self.addCleanup(lambda: (daemon.terminate(), daemon.wait(TIMEOUT)))
        docker = [*worker.prefix, "docker", "--host", host]
        wait_for("dockerd", lambda: self.cluster.run(*docker, "version", check=False).returncode == 0)
        self.cluster.run("sh", "-c", 'tar -hc --no-recursion /bin /bin/busybox | "$@" import - busybox', "sh", *docker)
        worker.start()
        self.cluster.wait_for_worker(worker)

        script = "echo port 8000 $(busybox hostname -i); cd /dev/shm; echo >index.html; exec busybox httpd -f -p 8000"
        in_docker = ["--container", "busybox", "--", "/bin/busybox", "sh", "-c", script]
        for flags, answer in ([], "TimeoutError"), (["--service-open-port"], "200"):
            job, port = self.serve(worker, "--port", 8000, *flags, command=in_docker)
            address = self.cluster.drigs("logs", job).stdout.split()[2]
            self.assertEqual(self.fetch([*worker.prefix, *as_user("bin")], address, port), answer)
            neighbour = [*docker, "run", "--rm", "busybox", "/bin/busybox", "nc", "-w", 2, address, port, "-e", "/bin/busybox", "true"]
            self.assertEqual(self.cluster.run(*neighbour, check=False).returncode == 0, answer == "200")
            self.cluster.drigs("cancel", job)
            self.cluster.wait_for_state(job, "CANCELLED")


class ForwardedPorts(PrivacyTest):
    def test_only_the_account_that_forwards_a_port_can_use_it(self):
        job, port = self.serve(self.worker())
        private, public = Forward(self.cluster, job, port), Forward(self.cluster, job, port, "--all-users")
        self.assertEqual(self.fetch([], "127.0.0.1", private.port), "200")
        self.assertIn(self.fetch(as_user("bin"), "127.0.0.1", private.port), ["ConnectionResetError", "RemoteDisconnected"])
        private.wait_for_message("--all-users allows")
        self.assertEqual(self.fetch(as_user("bin"), "127.0.0.1", public.port), "200")


class Processes(PrivacyTest):
    def test_a_job_sees_its_users_processes_and_no_others(self):
        worker = self.worker(script="echo replaced >/var/tmp/cpuinfo; mount --bind /var/tmp/cpuinfo /proc/cpuinfo")
        job = self.cluster.submit(*self.flags(worker), "--", "sh", "-c", "echo $$; sleep 600; : --api-key=plum")
        self.cluster.wait_for_output(job, "\n")
        pid = self.cluster.drigs("logs", job).stdout.strip()
        look = ["sh", "-c", f"ps axww; cat /proc/{pid}/cmdline /proc/tty/driver/*/{pid}/cmdline /proc/$PPID/root/proc/{pid}/cmdline; true"]
        self.assertIn("plum", self.job(worker, "daemon", *look))
        self.assertNotIn("plum", self.job(worker, "bin", *look))

        # What programs read works in the job and in its sessions, and a rootless container can still mount a /proc.
        usual = ["sh", "-ec", "cat /proc/cpuinfo; cat /proc/$PPID/stat /proc/1/cgroup >/dev/null; unshare -Urpf --mount-proc true"]
        self.assertEqual(self.job(worker, "bin", *usual), "replaced")
        other = self.cluster.submit(*self.flags(worker, "bin"), "--", "sleep", 600)
        self.cluster.wait_for_state(other, "RUNNING")
        self.assertEqual(self.cluster.drigs("exec", other, "--", *usual).stdout, "replaced\n")
        seen = self.cluster.drigs("exec", other, "--", *look).stdout
        self.assertEqual(("sleep 600" in seen, "plum" in seen), (True, False))
        self.assertIn("plum", self.cluster.run(*worker.prefix, *as_user("bin"), "ps", "axww").stdout, "the machine's /proc has changed")

        self.addCleanup(self.cluster.drigs, "settings", "set", "--protection", "true")
        self.cluster.drigs("settings", "set", "--protection", "false")
        wait_for("the setting to apply", lambda: "plum" in self.job(worker, "bin", *look))

    def test_the_tasks_of_an_array_add_no_mounts(self):
        flags = [*self.flags(self.worker()), "--array", "0-19%1", "--wait"]
        job = self.cluster.submit(*flags, "--", "grep", "-c", " /proc", "/proc/self/mountinfo")
        self.assertEqual(len({self.cluster.drigs("logs", f"{job}.{it}").stdout for it in (0, 9, 19)}), 1)

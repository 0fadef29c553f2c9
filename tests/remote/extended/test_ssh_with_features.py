"""SSH together with projects, datasets, containers, several nodes, an unprivileged worker and failover."""

import os
import shutil
from subprocess import DEVNULL, PIPE

import test_ssh
from apptainer_helpers import add_apptainer_worker, unpack_root
from cluster import ClusterTest, shell
from docker_worker import add_docker_worker
from drigs_testing import DRIGS, TIMEOUT, wait_for
from failover_helpers import TICKER, FailoverTest
from project_helpers import ProjectTest


class Projects(ProjectTest):
    def test_sessions_have_the_built_environment_and_read_only_datasets(self):
        self.add_worker(per_user=True)
        self.write_requirements("tool")
        self.write({"set/rows": "original"})
        self.cluster.drigs("dataset", "create", "rows", "set")
        job = self.cluster.submit("--project", "--dataset", "rows=data", "--", "sleep", 3600)
        self.assertRegex(self.cluster.drigs("ssh", job, "python main.py; cat data/rows").stdout, r"^got .*\noriginal$")
        self.write({"config": self.cluster.drigs("ssh-config").stdout})
        self.assertIn("read-only file system", self.cluster.run("scp", "-F", "config", "main.py", f"{job}.drigs:data/", check=False).stderr)


class Workers(ClusterTest):
    options = {"controllers": 1, "workers": 0}

    def scp(self, *args):
        (self.cluster.cwd / "config").write_text(self.cluster.drigs("ssh-config").stdout)
        return self.cluster.run("scp", "-F", "config", *args, check=False)

    def test_nodes_of_unprivileged_workers_and_an_agent_restart(self):
        workers = [self.cluster.add_worker(["--label", "own=yes"], start=False) for _ in range(2)]
        for worker in workers:
            os.chown(worker.dir, 1, 1)
            worker.program = shutil.copy(DRIGS, worker.dir)
            as_root, worker.prefix = worker.prefix, [*worker.prefix, "--setuid", "1", "--setgid", "1"]
            worker.start()
            worker.prefix = as_root
            self.cluster.wait_for_worker(worker)
        job = self.cluster.submit("--nodes", 2, "--label", "own=yes", "--", "sleep", 3600)
        self.assertEqual(self.scp("config", f"{job}.node1.drigs:/var/tmp/copy").returncode, 0)
        self.assertEqual(self.cluster.drigs("ssh", job, "--node", 1, "echo $DRIGS_NODE; stat -c %u /var/tmp/copy").stdout, "1\n1\n")

        client = self.cluster.spawn(DRIGS, "ssh", job, "echo $$; exec sleep 3600", stdin=DEVNULL, stdout=PIPE, stderr=PIPE)
        pid = int(client.stdout.readline())
        for worker in workers:
            worker.kill()
        self.assertEqual(client.wait(TIMEOUT), 255)
        wait_for("the command to end", lambda: not os.path.exists(f"/proc/{pid}"))


class Container(test_ssh.CommonTests, test_ssh.SshTest):
    uses_docker = True
    options = {**test_ssh.SshTest.options, "workers": 0}

    @classmethod
    def setUpClass(cls):
        super().setUpClass()
        cls.cluster.wait_for_worker(add_docker_worker(cls.cluster))
        cls.prepare("--container", "small")

    def test_scp_uses_the_images_sftp_server(self):
        volumes = [f"--volume={path}:{path}:ro" for path in ("/usr/lib", "/lib", "/lib64") if os.path.exists(path)]
        job = self.submit(*volumes)
        self.assertIn("add uid 1 to the image's /etc/passwd", self.local(f"scp config {job}.drigs:", check=False).stderr)
        job = self.submit(*volumes, "--volume=/etc/passwd:/etc/passwd:ro")
        self.local(f"scp config {job}.drigs:/dev/shm/copy; ssh {job}.drigs cat /dev/shm/copy | cmp - config")
        self.assertFalse(os.path.exists("/dev/shm/copy"))


class Failover(FailoverTest):
    def test_a_session_is_paused_before_its_job_moves(self):
        cluster = self.start(controllers=1)
        job, worker = self.submit_ticker()
        self.wait_for_renewers(worker, [1])
        cluster.spawn(DRIGS, "ssh", job, f"DRIGS_WORKER_ID=ssh nohup sh -c '{TICKER}' {self.shared}", stdin=DEVNULL, stderr=DEVNULL)
        wait_for("the session", lambda: (1, "ssh") in self.ticks())
        shell(f"iptables -w -A INPUT -i {worker.link} -j DROP")
        self.wait_for_attempt(2)
        wait_for("the job to execute", self.is_executing)
        self.finish(job, [1, 2])


class Apptainer(test_ssh.CommonTests, test_ssh.SshTest):
    options = {**test_ssh.SshTest.options, "workers": 0}

    @classmethod
    def setUpClass(cls):
        super().setUpClass()
        cls.worker = add_apptainer_worker(cls.cluster, as_root=True)
        cls.prepare("--container", unpack_root(cls.worker.dir / "image"))

    def test_files_are_the_containers_and_connections_are_the_users(self):
        self.assertIn("cannot serve scp or sftp", self.local("scp $H:/etc/passwd .", check=False).stderr)
        self.sh("test ! -e /usr/bin/ssh && echo hello >~/note && httpd -p 127.0.0.1:9030 -h ~")
        self.assertIn("hello", self.cluster.run(*self.ssh, "-Wlocalhost:9030", self.host, input="GET /note HTTP/1.0\r\n\r\n").stdout)
        self.worker.shell("iptables -w -A OUTPUT -p tcp --dport 9030 -m owner --uid-owner daemon -j REJECT")
        self.assertEqual(self.cluster.run(*self.ssh, "-Wlocalhost:9030", self.host, check=False).returncode, 255)

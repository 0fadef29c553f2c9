"""`drigs exec` in native jobs and containers."""

import os
import secrets
import shutil
import signal
import subprocess
from subprocess import DEVNULL, PIPE

from cluster import ClusterTest
from docker_worker import add_docker_worker
from drigs_testing import DRIGS, TIMEOUT, wait_for
from terminal import Terminal, is_running

SECRETS = {"API_KEY": "first line\nsecond line", "DOCKER_PASSWORD": "p4ss w0rd='#"}


def unique_duration():
    return str(10**8 + secrets.randbelow(10**8))


class CommonTests:
    """Behaviour that is the same with and without a container."""

    uses_docker = False

    @classmethod
    def prepare(cls, *flags):
        cls.flags, cls.token = flags, cls.cluster.token("daemon")
        for name, value in SECRETS.items():
            cls.cluster.drigs("secret", "set", name, input=value, token=cls.token)
        cls.job = cls.submit("-e", "COLOUR=blue", *(f"--secret={name}" for name in SECRETS))

    @classmethod
    def submit(cls, *flags, script="exec sleep 3600", **options):
        return cls.cluster.submit(*cls.flags, *flags, "--", "sh", "-c", script, token=cls.token, **options)

    def sh(self, script, *flags, job=None, **options):
        return self.cluster.drigs("exec", job or self.job, *flags, "--", "sh", "-c", script, **options)

    def start(self, script, job=None, stdin=DEVNULL):
        """Starts a script, and waits until it prints `ready`."""
        client = self.cluster.spawn(DRIGS, "exec", "-i", job or self.job, "sh", "-c", script, stdin=stdin, stdout=PIPE, stderr=PIPE)
        self.assertEqual(client.stdout.readline() or client.stderr.read(), "ready\n")
        return client

    def start_stubborn(self, job=None, then="sleep 3600"):
        """Starts a script with a daemon that ignores signals. Returns the client, and a function that looks for the daemon."""
        seconds = unique_duration()
        client = self.start(f"trap '' HUP INT TERM; (setsid /bin/sleep {seconds} &); echo ready; {then}", job)
        wait_for("the daemon", lambda: is_running("/bin/sleep", seconds))
        return client, lambda: is_running("/bin/sleep", seconds)

    def test_user_environment_streams_and_exit_code(self):
        done = self.sh("cat; echo $(id -u) $COLOUR $DRIGS_JOB_ID; echo oops >/dev/stderr; exit 7", check=False, token=self.token)
        self.assertEqual((done.stdout, done.stderr, done.returncode), (f"1 blue {self.job}\n", "oops\n", 7))
        self.assertEqual(self.sh("kill -9 $$", check=False).returncode, 137)

    def test_secrets_arrive_but_are_not_in_the_data_directory(self):
        for name, value in SECRETS.items():
            self.assertEqual(self.sh(f'printf %s "${name}"').stdout, value)
            self.assertEqual(subprocess.run(["grep", "-rF", value, self.cluster.workers[0].data]).returncode, 1)

    def test_binary_input_larger_than_the_window_comes_back_unchanged(self):
        data = os.urandom(9 << 20)
        self.assertTrue(self.sh("cat", "-i", input=data, text=False).stdout == data)
        self.assertEqual(self.sh("head -c 3", "-i", input=data, text=False).stdout, data[:3])

    def test_a_signal_overtakes_unread_input(self):
        with open("/dev/zero") as endless:
            client = self.start("trap 'echo caught; exit 9' INT; sleep 1; echo ready; while :; do sleep 1; done", stdin=endless)
        client.send_signal(signal.SIGINT)
        self.assertEqual((client.communicate(timeout=TIMEOUT)[0], client.returncode), ("caught\n", 9))

    def test_terminal_with_resize_and_ctrl_c(self):
        terminal = Terminal(self.cluster, "exec", self.job, "-it", "--", *self.shell)
        terminal.expect("$ ")
        if self.uses_docker:
            # moby/moby#35407: Docker 20.10 sets the size only after the command has started.
            wait_for("the first size", lambda: terminal.evaluate("$(stty size)") == "30 100")
        self.assertEqual(terminal.evaluate("$TERM $(stty size)"), "vt100 30 100")
        terminal.resize(41, 133)
        wait_for("the new size", lambda: terminal.evaluate("$(stty size)") == "41 133")
        seconds = unique_duration()
        terminal.type(f"/bin/sleep {seconds}\n")
        wait_for("sleep to start", lambda: is_running("/bin/sleep", seconds))
        terminal.type("\x03")
        terminal.expect("^C")
        terminal.type("exit $(($? + 1))\n")
        self.assertEqual(terminal.wait(), 131)

    def test_a_killed_client_ends_the_command_but_not_the_job(self):
        client, has_daemon = self.start_stubborn(then="yes")
        client.kill()
        wait_for("the daemon to be killed", lambda: not has_daemon())
        self.assertEqual(self.cluster.state(self.job), "RUNNING")

    def test_nothing_survives_the_job_even_if_a_reader_stalls(self):
        job = self.submit()
        client, has_daemon = self.start_stubborn(job)
        self.start("echo ready; yes", job)
        self.cluster.drigs("cancel", job)
        self.cluster.wait_for_state(job, "CANCELLED")
        self.assertFalse(has_daemon())
        self.assertNotEqual(client.wait(TIMEOUT), 0)
        self.assertRegex(self.cluster.error("exec", job, "true"), "finished|CANCELLED")

    def test_a_missing_program(self):
        done = self.cluster.drigs("exec", self.job, "no-such-program", check=False)
        self.assertIn(done.returncode, (126, 127))
        self.assertRegex(done.stdout + done.stderr, "no-such-program.* not found")


class Native(CommonTests, ClusterTest):
    options = {"controllers": 1, "run_as": "same-name", "worker_args": ["--gpus", "simulated:2xT4"]}
    shell = ("bash", "--norc")

    @classmethod
    def setUpClass(cls):
        super().setUpClass()
        (cls.cluster.cwd / "project").mkdir()
        (cls.cluster.cwd / "project/note").write_text("hello")
        cls.prepare("--files", "project")

    def test_same_cgroup_directory_venv_and_gpus_as_the_job(self):
        venv = self.cluster.workers[0].dir / "venv"
        subprocess.run(["python3", "-m", "venv", "--without-pip", venv], check=True, env=self.cluster.env)
        describe = "id; pwd; umask; cat /proc/self/cgroup; env | sort; python -c 'import sys; print(sys.prefix)'"
        job = self.submit("-G", 1, script=f"{describe}; echo described; sleep 3600", env={"VIRTUAL_ENV": str(venv)})
        self.cluster.wait_for_output(job, f"{venv}\ndescribed")
        self.assertEqual(self.sh(describe, job=job).stdout + "described\n", self.cluster.drigs("logs", job).stdout)

    def test_python_repl(self):
        terminal = Terminal(self.cluster, "exec", "-it", self.job, "python3", "-q")
        terminal.expect(">>> ")
        terminal.type("print(6 * 7); __import__('time').sleep(3600)\n")
        terminal.expect("42\r\n")
        terminal.type("\x03")
        terminal.expect("KeyboardInterrupt")
        terminal.expect(">>> ")
        terminal.type("exit(6)\n")
        self.assertEqual(terminal.wait(), 6)

    def test_tar_in_and_rsync_out(self):
        script = f"""mkdir in; head -c 5M /dev/urandom >in/weights; tar c in | drigs exec {self.job} -i -- tar x
            rsync -a -e 'drigs exec -i' {self.job}:in/ out/; cmp in/weights out/weights"""
        self.assertEqual(self.cluster.spawn("sh", "-ec", script).wait(TIMEOUT), 0)

    def test_a_background_server_belongs_to_the_job(self):
        self.sh("python3 -m http.server --bind 127.0.0.1 9471 >/dev/null 2>&1 &")
        self.cluster.spawn(DRIGS, "port-forward", self.job, "9472:9471", stdout=DEVNULL, stderr=DEVNULL)
        curl = ["curl", "-s", "127.0.0.1:9472/project/note"]
        wait_for("the page", lambda: subprocess.run(curl, capture_output=True, env=self.cluster.env).stdout == b"hello")

    def test_a_job_completes_while_a_command_runs(self):
        job = self.submit(script="until [ -e done ]; do sleep 0.1; done")
        self.assertIn("the job ended", self.sh("touch done; sleep 3600", job=job, check=False).stderr)
        self.cluster.wait_for_state(job, "COMPLETED")
        self.assertEqual(self.cluster.drigs("logs", job).stdout, "")

    def test_repeated_ctrl_c_or_a_closed_pipe_disconnects(self):
        client, has_daemon = self.start_stubborn()
        wait_for("the client to exit", lambda: client.send_signal(signal.SIGINT) or client.poll() == 130)
        wait_for("the daemon to be killed", lambda: not has_daemon())
        client = self.start("echo ready; yes")
        client.stdout.close()
        self.assertEqual(client.wait(TIMEOUT), 141)

    def test_a_killed_shim_leaves_no_command_behind(self):
        job = self.submit(script="echo $PPID; sleep 3600")
        _, has_daemon = self.start_stubborn(job)
        self.cluster.wait_for_output(job, "\n")
        os.kill(int(self.cluster.drigs("logs", job).stdout), signal.SIGKILL)
        wait_for("the daemon to be killed", lambda: not has_daemon())

    def test_works_after_an_agent_restart(self):
        client, has_daemon = self.start_stubborn()
        self.cluster.workers[0].kill()
        self.assertEqual(client.wait(TIMEOUT), 4)
        self.cluster.workers[0].start()
        wait_for("exec to work", lambda: self.sh('printf %s "$API_KEY"', check=False).stdout == SECRETS["API_KEY"])
        wait_for("the daemon to be killed", lambda: not has_daemon())

    def test_a_revoked_token_ends_the_command(self):
        token = self.cluster.json("token", "create", "--user", "daemon", "--role", "user")
        seconds = unique_duration()
        client = self.cluster.spawn(DRIGS, "exec", self.job, "sleep", seconds, token=token["token"], stderr=PIPE)
        wait_for("the command", lambda: is_running("sleep", seconds))
        self.cluster.drigs("token", "delete", token["name"])
        self.assertIn("revoked", client.communicate(timeout=TIMEOUT)[1])
        wait_for("the command to end", lambda: not is_running("sleep", seconds))

    def test_refusals(self):
        self.assertEqual(self.sh("true", token=self.cluster.token("bin"), check=False).returncode, 5)
        self.assertEqual(self.sh("true", job=9999, check=False).returncode, 3)
        self.assertIn("node", self.cluster.error("exec", self.job, "--node", 1, "true"))
        self.assertIn("permission denied", self.cluster.error("exec", self.job, "project/note"))


class UnprivilegedAgent(ClusterTest):
    options = {"controllers": 1, "workers": 0}

    def test_exec_and_shell_with_a_secret(self):
        worker = self.cluster.add_worker(start=False)
        os.chown(worker.dir, 1, 1)
        # The build directory may be closed to other users.
        worker.program = shutil.copy(DRIGS, worker.dir)
        as_root = worker.prefix
        worker.prefix = [*as_root, "--setuid", "1", "--setgid", "1"]
        worker.start()
        worker.prefix = as_root
        self.cluster.wait_for_worker(worker)
        self.cluster.drigs("secret", "set", "KEY", input="value")
        terminal = Terminal(self.cluster, "shell", "--secret", "KEY", "--", "sh")
        terminal.expect("$ ")
        job = terminal.evaluate("$DRIGS_JOB_ID")
        self.assertEqual(self.cluster.drigs("exec", job, "sh", "-c", "echo $(id -u) $KEY").stdout, "1 value\n")
        terminal.type("exit\n")
        self.assertEqual(terminal.wait(), 0)


class Limits(ClusterTest):
    options = {"controllers": 1, "worker_args": ["--gpus", "fake-nvml:1xT4"]}

    def test_vram_counts_against_the_jobs_share(self):
        job = self.cluster.submit("-G", 1, "--gpu-mem", "4G", "--gpu-sharing", "--", "sleep", 3600)
        allocate = f"echo $NVIDIA_VISIBLE_DEVICES {12 << 30} >{self.cluster.workers[0].data}/nvml/procs/$$; exec env -i sleep 3600"
        self.cluster.error("exec", job, "sh", "-ec", allocate)
        self.cluster.wait_for_state(job, "FAILED")
        self.assertEqual(self.cluster.json("inspect", job)["ended"]["reason"], "VRAM_LIMIT")

    def test_the_number_of_commands_is_limited(self):
        job = self.cluster.submit("--", "sleep", 3600)
        for _ in range(64):
            client = self.cluster.spawn(DRIGS, "exec", job, "sh", "-c", "echo; exec sleep 3600", stdout=PIPE)
            self.assertEqual(client.stdout.readline(), "\n")
        self.assertIn("maximum of 64 `drigs exec` commands", self.cluster.error("exec", job, "true"))
        client.kill()
        wait_for("a free slot", lambda: self.cluster.drigs("exec", job, "true", check=False).returncode == 0)


class Container(CommonTests, ClusterTest):
    uses_docker = True
    options = {**Native.options, "workers": 0}
    shell = ("sh",)

    @classmethod
    def setUpClass(cls):
        super().setUpClass()
        cluster = cls.cluster
        worker = add_docker_worker(cluster)
        cluster.wait_for_worker(worker)
        cls.prepare("--container", "small")

    def test_shell_in_an_image_without_python(self):
        self.cluster.wait_for_state(self.job, "RUNNING")
        terminal = Terminal(self.cluster, "shell", *self.flags, "--secret", "DOCKER_PASSWORD", env={"DRIGS_TOKEN": self.token})
        terminal.expect("$ ")
        self.assertEqual(terminal.evaluate("$(ls /.dockerenv; which python3)"), "/.dockerenv")
        self.assertEqual(terminal.evaluate("$DOCKER_PASSWORD"), SECRETS["DOCKER_PASSWORD"])
        terminal.type("exit 3\n")
        self.assertEqual(terminal.wait(), 3)

"""`drigs shell` and `drigs run`."""

import signal
from subprocess import DEVNULL, PIPE

from cluster import ClusterTest
from drigs_testing import DRIGS, TIMEOUT, wait_for
from terminal import Terminal


class ShellAndRun(ClusterTest):
    options = {"workers": 2, "tls": True}

    def shell(self, *args):
        terminal = Terminal(self.cluster, "shell", *args)
        terminal.expect("# ")
        return terminal, terminal.evaluate("$DRIGS_JOB_ID")

    def test_shell_is_a_job_with_files_and_an_exit_code(self):
        (self.cluster.cwd / "project").mkdir()
        (self.cluster.cwd / "project/note").write_text("hello")
        terminal, job = self.shell("--files", "project")
        self.assertEqual(terminal.evaluate("$(cat project/note) $TERM $(stty size)"), "hello vt100 30 100")
        self.assertEqual(self.cluster.drigs("exec", job, "cat", "project/note").stdout, "hello")
        terminal.type("exit 5\n")
        self.assertEqual(terminal.wait(), 5)
        view = self.cluster.json("inspect", job)
        self.assertEqual((view["name"], view["ended"]["exit_code"]), ("shell", 5))
        self.assertEqual(self.cluster.drigs("logs", job).stdout, "")

    def test_shell_reports_a_missing_program_and_a_cancellation(self):
        terminal = Terminal(self.cluster, "shell", "--", "no-such-program")
        terminal.expect("`no-such-program` was not found")
        self.assertEqual(terminal.wait(), 127)
        terminal, job = self.shell()
        self.cluster.drigs("cancel", job)
        terminal.expect("CANCELLED")
        self.assertEqual(terminal.wait(), 129)

    def test_shell_job_ends_with_its_client(self):
        for number, state in (signal.SIGHUP, "CANCELLED"), (signal.SIGKILL, "FAILED"):
            terminal, job = self.shell()
            terminal.process.send_signal(number)
            self.cluster.wait_for_state(job, state)

    def test_shell_with_a_job_id_suggests_exec(self):
        self.assertIn("`drigs exec 2 -it -- bash`", self.cluster.error("shell", 2))
        self.assertIn("drigs shell -- python3", self.cluster.error("shell", "python3"))

    def test_shell_is_not_retried(self):
        terminal, job = self.shell("--retry", 3)
        self.cluster.drigs("requeue", job)
        self.assertEqual(terminal.wait(), 129)
        self.assertEqual(self.cluster.state(job), "CANCELLED")

    def test_shell_can_be_interrupted_while_queued(self):
        terminal = Terminal(self.cluster, "shell", "--hold")
        job = terminal.expect(" is waiting").split()[-1]
        terminal.type("\x03")
        self.assertEqual((terminal.wait(), self.cluster.state(job)), (130, "CANCELLED"))

    def test_shell_holds_several_nodes(self):
        terminal, job = self.shell("--nodes", 2)
        self.assertEqual(self.cluster.drigs("exec", job, "--node", 1, "printenv", "DRIGS_NODE").stdout, "1\n")
        terminal.type("exit\n")
        self.assertEqual(terminal.wait(), 0)
        self.cluster.wait_for_state(job, "CANCELLED")

    def test_shell_survives_an_agent_restart_and_the_loss_of_its_controller(self):
        terminal, job = self.shell("--label", "worker=worker-1")
        pid = terminal.evaluate("$$")
        worker = self.cluster.workers[0]
        worker.kill()
        worker.start()
        terminal.expect("reconnected")
        self.assertEqual(terminal.evaluate("$$"), pid)
        lines = {line: it for it in self.cluster.controllers for line in it.log.read_text().splitlines()}
        relay = lines[max(line for line in lines if line.endswith(f'"run commands in jobs" on="{job}.0"'))]
        relay.kill()
        self.addCleanup(relay.start)
        terminal.expect("reconnected")
        self.assertEqual(terminal.evaluate("$$"), pid)
        terminal.type("exit\n")
        self.assertEqual((terminal.wait(), self.cluster.state(job)), (0, "COMPLETED"))

    def test_run_follows_retries_and_returns_the_last_exit_code(self):
        script = "echo try $DRIGS_ATTEMPT; exit $((DRIGS_ATTEMPT + 2))"
        done = self.cluster.drigs("run", "--chdir", "/", "--retry", 1, "--retry-on", "exit:3", "--", "sh", "-c", script, check=False)
        self.assertEqual((done.stdout, done.returncode), ("try 2\n", 4))

    def test_run_takes_a_script_with_arguments_and_an_array(self):
        (self.cluster.cwd / "job.sh").write_text("#!/bin/sh\n#DRIGS --chdir /\necho $DRIGS_TASK_ID $1\n")
        self.assertEqual(self.cluster.drigs("run", "-a", "1-2", "job.sh", "--fast").stdout, "1 --fast\n2 --fast\n")
        self.assertIn("not found", self.cluster.error("run", "--", "no-such-program"))

    def test_run_cancels_on_ctrl_c_and_shows_the_last_output(self):
        script = "trap 'echo saved; exit' TERM; echo $DRIGS_JOB_ID; while :; do sleep 1; done"
        client = self.cluster.spawn(DRIGS, "run", "--chdir", "/", "--", "sh", "-c", script, stdout=PIPE, stderr=PIPE)
        job = int(client.stdout.readline())
        client.send_signal(signal.SIGINT)
        self.assertIn("saved", client.communicate(timeout=TIMEOUT)[0])
        self.assertEqual((client.returncode, self.cluster.state(job)), (130, "CANCELLED"))


class Outage(ClusterTest):
    def test_commands_wait_for_a_quorum_and_submit_once(self):
        cluster = self.cluster
        held = cluster.submit("--hold", "--", "sleep", 3600)
        for controller in cluster.controllers[1:]:
            controller.kill()
        wait_for("the loss of the quorum", lambda: cluster.drigs("jobs", "--request-timeout", "1s", check=False).returncode == 4)
        commands = (["run"], ["shell"], ["exec", held])
        terminals = [Terminal(cluster, *words, "--request-timeout", "5s", "--", "echo", "hello") for words in commands]
        for terminal in terminals:
            terminal.expect("retrying for 10 minutes")
        for controller in cluster.controllers[1:]:
            controller.start()
        cluster.drigs("release", held, "--request-timeout", "2m")
        for terminal in terminals:
            terminal.expect("hello\r\n")
            self.assertEqual(terminal.wait(), 0)
        self.assertEqual(cluster.submit("--", "true"), held + 3)

    def test_a_wrong_address_is_not_retried(self):
        done = self.cluster.drigs("run", "-H", "127.0.0.1:7070", "--request-timeout", "1s", "--", "true", check=False)
        self.assertEqual(done.returncode, 4)


class OverIpv6(ClusterTest):
    options = {"controllers": 0, "workers": 0}

    def test_shell(self):
        flags = "--listen [::1]:7070 --http [::1]:8000 --data-dir six --gpus none --run-as agent"
        self.cluster.spawn(DRIGS, "server", *flags.split(), stdout=DEVNULL, stderr=DEVNULL)
        self.cluster.env["DRIGS_CONTROLLERS"] = "[::1]:7070"
        wait_for("a job to run", lambda: self.cluster.drigs("run", "--", "true", check=False).returncode == 0)
        terminal = Terminal(self.cluster, "shell", "--", "echo", "hello")
        terminal.expect("hello\r\n")
        self.assertEqual(terminal.wait(), 0)

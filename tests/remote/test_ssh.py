"""OpenSSH's clients and rsync against jobs on a worker behind NAT, and `drigs shell --idle-timeout`."""

import contextlib
import os
import socket
import subprocess
import time
from pathlib import Path
from subprocess import DEVNULL, PIPE

from cluster import ClusterTest
from docker_worker import add_docker_worker
from drigs_testing import TIMEOUT, wait_for
from terminal import Terminal, is_running
from test_exec import unique_duration

# Answers with the size of a request once that has ended, or endlessly if the request is empty. Listens on a port and a Unix socket.
COUNTER = """import socket, sys, threading
def answer(client):
    size = len(client.makefile("rb").read())
    try:
        while not size:
            client.sendall(b"x" * 65536)
        client.sendall(b"%d" % size)
    except OSError:
        print("peer gone", flush=True)
    client.close()
def serve(server):
    while True:
        threading.Thread(target=answer, args=[server.accept()[0]]).start()
for server in socket.create_server(("127.0.0.1", 9000)), socket.create_server("/var/tmp/counter", family=socket.AF_UNIX):
    threading.Thread(target=serve, args=[server]).start()
print("listening", flush=True)"""


def connect(port):
    """Connects to a local port of `ssh`, once that listens."""

    def attempt():
        with contextlib.suppress(ConnectionRefusedError):
            return socket.create_connection(("127.0.0.1", port), TIMEOUT)

    return wait_for("ssh to listen", attempt)


class SshTest(ClusterTest):
    options = {"controllers": 1, "run_as": "same-name", "worker_args": ["--gpus", "simulated:2xT4"]}

    @classmethod
    def prepare(cls, *flags):
        cls.flags, cls.token, cls.config = flags, cls.cluster.token("daemon"), cls.cluster.cwd / "config"
        cls.config.write_text(cls.cluster.drigs("ssh-config").stdout)
        cls.ssh = ["ssh", "-F", cls.config]
        cls.job = cls.submit("-e", "COLOUR=blue")
        cls.host = f"{cls.job}.drigs"

    @classmethod
    def submit(cls, *flags, command=("sleep", 3600)):
        return cls.cluster.submit(*cls.flags, *flags, "--", *command, token=cls.token)

    def sh(self, line, *flags, host=None, **options):
        return self.cluster.run(*self.ssh, *flags, host or self.host, line, **options)

    def local(self, script, **options):
        """Runs a script on the client, in which `ssh`, `scp`, `sftp` and `rsync` use the printed entry, and `$H` is the job."""
        aliases = "".join(f'{name}() {{ command {name} -F {self.config} "$@"; }}\n' for name in ("ssh", "scp", "sftp"))
        env = {"H": self.host, "RSYNC_RSH": f"ssh -F {self.config}"}
        return self.cluster.run("bash", "-ec", aliases + script, env=env, **options)

    def shell_with_timeout(self, *command):
        return Terminal(self.cluster, "shell", *self.flags, "--idle-timeout", "2s", "--", *command, env={"DRIGS_TOKEN": self.token})

    def start(self, *args, **options):
        client = self.cluster.spawn(*self.ssh, *args, **{"stdin": DEVNULL, "stdout": PIPE, "stderr": PIPE, **options})
        self.addCleanup(client.terminate)
        return client


class CommonTests:
    """Behaviour that is the same with and without a container."""

    uses_docker = False

    def test_user_environment_streams_and_exit_codes(self):
        """tailscale/tailscale#6054: every failure became exit code 1."""
        done = self.sh("cat; echo $(id -u) $COLOUR; echo oops >&2; exit 7", input="in\n", check=False, token=self.token)
        self.assertEqual((done.stdout, done.stderr, done.returncode), ("in\n1 blue\n", "oops\n", 7))
        self.assertEqual([self.sh(line, check=False).returncode for line in ("no-such-program", "kill -9 $$")], [127, 137])

    def test_a_script_on_stdin_runs_in_a_shell_as_editors_expect(self):
        self.assertEqual(self.cluster.run(*self.ssh, "-T", self.host, input="echo $COLOUR\n").stdout, "blue\n")

    def test_large_streams_arrive_whole_across_key_exchanges(self):
        """tailscale/tailscale#7601: output was cut off at exit. Eugeny/russh#571: a transfer in both directions deadlocked."""
        data = os.urandom(9 << 20)
        self.assertTrue(self.sh("cat", "-oRekeyLimit=3M", input=data, text=False).stdout == data)
        self.assertEqual(self.sh("head -c 3", input=data, text=False).stdout, data[:3])

    def test_terminal_with_resize_and_ctrl_c(self):
        terminal = Terminal(self.cluster, "ssh", self.job)
        if self.uses_docker:
            # moby/moby#35407: Docker 20.10 sets the size only after the command has started.
            wait_for("the first size", lambda: terminal.evaluate("$(stty size)") == "30 100")
        self.assertEqual(terminal.evaluate("$TERM $(stty size) $COLOUR"), "vt100 30 100 blue")
        terminal.resize(41, 133)
        wait_for("the new size", lambda: terminal.evaluate("$(stty size)") == "41 133")
        seconds = unique_duration()
        terminal.type(f"/bin/sleep {seconds}\n")
        wait_for("sleep to start", lambda: is_running("/bin/sleep", seconds))
        terminal.type("\x03")
        terminal.expect("^C")
        terminal.type("exit $(($? + 1))\n")
        self.assertEqual(terminal.wait(), 131)

    def test_a_disconnect_hangs_up_the_command_and_daemons_end_with_the_job(self):
        """openssh-rust/openssh#87: commands outlived their client. microsoft/vscode-remote-release#3096: tmux must survive."""
        job, command, daemon = self.submit(), unique_duration(), unique_duration()
        client = self.start(f"{job}.drigs", f"/bin/sleep {daemon} >/dev/null 2>&1 & exec /bin/sleep {command}")
        idle = self.start(f"{job}.drigs", "echo ready; exec sleep 3600")
        wait_for("the processes", lambda: is_running("/bin/sleep", command) and is_running("/bin/sleep", daemon))
        self.assertEqual(idle.stdout.readline(), "ready\n")
        client.kill()
        wait_for("the command to end", lambda: not is_running("/bin/sleep", command))
        self.sh("true", host=f"{job}.drigs")
        self.assertTrue(is_running("/bin/sleep", daemon))
        self.cluster.drigs("cancel", job)
        self.cluster.wait_for_state(job, "CANCELLED")
        self.assertFalse(is_running("/bin/sleep", daemon))
        self.assertNotEqual(idle.wait(TIMEOUT), 0)

    def test_an_idle_shell_ends_but_not_while_a_foreground_program_runs(self):
        """codenvy/codenvy#2537: a workspace was stopped while a program ran in it."""
        terminal = self.shell_with_timeout("sh")
        terminal.type("/bin/sleep 3; echo job$((1 + 1))=$DRIGS_JOB_ID.\n")
        terminal.expect("job2=")
        job = terminal.expect(".")
        terminal.expect("it was idle")
        self.assertEqual((terminal.wait(), self.cluster.state(job)), (129, "FAILED"))


class Native(CommonTests, SshTest):
    @classmethod
    def setUpClass(cls):
        super().setUpClass()
        (cls.cluster.cwd / "project").mkdir()
        (cls.cluster.cwd / "project/note").write_text("hello")
        cls.prepare("--files", "project")
        cls.counter = cls.submit(command=("python3", "-c", COUNTER))

    def test_same_cgroup_directory_venv_and_gpus_as_the_job(self):
        """skypilot-org/skypilot#10406: SSH sessions lost CUDA_VISIBLE_DEVICES."""
        venv = self.cluster.workers[0].dir / "venv"
        subprocess.run(["python3", "-m", "venv", "--without-pip", venv], check=True, env=self.cluster.env)
        describe = "id; pwd; umask; cat /proc/self/cgroup; env | grep -Ev '^(SHELL|SHLVL|_)=' | sort; command -v python"
        command = ["-G", 1, "--", "bash", "-c", f"{describe}; sleep 3600"]
        job = self.cluster.submit(*self.flags, *command, token=self.token, env={"VIRTUAL_ENV": str(venv)})
        self.cluster.wait_for_output(job, f"{venv}/bin/python\n")
        seen = self.sh(describe, "-oSetEnv=LANG=other", host=f"{job}.drigs").stdout
        self.assertEqual(seen, self.cluster.drigs("logs", job).stdout)
        self.assertRegex(seen, "CUDA_VISIBLE_DEVICES=.")
        server = self.sh("grep ^Uid /proc/$PPID/status; cat /proc/$PPID/comm; cmp /proc/{$PPID,self}/cgroup").stdout
        self.assertEqual(server.split(), ["Uid:", "1", "1", "1", "1", "drigs-ssh"])

    def test_each_direction_ends_on_its_own(self):
        client = self.start(self.host, "echo first; exec >&- 2>&-; read code; exit $code", stdin=PIPE)
        self.assertEqual(client.stdout.read(), "first\n")
        print(9, file=client.stdin, flush=True)
        self.assertEqual(client.wait(TIMEOUT), 9)
        self.assertEqual(self.sh("(sleep 1.5; echo late) & echo early").stdout, "early\nlate\n")

    def test_a_terminal_delivers_all_output_and_ends_with_its_command(self):
        done = self.sh("trap '' HUP; sleep 3600 & seq 50000", "-tt")
        self.assertEqual(done.stdout.split(), [str(number) for number in range(1, 50001)])

    def test_scp_and_rsync_copy_trees_in_both_directions(self):
        """coder/coder#11786, tailscale/tailscale#8592: scp exited with 1 after a complete transfer."""
        done = self.local("""mkdir -p 'in/a b/empty'; head -c 3M /dev/urandom >in/weights; touch in/é; echo x >in/script
            chmod 444 in/weights; chmod 751 in/script; find in -exec touch -d 2020-02-02 {} +
            list() { (cd $1; find . -mindepth 1 -printf '%p %y %m %T@\\n' | sort); }
            scp -rp in $H:copied; scp -rp $H:copied by-scp; rsync -a in/ $H:synced/; rsync -a $H:synced/ by-rsync/
            for copy in by-scp by-rsync; do diff -r in $copy; diff <(list in) <(list $copy); done
            scp $H:project/note in/script; scp in/script $H:copied/weights.txt; scp -O $H:copied/weights.txt legacy; cat legacy
            ssh $H stat -c %u copied/weights""")
        self.assertEqual((done.stdout, done.stderr), ("hello1\n", ""))

    def test_sftp_commands_and_errors(self):
        commands = ["mkdir d", "put project/note d/a", "ln -s a d/link", "ln d/a d/hard", "put -f config d/b", "rename d/b d/c"]
        commands += ["chmod 600 d/a", "rm d/c", "df", "ls -l d"]
        listing = self.cluster.run("sftp", "-F", self.config, "-b-", self.host, input="\n".join(commands)).stdout
        self.assertRegex(listing, r"(?s)\n-rw------- .* 5 .*a\n.*\nlrwxrwxrwx .*link\n")
        self.assertEqual(self.sh("readlink d/link; stat -c %h d/a; ls d").stdout.split(), ["a", "2", "a", "hard", "link"])
        done = self.local("ssh $H 'mkdir many; touch many/{1..250}'; echo ls -1 many | sftp -b- $H | grep -c many/")
        self.assertEqual(done.stdout, "250\n")
        for script, error in (
            ("scp $H:missing .", "No such file"),
            ("scp $H:/etc/shadow .", "Permission denied"),
            ("touch $'\\xff'; scp $'\\xff' $H:", "not UTF-8; copy it with rsync"),
        ):
            done = self.local(script, check=False, errors="replace")
            self.assertEqual(done.returncode, 1)
            self.assertIn(error, done.stderr)

    def test_forwarding_passes_the_end_of_each_direction(self):
        """VoltiusApp/voltius#276, microsoft/vscode-remote-release#3561: closed connections stayed open at the other end."""
        self.cluster.wait_for_output(self.counter, "listening")
        self.start("-N", "-L9001:localhost:9000", "-L9002:/var/tmp/counter", "-L9003:localhost:9", self.host)
        for port in 9001, 9002:
            with connect(port) as client, client.makefile("rb") as answer:
                client.sendall(bytes(3_000_000))
                client.shutdown(socket.SHUT_WR)
                self.assertEqual(answer.read(), b"3000000")
        with connect(9003) as client:
            self.assertEqual(client.recv(1), b"")
        with connect(9001) as client:
            client.shutdown(socket.SHUT_WR)
            self.assertEqual(client.recv(1), b"x")
        self.cluster.wait_for_output(self.counter, "peer gone")

    def test_socks_reaches_a_server_that_a_session_started(self):
        self.sh("python3 -m http.server --bind 127.0.0.1 9010 >/dev/null 2>&1 &")
        self.start("-N", "-D9011", self.host)
        curl = ["curl", "-s", "--socks5-hostname", "127.0.0.1:9011", "localhost:9010/project/note"]
        wait_for("the page", lambda: self.cluster.run(*curl, check=False).stdout == "hello")

    def test_stalled_sessions_of_a_shared_connection_are_bounded_and_block_no_other(self):
        """Eugeny/russh#392, Eugeny/russh#725: data for a slow reader piled up in memory."""
        shared = ["-S", self.cluster.cwd / "master"]
        self.start(*shared, "-MN", self.host)
        wait_for("the master", shared[1].exists)
        with open("/dev/zero") as endless:
            pid = self.start(*shared, self.host, "echo $$; exec yes", stdin=endless).stdout.readline().strip()
        counters = Path(f"/proc/{pid}/io")
        self.assertEqual(self.sh("head -c 9M /dev/zero", *shared).stdout, "\0" * (9 << 20))
        self.assertEqual(self.sh("echo $PPID", *shared).stdout, self.sh(f"cut -d' ' -f4 /proc/{pid}/stat").stdout)
        self.assertLess(int(counters.read_text().split()[3]), 4 << 20)

    def test_a_session_says_that_its_job_ended(self):
        job = self.submit(command=("sh", "-c", "until [ -e done ]; do sleep 0.1; done"))
        done = self.sh("touch done; sleep 3600", host=f"{job}.drigs", check=False)
        self.assertEqual(done.returncode, 255)
        self.assertIn("the job ended", done.stderr)

    def test_refusals_reach_the_user(self):
        """proxytunnel/proxytunnel#7: ssh showed only "Connection closed". openssh/openssh-portable#105: it discards the proxy's stderr."""
        persist = ["-oControlMaster=auto", "-oControlPersist=1", f"-oControlPath={self.cluster.cwd}/refused"]
        other = self.cluster.token("bin")
        denied = self.cluster.error("exec", self.job, "true", token=other).strip()
        for flags in [], persist:
            done = self.sh("true", *flags, token=other, check=False)
            self.assertEqual((done.returncode, done.stderr.count(denied)), (255, 1), done.stderr)
        for host, error in ("9999.drigs", "9999"), ("gpu.drigs", "names no job"), (f"{self.job}.node1.drigs", "node"):
            self.assertRegex(self.sh("true", host=host, check=False).stderr, f"drigs: .*{error}")
        self.assertIn("only -L and -D", self.sh("true", "-R9020:localhost:9020").stderr)
        self.assertIn("not UTF-8", self.sh("echo \udcff", check=False).stderr)
        self.assertIn("install OpenSSH", self.cluster.error("ssh", self.job, env={"PATH": "/nowhere"}))

    def test_drigs_ssh_passes_on_its_flags_and_options(self):
        (self.cluster.cwd / "token").write_text(self.token)
        flags = ["-H", self.cluster.controllers[0].address, "--token-file", "token"]
        wrong = {"DRIGS_CONTROLLERS": "127.0.0.1:9", "DRIGS_TOKEN": "wrong"}
        done = self.cluster.drigs(*flags, "ssh", f"{self.job}.0", "-T", "echo", "-n", "$COLOUR", env=wrong)
        self.assertEqual((done.stdout, done.stderr), ("blue", ""))

    def test_sessions_and_cpu_use_keep_a_shell_from_being_idle(self):
        """skypilot-org/skypilot#6292, coder/coder#3191: machines were stopped under a connected editor."""
        self.assertIn("at least 2s", self.cluster.error("shell", "--idle-timeout", "1s"))
        script = "echo job=$DRIGS_JOB_ID.; until [ -e connected ]; do :; done; exec sleep 3600"
        terminal = self.shell_with_timeout("sh", "-c", script)
        terminal.expect("job=")
        job = terminal.expect(".")
        time.sleep(3)
        self.sh("touch connected; sleep 3", host=f"{job}.drigs")
        terminal.expect("it was idle")
        self.assertEqual(terminal.wait(), 129)


class UsersSettings(SshTest):
    @classmethod
    def setUpClass(cls):
        super().setUpClass()
        cls.cluster.workers[0].shell("install -d -o daemon /var/tmp/home /var/tmp/work")
        cls.prepare("-e", "HOME=/var/tmp/home", "--chdir", "/var/tmp/work")
        cls.config.write_text("Host *\nStrictHostKeyChecking yes\nControlMaster auto\nControlPersist 20\nControlPath ./shared\n")
        script = "export HOME=$PWD; mkdir .ssh; ln -s ../config .ssh; drigs ssh-config --install; drigs ssh-config --install"
        cls.cluster.run("sh", "-ec", script)

    def test_the_entry_is_included_once_and_the_rest_stays(self):
        self.assertRegex(self.config.read_text(), r"\AInclude .*\nHost \*\nStrict")

    def test_all_programs_agree_on_home_and_on_relative_paths(self):
        script = """ssh $H true; touch a b c d; scp a $H:~/; rsync b $H:~/; scp c $H:; rsync d $H:; scp me@$H:~/b back
            ssh $H 'echo ~/* *'"""
        self.assertEqual(self.local(script).stdout, "/var/tmp/home/a /var/tmp/home/b c d\n")

    def test_a_shared_connection_gets_an_exit_code_that_follows_the_end_of_the_output(self):
        self.assertEqual(self.sh("exec >&- 2>&-; sleep 0.5; exit 3", input="", check=False).returncode, 3)


class Container(SshTest):
    """`extended/test_ssh_with_features.py` runs the common tests in a container."""

    options = {**SshTest.options, "workers": 0}

    @classmethod
    def setUpClass(cls):
        super().setUpClass()
        cls.cluster.wait_for_worker(add_docker_worker(cls.cluster))
        cls.prepare("--container", "small")

    def test_files_are_the_containers_or_refused(self):
        self.assertEqual(self.sh("id -u; ls /.dockerenv").stdout, "1\n/.dockerenv\n")
        self.assertIn("add the package openssh-sftp-server", self.local("scp $H:/etc/passwd .", check=False).stderr)
        self.assertFalse((self.cluster.cwd / "passwd").exists())

    def test_forwarding_reaches_only_the_containers_ports(self):
        self.sh("echo hello >~/note; httpd -p 127.0.0.1:9030 -h ~")
        request = {"input": "GET /note HTTP/1.0\r\n\r\n", "check": False}
        self.assertIn("hello", self.cluster.run(*self.ssh, "-Wlocalhost:9030", self.host, **request).stdout)
        controller = self.cluster.controllers[0].host
        self.assertIn("only to its own TCP ports", self.cluster.run(*self.ssh, f"-W{controller}:8000", self.host, **request).stderr)
        with socket.create_server(("127.0.0.1", 9031)):
            self.assertEqual(self.cluster.run(*self.ssh, "-Wlocalhost:9031", self.host, **request).returncode, 255)

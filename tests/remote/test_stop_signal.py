"""A program that handles the stop signal gets it once, keeps its child processes, and has the whole grace period."""

import shlex
import shutil
from pathlib import Path

from cluster import ClusterTest

RUN = "python3 stopped_program.py"
HELPERS = ["fork", "spawn", "forkserver", "plain", "service", "rank"]
LAUNCHERS = [
    *(f"{RUN} launch {style} {{}}" for style in ("group", "tree", "pidfd", "late", "silent")),
    f"{RUN} spawn {{}}",
    "timeout -k 1 600 {}",
    f"timeout -k 1 600 {RUN} launch group {RUN} spawn {{}}",
]
SCRIPTS = [
    "trap : EXIT; {}; :",
    "trap : TERM; {} | tee log",
    "trap wait TERM; {} & wait",
    "trap 'kill $!' TERM; {} & wait; wait",
    "trap 'kill $!; exit' TERM; {} & wait",
    """trap 'sh -c "kill $!"' TERM; {} & wait; wait""",
    "trap 'trap - TERM; kill 0' TERM; {} > >(tee log) & wait",
]
THREADED = """python3 -c 'import signal, sys, threading, time
signal.signal(signal.SIGTERM, lambda *_: sys.exit("saved 1"))
for _ in range(30): threading.Thread(target=time.sleep, args=[600], daemon=True).start()
threading.Timer(0.2, print, ["ready"]).start()
time.sleep(600)'"""
# As Lightning does, the first rank starts the second, and passes the signal on. With `waits`, it first needs an answer from it.
RANKS = """import os, signal, subprocess, sys, time
signals = []
signal.signal(signal.SIGTERM, lambda *_: signals.append(1))
if "RANK_1" in os.environ:
    print(flush=True)
    print(input(), flush=True)
else:
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "bufsize": 0}
    second = subprocess.Popen([sys.executable, *sys.argv], env={**os.environ, "RANK_1": ""}, **pipes)
    second.stdout.readline()
    print("ready", flush=True)
while not signals:
    time.sleep(0.01)
if "RANK_1" in os.environ:
    time.sleep(1)
    sys.exit(f"saved {len(signals)}")
if sys.argv[1] != "waits":
    second.terminate()
second.stdin.write(b"\\n")
second.stdout.readline()
if sys.argv[1] == "waits":
    second.terminate()
second.wait()
"""


class StopTest(ClusterTest):
    def cancel(self, scripts, *flags):
        shutil.copy(Path(__file__).with_name("stopped_program.py"), self.cluster.cwd)
        flags = ["-c", "0.01", "--grace", "1h", "--files", "stopped_program.py", *flags]
        jobs = {script: self.cluster.submit(*flags, "--", "bash", "-c", script) for script in scripts}
        for job in jobs.values():
            self.cluster.wait_for_output(job, "ready")
            self.cluster.drigs("cancel", job)
        for job in jobs.values():
            self.cluster.wait_for_state(job, "CANCELLED")
        return jobs

    def check(self, scripts, expected="saved 1\n"):
        for script, job in self.cancel(scripts).items():
            self.assertIn(expected, self.cluster.drigs("logs", job).stdout.replace("..", ""), script)


class StopSignal(StopTest):
    options = {"controllers": 1, "run_as": "daemon"}

    def test_a_trainer_keeps_its_helpers(self):
        """https://github.com/KempnerInstitute/KempnerForge/issues/177, https://github.com/allenai/olmoearth_pretrain/pull/604."""
        self.check(f"{wrapper} {RUN} train {it}" for it in HELPERS for wrapper in ("", f"{RUN} launch tree"))

    def test_a_launcher_neither_ends_the_loaders_nor_cuts_the_save_short(self):
        """https://github.com/pytorch/pytorch/issues/119856, https://github.com/pytorch/pytorch/issues/68258."""
        self.check(it.format(f"{RUN} train fork") for it in LAUNCHERS)

    def test_the_signal_arrives_once_whatever_a_trap_does(self):
        """A second signal can kill a program that has reset its handler: https://github.com/ai2cm/ace/pull/1425."""
        self.check(it.format(f"{RUN} train fork") for it in SCRIPTS)

    def test_a_rank_that_the_first_has_started_continues_and_gets_the_signal_once(self):
        self.check(f"echo {shlex.quote(RANKS)} >ranks.py; python3 ranks.py {it}" for it in ("forwards", "waits"))

    def test_the_signal_interrupts_the_main_thread(self):
        self.check(it.format(THREADED) for it in ["{}", *SCRIPTS])

    def test_a_trap_can_save(self):
        polls = "(echo ready; until [ -e stop ]; do sleep 0.1; done; sleep 4; echo saved 1)"
        self.check(["trap 'echo saved 1' TERM; sh -c 'echo ready; exec sleep 600'", f"trap 'touch stop; wait' TERM; {polls} & wait"])

    def test_a_program_that_gets_no_signal_is_named(self):
        self.check([f"trap 'sleep 17; exit' TERM; {RUN} train fork & wait"], "pass the signal on to it")

    def test_a_held_launcher_is_killed_after_the_grace_period(self):
        script = "trap : TERM; echo ready; while :; do sleep 1; done"
        job = self.cluster.submit("--grace", "3s", "--", "timeout", "-k", 1, 600, "sh", "-c", script)
        self.cluster.wait_for_output(job, "ready")
        self.cluster.drigs("cancel", job)
        self.cluster.wait_for_state(job, "CANCELLED")

    def test_a_file_that_a_forwarded_signal_cuts_is_not_stored(self):
        """With `/bin/true`, the stop usually finds the writer starting a command, for which a shell blocks all signals."""
        writer = "exec 3>$DRIGS_CHECKPOINT_DIR/model.bin; echo ready; while :; do echo >&3; {}; done"
        for command in "sleep 0.1", "/bin/true", "/bin/true":
            script = f"trap 'sleep 0.5; kill $!; exit 143' TERM; sh -c '{writer.format(command)}' & wait"
            [job] = self.cancel([script], "--checkpoint-sync").values()
            self.assertIn("seems unfinished", self.cluster.drigs("logs", job).stdout, command)
            self.assertNotIn("model.bin", self.cluster.drigs("artifacts", "--checkpoint", job).stdout, command)

    def test_a_closed_save_is_stored_whatever_the_exit_code(self):
        for code in 1, 128, 255:
            script = f"yes | head -c 2M >$DRIGS_CHECKPOINT_DIR/last.pkl; exit {code}"
            job = self.cluster.submit("--checkpoint-sync", "--", "sh", "-c", script)
            self.cluster.wait_for_state(job, "FAILED")
            self.assertEqual(len(self.cluster.drigs("cp", "--checkpoint", f"{job}:last.pkl", "-").stdout), 2 << 20)


class WithoutTracing(StopTest):
    """The worker lacks CAP_SYS_PTRACE, as in a container with default rights."""

    options = {"controllers": 1, "workers": 0, "run_as": "daemon"}

    @classmethod
    def setUpClass(cls):
        super().setUpClass()
        worker = cls.cluster.add_worker(start=False)
        worker.program, worker.args = "setpriv", ["--bounding-set=-sys_ptrace", worker.program, *worker.args]
        worker.start()
        cls.cluster.wait_for_worker(worker)

    def test_a_trainer_keeps_its_helpers(self):
        self.check(f"{RUN} train {it}" for it in HELPERS)

    def test_the_signal_arrives_once_whatever_a_trap_does(self):
        # A signal for the whole process group reaches the loaders too.
        scripts = [*(it for it in SCRIPTS if "kill 0" not in it), "{} 2>&1 | tee log", f"{RUN} spawn {{}}"]
        self.check(it.format(f"{RUN} train fork") for it in scripts)
        self.check([f"trap : TERM; {RUN} train fork; :"], "cannot trace `bash`")

    def test_processes_that_cannot_be_inspected(self):
        """The kernel hides the details of a process whose program its user cannot read."""
        self.cluster.workers[0].shell("install -m 711 /bin/bash /bin/cat /var/tmp")
        self.check([f"exec /var/tmp/bash -c 'trap : TERM; {RUN} train fork; :'"])
        program = """import signal, sys, time
signal.signal(signal.SIGTERM, lambda *_: (time.sleep(1), print("saving"), sys.exit("saved 1")))
print("ready"); time.sleep(600)"""
        self.check([f"python3 -c '{program}' 2>&1 | /var/tmp/cat"])

    def test_torchrun_is_told_a_longer_grace_period(self):
        """https://github.com/pytorch/pytorch/pull/172596."""
        self.check(["echo ready $TORCH_ELASTIC_SHUTDOWN_TIMEOUT; sleep 600"], "ready 3600\n")

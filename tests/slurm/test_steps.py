"""`srun` and `salloc`: tasks, their input and output, signals, concurrent steps, and steps that outlive outages."""

import hashlib
import os
import signal
import subprocess
import sys
import time
import unittest
from pathlib import Path

from drigs_testing import TIMEOUT, wait_for
from harness import NODES, SlurmCluster, SlurmTest

# The harness adds the directory of these modules to the search path.
from docker_worker import add_docker_worker  # isort: skip
from terminal import Terminal  # isort: skip

# Defines the shell function `await FILE...`, also for tasks that run Bash.
AWAIT = 'await() { for file; do until [ -e "$file" ]; do sleep 0.05; done; done; }; export -f await\n'
# A task that records its process id, and then runs until it is killed.
SLEEPER = "echo $$ >pid.$SLURM_PROCID.new; mv pid.$SLURM_PROCID.new pid.$SLURM_PROCID; exec sleep 3600"
# A client that asks its node for the list of nodes without acknowledging any answer, until the node disconnects.
UNACKNOWLEDGING_CLIENT = """
import json, os, socket, struct, uuid
node = socket.socket(socket.AF_UNIX)
node.connect("\\0" + os.environ["DRIGS_STEP_SOCKET"])
if not node.recv(5):
    raise SystemExit("refused")
def send(kind, payload):
    node.sendall(struct.pack(">BI", kind, len(payload)) + payload)
send(1, json.dumps({"step": {"id": str(uuid.uuid4())}}).encode())
try:
    for number in range(500_000):
        send(10, struct.pack(">Q", number) + b'{"kind":"list_nodes"}\\n')
except ConnectionError:
    print("disconnected")
"""


class StepTest(SlurmTest):
    def batch(self, options, script, **others):
        return self.cluster.batch(*options.split(), script=AWAIT + script, **others).splitlines()

    def submit(self, options, script):
        return self.cluster.sbatch("-o", "out", *options.split(), script=AWAIT + script)

    def wait_for_files(self, *names):
        for name in names:
            self.cluster.wait_for_text(name)

    def touch(self, name):
        (self.cluster.cwd / name).touch()

    def wait_until_sleepers_end(self, count):
        for task in range(count):
            process = Path("/proc", self.cluster.read(f"pid.{task}").strip(), "stat")
            wait_for(f"task {task} to end", lambda process=process: not process.exists())

    def last_job(self):
        return max(job["job_id"] for job in self.cluster.json("jobs", "--all"))


class InJob(StepTest):
    options = {"controllers": 1, "tls": "default"}

    def test_tasks_get_ranks_and_the_environment_of_srun(self):
        script = """
            export ADDED='a b=c'; unset REMOVED; mkdir sub; cd sub; umask 027
            srun -l sh -c 'echo $(hostname) $SLURM_NODEID.$SLURM_LOCALID $SLURM_STEP_ID $ADDED [$REMOVED] ${PWD##*/} $(umask)' | sort
            srun -n1 --export=X=1 --cpu-bind=cores --mpi=none sh -c 'echo $SLURM_STEP_ID $X [$ADDED]'
            srun -n1 -w worker-2 srun --overlap -n1 -w worker-1 hostname"""
        expected = [f"{task}: worker-{task // 2 + 1} {task // 2}.{task % 2} 0 a b=c [] sub 0027" for task in range(4)]
        self.assertEqual(self.batch("-N2 --ntasks-per-node=2", script, env={"REMOVED": "1"}), [*expected, "1 1 []", "worker-1"])

    def test_large_input_reaches_every_task_and_lines_do_not_mix(self):
        data = os.urandom(3 << 20)
        (self.cluster.cwd / "in").write_bytes(data)
        script = """
            srun sha256sum <in; srun -i3 -l wc -c <in | sort; srun -n1 -w worker-2 -u -i in cat | sha256sum
            srun true <in
            srun sh -c 'for _ in $(seq 200); do printf $SLURM_PROCID; printf $SLURM_PROCID; echo; done' | sort | uniq -c | xargs
            srun yes | head -1; echo ${PIPESTATUS[0]}"""
        digest = f"{hashlib.sha256(data).hexdigest()}  -"
        sizes = ["0: 0", "1: 0", "2: 0", f"3: {len(data)}"]
        self.assertEqual(self.batch("-N2 -n4", script), [*[digest] * 4, *sizes, digest, "200 00 200 11 200 22 200 33", "y", "141"])

    def test_files(self):
        script = """
            echo old | tee joined node-0 node-1 task-0 >/dev/null; echo first >in-0; echo second >in-1
            srun -o joined -e 'err-%2t' sh -c 'echo out; echo err >&2'
            srun -o 'node-%n' printenv SLURM_NODEID
            srun -n2 -o 'task-%t' --open-mode=append -i 'in-%t' cat
            srun -n2 -l -o 'label-%t' printf text
            srun -o 2 printenv SLURM_PROCID; srun -o none echo lost
            srun -n1 -o missing/file true 2>&1 | grep -c 'cannot open the output file'"""
        self.assertEqual(self.batch("-N2 -n4", script), ["2", "1"])
        files = {"joined": "out\n" * 4, "err-03": "err\n", "node-0": "0\n0\n", "node-1": "1\n1\n", "task-0": "old\nfirst\n"}
        files |= {"task-1": "second\n", "label-1": "1: text\n"}
        self.assertEqual({name: self.cluster.read(name) for name in files}, files)

    def test_unbuffered_output_arrives_while_the_task_runs(self):
        # Without a terminal, `tr` would keep its output until its input ends.
        script = """
            srun -u bash -c '{ echo abc; await go; } | tr a x' >seen &
            until grep -qs xbc seen; do sleep 0.05; done; touch go; wait $!"""
        self.assertEqual(self.batch("-n1", script), [])

    def test_exit_codes_and_stopping_the_remaining_tasks(self):
        script = """
            exec 2>errors
            srun sh -c 'exit $((3 - SLURM_PROCID))'; echo $?
            srun sh -c 'kill -SEGV $$'; echo $?
            srun no-such-program; echo $?
            srun -K sh -c '[ $SLURM_PROCID = 0 ] || exit 5; exec sleep 3600'; echo $?
            srun --wait=1 sh -c '[ $SLURM_PROCID = 0 ] || exec sleep 3600'; echo $?
            srun sh -c 'sleep 3600 & echo $! >pid.$SLURM_PROCID'; echo $?"""
        self.assertEqual(self.batch("-N2", script), ["3", "139", "2", "5", "143", "0"])
        self.wait_until_sleepers_end(2)
        self.assertIn("srun: error: worker-2: task 1: Exited with exit code 2\n", self.cluster.read("errors"))
        self.assertIn("execve(): no-such-program: No such file", self.cluster.read("errors"))

    def test_requests_that_cannot_be_met_are_refused(self):
        for options, message in [
            ("-n3", "More processors requested than permitted"),
            ("--gpus=1", "the job has 0 GPUs on each node"),
            ("-N2", "Only allocated 1 nodes asked for 2"),
            ("-w elsewhere", "`elsewhere` is not one of the job's nodes"),
            ('-w "$UNSET"', "Hostlist is empty"),
            ("-o 7", "the last task is 1"),
            ("--mpi=pmix", "use --mpi=none"),
            ("--container-image=other", "needs Apptainer, which this worker lacks"),
            ("-O -n600", "at most 512 tasks"),
        ]:
            with self.subTest(options):
                self.assertIn(message, self.batch("-N1 -n2", f"! srun {options} true")[0])

    def test_a_step_of_an_exclusive_job_gets_the_gpus_that_the_job_requested(self) -> None:
        show = "printenv CUDA_VISIBLE_DEVICES"
        script = f"{show}; srun {show}; srun --gpus=2 {show}; srun srun --overlap {show}"
        self.assertEqual(self.batch("--exclusive --gpus-per-node=1", script), ["0,1", "0", "0,1", "0"])
        self.assertEqual(self.cluster.out("srun", "--exclusive", "--gpus=1", *show.split()), "0")

    def test_concurrent_steps_get_their_own_resources_or_wait(self):
        script = """
            for step in a b; do
                srun -n1 --gpus=1 --exact bash -c "echo \\$CUDA_VISIBLE_DEVICES >$step; await go" &
            done
            await a b
            srun -n1 --overlap printenv CUDA_VISIBLE_DEVICES
            srun -n1 --gpus=1 --exact -I true 2>/dev/null || echo busy
            srun -n1 --gpus=2 --exclusive ls go 2>waiting &
            until grep -qs 'temporarily disabled' waiting; do sleep 0.05; done
            touch go; wait; sort a b
            for step in $(seq 20); do srun -Q -n1 --exact --gres=none printenv SLURM_STEP_ID & done | sort -n | xargs"""
        ids = " ".join(map(str, range(4, 24)))
        self.assertEqual(self.batch("-N1 -n4 --gres=gpu:2", script), ["0,1", "busy", "go", "0", "1", ids])

    def test_signals_reach_the_tasks(self):
        task = """trap "touch usr1.$SLURM_PROCID" USR1; trap "touch usr2.$SLURM_PROCID" USR2; trap "exit 9" TERM
            touch up.$SLURM_PROCID; await never"""
        script = f"""
            trap 'touch script' USR1; trap 'echo wrong' USR2
            srun -Q bash -c '{task}' 2>/dev/null &
            await up.0 up.1; kill -USR1 $!; await usr1.0 usr1.1
            scancel --signal=USR2 $SLURM_JOB_ID; await usr2.0 usr2.1
            test ! -e script && scancel --batch --signal=USR1 $SLURM_JOB_ID; await script
            kill $!; wait $!; echo $?"""
        self.assertEqual(self.batch("-N2", script), ["9"])

    def test_a_program_below_a_tasks_script_gets_the_grace_period(self):
        program = r"trap \"sleep 3; touch saved.$SLURM_PROCID; exit\" TERM; touch up.$SLURM_PROCID; await never"
        job = self.submit("-N2", f"""srun bash -c 'bash -c "{program}"; echo done'""")
        self.wait_for_files("up.0", "up.1")
        self.cluster.drigs("cancel", job)
        self.wait_for_files("saved.0", "saved.1")

    def test_a_tasks_launcher_cannot_shorten_the_grace_period(self):
        task = 'trap "sleep 3; touch saved.$SLURM_PROCID; exit" TERM; touch up.$SLURM_PROCID; await never'
        job = self.submit("-N2", f"trap 'touch trapped' TERM; srun timeout -k 1 600 bash -c '{task}'")
        self.wait_for_files("up.0", "up.1")
        self.cluster.run("scancel", job)
        self.wait_for_files("saved.0", "saved.1", "trapped")

    def test_scancel_kills_a_single_step(self):
        script = """
            srun --overlap bash -c 'touch first; await go' & first=$!; await first
            srun --overlap sh -c 'touch second.$SLURM_PROCID; exec sleep 3600' 2>/dev/null & await second.0 second.1
            scancel $SLURM_JOB_ID.1; wait $!; echo $?; touch go; wait $first; echo $?"""
        self.assertEqual(self.batch("-N2", script), ["137", "0"])

    def test_a_killed_srun_ends_its_step_and_frees_the_resources(self):
        job = self.submit("-N2", f"srun sh -c '{SLEEPER}' & await pid.0 pid.1; kill -KILL $!; srun -Q touch next; await go")
        self.wait_for_files("next")
        self.wait_until_sleepers_end(2)
        self.touch("go")
        self.cluster.wait_for_state(job, "COMPLETED")

    def test_steps_end_with_the_script(self):
        self.batch("-N2", f"srun sh -c '{SLEEPER}' & await pid.0 pid.1")
        self.wait_until_sleepers_end(2)

    def test_the_tasks_of_a_cancelled_job_can_save_their_work(self):
        # Saving takes longer than the time that other processes get after their script has exited.
        task = 'trap "sleep 3; touch saved.$SLURM_PROCID; exit" TERM; touch up.$SLURM_PROCID; await never'
        job = self.submit("-N2", f"srun bash -c '{task}'; true")
        self.wait_for_files("up.0", "up.1")
        self.cluster.run("scancel", job)
        self.wait_for_files("saved.0", "saved.1")
        self.cluster.wait_for_state(job, "CANCELLED")

    def test_the_memory_of_a_step_is_limited_and_not_protected(self):
        (self.cluster.cwd / "client.py").write_text(UNACKNOWLEDGING_CLIENT)
        script = f"{sys.executable} client.py; srun sh -c 'cat /proc/$PPID/oom_score_adj'"
        result, score = self.batch("-n1", script)
        self.assertEqual(result, "disconnected")
        # The worker may have raised it to the job's score.
        self.assertGreaterEqual(int(score), 500)

    def test_a_process_outside_the_job_must_go_through_a_controller(self):
        (self.cluster.cwd / "client.py").write_text(UNACKNOWLEDGING_CLIENT)
        job = self.submit("-n1", "env -0 >env; echo $$ >new; mv new pid; await go")
        self.wait_for_files("pid")
        env = dict(entry.split("=", 1) for entry in self.cluster.read("env").split("\0") if entry)
        on_node = ("nsenter", "--net", "--target", self.cluster.read("pid").strip())
        self.assertEqual(self.cluster.refused(*on_node, sys.executable, "client.py", env=env), "refused\n")
        self.assertEqual(self.cluster.out(*on_node, "srun", "echo", "task", env=env), "task")
        self.touch("go")
        self.cluster.wait_for_state(job, "COMPLETED")


class OutsideJob(StepTest):
    def test_a_slow_client_gets_the_last_output_of_a_cancelled_job(self):
        job = self.submit("-n1", "await never")
        self.cluster.wait_for_state(job, "RUNNING")
        task = AWAIT + 'trap "seq 900000; touch done; exit 7" TERM; touch up; await never'
        client = self.cluster.spawn("srun", "--jobid", job, "bash", "-c", task, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE)
        self.wait_for_files("up")
        client.send_signal(signal.SIGSTOP)
        self.cluster.run("scancel", job)
        self.wait_for_files("done")
        # The client must be slower than the half second for which a step waits at the normal end of a job.
        time.sleep(1.5)
        client.send_signal(signal.SIGCONT)
        self.assertEqual((len(client.communicate(timeout=TIMEOUT)[0].split()), client.returncode), (900000, 7))
        self.cluster.wait_for_state(job, "CANCELLED")

    def test_srun_allocates_a_job_that_ends_with_its_exit_code(self):
        command = ("sh", "-c", "echo $(cat) $WORD $SLURM_JOB_NAME $SLURM_JOB_NODELIST $CUDA_VISIBLE_DEVICES; exit $SLURM_PROCID")
        done = self.cluster.run("srun", "-N2", "--gres=gpu:1", *command, input="in", env={"WORD": "w"}, check=False)
        self.assertEqual((done.returncode, done.stdout), (1, "in w sh worker-[1-2] 0\n" * 2), done.stderr)
        self.cluster.wait_for_state(self.last_job(), "FAILED")
        self.cluster.run("srun", "true")
        self.cluster.wait_for_state(self.last_job(), "COMPLETED")

    def test_pty(self):
        terminal = Terminal(self.cluster, "slurm", "srun", "-w", "worker-2", "--pty", "bash", "--norc", env={"PS1": "ready> "})
        terminal.expect("ready> ")
        self.assertEqual(terminal.evaluate("$(hostname) $TERM $(stty size)"), "worker-2 vt100 30 100")
        terminal.resize(40, 90)
        wait_for("the new size", lambda: terminal.evaluate("$(stty size)") == "40 90")
        self.cluster.kill_leader()
        self.assertEqual(terminal.evaluate("$(srun echo nested </dev/null)"), "nested")
        terminal.type("exit 3\n")
        self.assertEqual(terminal.wait(), 3)

    def test_a_killed_client_frees_its_job_whether_it_runs_or_waits(self):
        running = self.cluster.spawn("srun", "-N2", "--exclusive", "sh", "-c", SLEEPER, stdin=subprocess.DEVNULL)
        self.wait_for_files("pid.0", "pid.1")
        first = self.last_job()
        self.assertIn("Requested nodes are busy", self.cluster.refused("srun", "-I", "true"))
        waiting = self.cluster.spawn("salloc", "true", stderr=subprocess.PIPE)
        self.assertIn("queued and waiting for resources", waiting.stderr.readline())
        for client, job in [(waiting, self.last_job()), (running, first)]:
            client.kill()
            self.cluster.wait_for_state(job, "CANCELLED")
        self.wait_until_sleepers_end(2)

    def test_salloc(self):
        done = self.cluster.run("salloc", "-N2", "sh", "-c", "echo $SLURM_NNODES $(hostname); X=1 srun -l printenv X | sort")
        self.assertEqual(done.stdout, f"2 {os.uname().nodename}\n0: 1\n1: 1\n")
        self.cluster.wait_for_state(self.last_job(), "COMPLETED")

        client = self.cluster.spawn("salloc", "-Q", "sh", "-c", "touch up; exec sleep 3600", stdin=subprocess.DEVNULL)
        self.wait_for_files("up")
        self.cluster.run("scancel", self.last_job())
        self.assertEqual(client.wait(TIMEOUT), 128 + signal.SIGTERM)

    def test_jobid_enters_a_job_of_the_same_user_only(self):
        self.cluster.run("salloc", "--no-shell", "-N2")
        job = self.last_job()
        self.assertEqual(self.cluster.out("srun", "--jobid", job, "-w", "worker-2", "hostname"), "worker-2")
        self.assertIn("root", self.cluster.refused("srun", "--jobid", job, "true", token=self.cluster.token("daemon")))
        client = self.cluster.spawn("srun", "--jobid", str(job), "sh", "-c", SLEEPER, stdin=subprocess.DEVNULL)
        self.wait_for_files("pid.0", "pid.1")
        client.kill()
        self.wait_until_sleepers_end(2)
        self.cluster.run("scancel", job)
        self.cluster.wait_for_state(job, "CANCELLED")
        self.cluster.wait_for_replicated_state(job, "CANCELLED")
        self.assertIn("the job is CANCELLED", self.cluster.refused("srun", "--jobid", job, "true"))


class Outages(StepTest):
    def check_numbered_output(self, start, outage):
        """Streams numbered lines through a task on each node and back, before, during and after `outage`."""
        script = """
            number() { local n=0; until [ -e go ]; do seq $((n + 1)) $((n + 1000)); echo $((n += 1000)) >count; sleep 0.02; done; }
            number | srun -l cat >lines"""
        wait = start(script)

        def wait_for_more():
            path = self.cluster.cwd / "lines"
            size = path.stat().st_size if path.exists() else 0
            wait_for("more lines from node 1", lambda: "\n1: " in self.cluster.read("lines")[size:])

        wait_for_more()
        outage(wait_for_more)
        wait_for_more()
        self.touch("go")
        wait()
        lines = self.cluster.read("lines").splitlines()
        expected = list(range(1, int(self.cluster.read("count")) + 1))
        for task in "01":
            self.assertTrue([int(line[3:]) for line in lines if line[0] == task] == expected, f"task {task} lost or repeated lines")

    def in_job(self, script):
        job = self.submit("-N2", script)
        return lambda: self.cluster.wait_for_state(job, "COMPLETED")

    def under_salloc(self, script):
        client = self.cluster.spawn("salloc", "-Q", "-N2", "bash", "-c", script)
        return lambda: self.assertEqual(client.wait(TIMEOUT), 0)

    def lose_everything(self, wait_for_more):
        self.cluster.kill_controllers()
        self.cluster.start_controllers()
        for worker in range(2):
            wait_for_more()
            self.cluster.restart_agent(worker)

    def test_a_step_in_a_job_survives_all_controllers_and_agents(self):
        self.check_numbered_output(self.in_job, self.lose_everything)

    def test_a_step_from_outside_survives_all_controllers_and_agents(self):
        self.check_numbered_output(self.under_salloc, self.lose_everything)

    def test_a_step_that_ends_during_an_outage_keeps_its_output_and_exit_code(self):
        task = "touch up; await go; seq 100000; touch done; exit 7"
        script = f"""
            srun -n1 -w worker-2 bash -c '{task}' >lines 2>/dev/null &
            await go; srun -n1 -w worker-1 touch local; wait $!; echo $?"""
        job = self.submit("-N2", script)
        self.wait_for_files("up")
        self.cluster.kill_controllers()
        self.touch("go")
        # A step on the script's own node needs no controller.
        self.wait_for_files("done", "local")
        self.cluster.start_controllers()
        self.cluster.wait_for_state(job, "COMPLETED")
        self.assertEqual(self.cluster.read("out"), "7\n")
        self.assertEqual(self.cluster.read("lines").split(), [str(number) for number in range(1, 100001)])


class Containers(unittest.TestCase):
    def test_tasks_in_containers_get_variables_input_and_signals(self):
        with SlurmCluster(controllers=1, workers=0, run_as="same-name") as cluster:
            # A cluster without workers accepts every job, so the check below needs them to have joined.
            for worker in [add_docker_worker(cluster) for _ in NODES]:
                cluster.wait_for_worker(worker)
            cluster.new_directory()
            script = """#!/bin/sh
                echo text | LD_X=1 srun -l sh -c 'echo $(cat) $LD_X' | sort
                srun -K sh -c '[ $SLURM_PROCID = 1 ] || exit 5; exec sleep 3600' 2>/dev/null; echo $?"""
            token, flags = cluster.token("daemon"), ("-N2", "--container-image=small", "-o", "out")
            check = ("sbatch", "--test-only", *flags, "--wrap=true")
            wait_for("both workers to find Docker", lambda: cluster.run(*check, check=False).returncode == 0)
            job = cluster.sbatch(*flags, input=script, token=token)
            cluster.wait_for_state(job, "COMPLETED")
            self.assertEqual(cluster.read("out"), "0: text 1\n1: text 1\n5\n")
            command = ("srun", "--container-image=small", "sh", "-c", "test -e /usr || echo inside")
            self.assertEqual(cluster.out(*command, token=token), "inside")

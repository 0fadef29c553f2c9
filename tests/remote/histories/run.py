"""Plays a history as a job, and compares that with a run by hand."""

import contextlib
import dataclasses
import json
import shutil
import socket
import subprocess
import tempfile
import threading
import time
from pathlib import Path

from drigs_testing import reserved_address, wait_for

from .generate import RESUMABLE, WITHOUT_FLAGS
from .ranks import Ranks

PROGRAM = Path(__file__).with_name("program.py")
# If all histories started at once, a busy machine would answer the submissions too late.
STARTING = threading.Semaphore(4)


def command(history, program, directory):
    return ["python3", "-S", str(program), directory, json.dumps(dataclasses.asdict(history.style)), str(history.steps)]


def edit(project, step):
    (project / "config").write_text(f"since step {step}")


def read_files(directory):
    return {str(it.relative_to(directory)): it.read_text() for it in directory.rglob("*") if it.is_file()}


def comparable(files, prefix=""):
    """Returns the program's files below `prefix`. Of a log, which may repeat steps, only the set of steps counts."""
    found = {name.removeprefix(prefix): text for name, text in files.items() if name.startswith(prefix)}
    return {
        name: sorted({it for it in text.splitlines() if it != "waiting"}) if name.endswith(".log") else text.strip()
        for name, text in found.items()
        if not name.startswith(".drigs-")
    }


def differences(found, expected):
    names = sorted(it for it in {*found, *expected} if found.get(it) != expected.get(it))
    return "".join(f"\n  {it}: {found.get(it, 'missing')}; by hand: {expected.get(it, 'missing')}" for it in names)


class RunByHand:
    """The `weights` and `files` after each step, in one directory. The program restarts only for an edit, or to change its size."""

    def __init__(self, history, directory, env):
        self.weights, self.files, nodes = {}, {}, history.nodes
        directory.mkdir()
        edit(directory, 0)
        for it in history.interruptions:
            if it.nodes != nodes or it.edits:
                self._train(history, directory, env, nodes, it.step)
                nodes = it.nodes
            if it.edits:
                edit(directory, it.step)
        self._train(history, directory, env, nodes, history.steps)

    def _train(self, history, directory, env, nodes, last_step):
        with contextlib.ExitStack() as stack:
            server = stack.enter_context(socket.create_server(("127.0.0.1", 0)))
            host, port = stack.enter_context(reserved_address()).split(":")
            env = env | {"MASTER_ADDR": host, "MASTER_PORT": port, "CONTROL": f"{host}:{server.getsockname()[1]}", "WORLD_SIZE": str(nodes)}
            for rank in range(nodes):
                process = subprocess.Popen(command(history, PROGRAM, "out"), cwd=directory, env=env | {"RANK": str(rank)})
                stack.callback(stack.enter_context(process).kill)
            ranks = Ranks(stack, server, nodes)
            self.weights.setdefault(ranks.step, ranks.weights[0])
            while ranks.step < last_step:
                ranks.advance()
                self.weights[ranks.step], self.files[ranks.step] = ranks.weights[0], comparable(read_files(directory / "out"))
            ranks.order("exit")


class Run(contextlib.ExitStack):
    """A history on a `lab.SharedLab`. `stored` is the newest step that DRIGS must not lose."""

    def __init__(self, history, lab):
        super().__init__()
        self.history, self.lab, self.cluster = history, lab, lab.cluster
        self.dir = Path(tempfile.mkdtemp(dir=self.cluster.cwd))
        with STARTING:
            self.by_hand = RunByHand(history, self.dir / "by-hand", self.cluster.base_env)
        self.server = self.enter_context(socket.create_server((self.cluster.controllers[0].host, 0)))
        self.nodes, self.stored, self.jobs, self.events, self.began = history.nodes, 0, [], [], time.monotonic()

    def check(self):
        with STARTING:
            self.submit()
            ranks = self.start()
        for interruption in self.history.interruptions:
            self.train(ranks, interruption.step - 1)
            self.interrupt(ranks, interruption)
            ranks = self.start()
        self.finish(ranks)

    def finish(self, ranks):
        self.train(ranks, self.history.steps)
        ranks.order("exit")
        self.wait_for_state("COMPLETED")
        place = self.history.place
        if place.has_snapshots and not place.in_snapshot:
            self.compare("the checkpoint", "", "--checkpoint")
        elif "--resumable" in place.flags:
            self.compare("the snapshot", "out/", "--checkpoint")
        if "--artifacts" in place.flags:
            self.compare("the artifacts", "out/")
        elif place in (RESUMABLE, WITHOUT_FLAGS):
            self.compare("the output files", "out/")

    def describe(self):
        """Returns the history, what has happened, and the output of all attempts."""
        lines = [f"{name}: {value}" for name, value in vars(self.history).items() if name != "interruptions"]
        lines += [*map(str, self.history.interruptions), *self.events]
        for job in self.jobs:
            for attempt in range(1, self.cluster.json("inspect", job)["task_list"][0]["attempt"] + 1):
                output = self.cluster.drigs("logs", job, "--attempt", attempt, check=False).stdout
                lines += [f"job {job}, attempt {attempt}: {it}" for it in output.splitlines()]
        return "\n".join(lines)

    def note(self, text):
        self.events.append(f"{time.monotonic() - self.began:5.1f} s: {text}")

    def submit(self):
        # DRIGS slows down jobs that keep failing in the same program, and ignores the digits in its name.
        name = f"train_{''.join(chr(ord('a') + int(it)) for it in str(self.history.seed))}.py"
        shutil.copy(PROGRAM, self.dir / name)
        edit(self.dir, 0)
        host, port = self.server.getsockname()
        self.upload, place = ["--files", name, "--files", "config"], self.history.place
        flags = ["--nodes", self.nodes, "--backend", "distributed", "-c", "0.1", "--grace", "60s", *self.upload]
        flags += ["-e", f"CONTROL={host}:{port}", *place.flags, "--retry", 10 * place.has_snapshots]
        self.jobs.append(self.cluster.submit(*flags, "--", *command(self.history, name, place.directory), cwd=self.dir))

    def start(self):
        """Waits for the next attempt, and checks what its ranks have loaded."""
        ranks = Ranks(self, self.server, self.nodes, self.check_job_goes_on)
        self.note(f"job {self.jobs[-1]} starts at step {ranks.step} on {[ranks.hosts[it] for it in ranks.all]}")
        assert len({*ranks.hosts.values()}) == self.nodes, "two nodes share a machine"
        assert ranks.step >= self.stored, f"the job went back to step {ranks.step} from step {self.stored}"
        assert all(it == self.by_hand.weights[ranks.step] for it in ranks.weights), f"the weights are not those of step {ranks.step}"
        self.stored = ranks.step
        # A worker needs a moment to watch the directory that the program has just created.
        time.sleep(1)
        return ranks

    def check_job_goes_on(self):
        state = self.lab.state(self.jobs[-1])
        assert state not in ("COMPLETED", "FAILED", "CANCELLED"), f"the job is {state}"

    def train(self, ranks, last_step):
        while ranks.step < last_step:
            self.advance(ranks)
            if ranks.step in self.history.stored_steps:
                self.wait_until_stored(ranks.step)
            elif ranks.step < self.history.steps:
                time.sleep(self.history.pause)

    def advance(self, ranks):
        ranks.advance(*self.history.late.get(ranks.step + 1, ()))
        self.note(f"saved step {ranks.step}")

    def wait_until_stored(self, step):
        expected = {name: text for name, text in self.by_hand.files[step].items() if not name.endswith(".log")}

        def missing():
            # An interrupted save may have left more files.
            found = comparable(self.lab.snapshot(self.jobs[-1]), self.history.place.in_snapshot)
            return differences({name: text for name, text in found.items() if name in expected}, expected)

        wait_for(lambda: f"step {step} to be stored:{missing()}", lambda: not missing(), interval=1)
        self.note(f"step {step} is stored")
        self.stored = step

    def interrupt(self, ranks, it):
        if it.kind == "lose":
            with self.lab.losing_one_of([ranks.hosts[it.rank], *ranks.hosts.values()]):
                self.reach(ranks, it)
        elif it.kind == "preempt":
            has_snapshots = self.history.place.has_snapshots
            ranks.save_at_sigterm(lambda: self.cluster.drigs("requeue" if has_snapshots else "cancel", self.jobs[-1]))
            ranks.order("exit")
            self.stored = it.step
            if not has_snapshots:
                self.rerun(it, "CANCELLED")
        else:
            self.reach(ranks, it)
            self.stop(ranks, it)
        self.note(f"{it.kind} at step {it.step} ({it.moment})")
        self.nodes = it.nodes

    def reach(self, ranks, it):
        if it.moment in ("writing", "between"):
            ranks.save_without(it.rank, is_writing=it.moment == "writing")
        else:
            self.advance(ranks)
        if not self.history.place.has_snapshots:
            self.stored = it.step - (it.moment != "after")
        elif it.moment == "stored":
            self.wait_until_stored(it.step)
        else:
            time.sleep(it.delay)

    def stop(self, ranks, it):
        drigs, job = self.cluster.drigs, self.jobs[-1]
        if it.kind in ("kill", "fail"):
            ranks.order(it.kind, [it.rank])
            if not self.history.place.has_snapshots:
                self.rerun(it, "FAILED")
        elif it.kind == "requeue" and it.nodes == self.nodes:
            drigs("requeue", job)
        elif it.kind == "requeue":
            drigs("hold", job)
            drigs("requeue", job)
            wait_for("the update", lambda: drigs("update", job, "--nodes", it.nodes, check=False).returncode == 0, interval=1)
            drigs("release", job)
        elif it.kind == "finish":
            ranks.order("exit")
            self.stored = it.step
            self.rerun(it, "COMPLETED")
        else:
            drigs("cancel", job)
            self.rerun(it, "CANCELLED")

    def rerun(self, it, state):
        self.wait_for_state(state)
        if it.fills_disks:
            self.lab.fill_disks()
        if it.edits:
            edit(self.dir, it.step)
        rerun = ["rerun", self.jobs[-1], "--parsable", "--nodes", it.nodes, *self.upload * it.edits]
        done = self.cluster.drigs(*rerun, "--resume", check=False, cwd=self.dir)
        if done.returncode:
            assert not self.stored and "leave out --resume" in done.stderr, done.stderr
            done = self.cluster.drigs(*rerun, cwd=self.dir)
        self.jobs.append(done.stdout.strip())

    def wait_for_state(self, state):
        wait_for(f"the job to be {state}", lambda: self.lab.state(self.jobs[-1]) in ("COMPLETED", "FAILED", "CANCELLED"))
        assert self.lab.state(self.jobs[-1]) == state, self.cluster.drigs("explain", self.jobs[-1]).stdout

    def compare(self, what, prefix, *flags):
        copy = Path(tempfile.mkdtemp(dir=self.dir))
        self.cluster.drigs("cp", *flags, f"{self.jobs[-1]}:", copy)
        wrong = differences(comparable(read_files(copy), prefix), self.by_hand.files[self.history.steps])
        assert not wrong, f"{what} and the run by hand differ:{wrong}"

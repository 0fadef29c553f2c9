"""A worker of the previous release with attempts in every stage is upgraded in place, and all of them finish with their results."""

import csv
import random
import signal
import unittest

from cluster import SLOW_RAFT, Cluster
from drigs_testing import DRIGS, previous_release, wait_for
from stalling_proxy import StallingProxy

GPU = ("-G", 1)
# The array's earlier tasks are short, so the scheduler prefetches those behind the gated one.
TASKS, GATED_TASK = 64, 60
# The status and exit code of each job that does not succeed.
ENDINGS = {"stopping": ("CANCELLED", 7), "failed-while-down": ("FAILED", 3), "only-copy": ("FAILED", None)}


def payload(name):
    """Returns a job's artifact. It is incompressible, so the proxy can recognize it."""
    return random.Random(name).randbytes(128 << 10)


class WorkerStages(unittest.TestCase):
    def setUp(self):
        self.cluster = cluster = Cluster(controllers=1, workers=0, controller_env=SLOW_RAFT)
        self.addCleanup(cluster.close)
        self.proxy = cluster.enter_context(StallingProxy(cluster.controllers[0].address))
        flags = ["--gpus", "simulated:6xT4", "--cpus", 100]
        old = previous_release.program()
        self.worker = cluster.add_worker(flags, {"DRIGS_PROXY": self.proxy.url}, program=old, inbound=True)
        # Both the test and the jobs see this directory.
        self.dir = self.worker.dir / "test"
        self.dir.mkdir()
        self.jobs, self.conditions, self.phrases, self.gates = {}, {}, {}, []

    def test_after_sigterm(self):
        self.check_upgrade(signal.SIGTERM)

    def test_after_sigkill(self):
        self.check_upgrade(signal.SIGKILL)

    def check_upgrade(self, stop_signal):
        try:
            self.hold_archived()
            self.hold_prefetched()
            self.hold_executing()
            self.hold_download()
            self.hold_uploads()
            self.hold_preparation()
            self.check_explanations()
            # This is last, because the leader gets no more reports afterwards.
            self.hold_uncommitted()
            self.replace_agent(stop_signal)
            self.open(*self.gates)
            self.check_results()
        except BaseException:
            self.cluster.print_logs(40)
            raise

    def hold_archived(self):
        self.submit("archived")
        self.reach("archived", lambda it: self.has(it, "uploaded", under="finished"))
        self.cluster.drigs("storage", "settings", "--quota", "1K")
        self.submit("only-copy")
        self.reach("only-copy", lambda it: self.has(it, "keep", under="finished"), "cannot upload the artifacts")
        self.cluster.drigs("storage", "settings", "--quota", "1G")

    def hold_prefetched(self):
        index = "$DRIGS_TASK_ID"
        script = f"{self.record(f'task-{index}')}; [ {index} != {GATED_TASK} ] || {self.gate('array')}; echo task {index}"
        # Only one task fits at a time.
        job = self.jobs["array"] = self.cluster.submit("--array", f"0-{TASKS - 1}", "-c", 60, "--chdir", "/", "--", "sh", "-c", script)
        queued = GATED_TASK + 1
        self.reach("array", lambda it: self.is_at_gate(it) and f"task-{queued}" not in self.runs(), f"{job}.{queued}.1 is queued on")

    def hold_executing(self):
        self.submit("setup", *GPU, "--setup", f"{self.record('setup-command')}; {self.gate('setup')}")
        self.reach("setup", lambda it: self.is_at_gate(it) and it not in self.runs(), "is setting up")
        for name in "running", "exited-while-down", "failed-while-down":
            self.submit(name, *GPU, middle=self.gate(name))
            self.reach(name, self.is_executing, "is running")
        until_signal = 'trap "stop=1" TERM; touch trapped; until [ "$stop" ]; do sleep 0.2 & wait; done'
        job = self.submit("stopping", "--grace", "1h", middle=f"{until_signal}; {self.gate('stopping')}")
        wait_for("the signal handler", lambda: self.has("stopping", "files/trapped"))
        self.cluster.drigs("cancel", job)
        self.reach("stopping", lambda it: self.is_executing(it) and self.has(it, "intent.json"), "stopping (cancelled)")

    def hold_download(self):
        name = "downloading"
        (self.cluster.cwd / "input").write_bytes(payload(name))
        self.proxy.stall(name, payload(name)[1000:1032])
        self.submit(name, *GPU, "--files", "input", source="input")
        self.reach(name, lambda it: it in self.proxy.stalled and not self.has(it, "launch.json"), "is downloading")

    def hold_uploads(self):
        """Runs three jobs on the last GPU. The third keeps it, because the two before it still upload."""

        def is_uploading(name):
            return name in self.proxy.stalled and self.has(name, "exit.json") and not self.has(name, "uploaded")

        # The last job overwrites the artifact of the second, which then exists only in the agent's copy.
        shared = ["--chdir", self.dir]
        for name, flags in {"gpu-released": [], "gpu-released-copied": shared, "gpu-held": shared}.items():
            self.proxy.stall(name, payload(name)[1000:1032])
            self.submit(name, *GPU, *flags)
            self.reach(name, is_uploading, "is uploading", *([] if name == "gpu-held" else ["GPUs are free"]))

    def hold_preparation(self):
        fill = f"{self.record('fill')}; {self.gate('prepared')}; cp {self.dir}/prepared.data rows"
        self.cluster.drigs("dataset", "create", "rows", "--command", fill)
        job = self.submit("prepared", *GPU, "--dataset", "rows=set", source="set/rows")
        # The job stays queued only while "gpu-held" has its GPU.
        self.reach("prepared", lambda it: self.is_at_gate(it) and self.cluster.state(job) == "QUEUED", "prepares the job in advance")

    def check_explanations(self):
        for name in self.jobs:
            self.assertTrue(self.is_explained(name), self.explain(name))
        self.assertNotIn("GPUs are free", self.explain("gpu-held"))

    def hold_uncommitted(self):
        name = "uncommitted"
        job = self.submit(name, middle=self.gate(name))
        self.cluster.wait_for_state(job, "RUNNING")
        self.proxy.stall(name, f"result-of-{name}".encode())
        self.open(name)
        self.reach(name, lambda it: it in self.proxy.stalled and self.has(it, "uploaded") and self.cluster.state(job) == "RUNNING")

    def replace_agent(self, stop_signal):
        self.worker.kill(stop_signal)
        self.assertEqual([name for name, holds in self.conditions.items() if not holds(name)], [], "these jobs have left their stages")
        exiting = ["exited-while-down", "failed-while-down"]
        self.open(*exiting)
        wait_for("the exits without an agent", lambda: all(self.has(it, "exit.json") for it in exiting))
        self.proxy.clear()
        self.worker.program = DRIGS
        self.worker.start()
        # The other gates stay closed until the new agent has taken over their processes.
        self.cluster.wait_for_state(self.jobs["exited-while-down"], "COMPLETED")

    def check_results(self):
        self.cluster.drigs("wait", *self.jobs.values(), check=False)
        array = self.jobs.pop("array")
        self.assertEqual(self.cluster.state(array), "COMPLETED")
        for index in range(GATED_TASK, TASKS):
            self.assertEqual(self.cluster.drigs("logs", f"{array}.{index}").stdout, f"task {index}\n")
        wait_for("every attempt to be archived", lambda: not list(self.worker.data.glob("attempts/*")))
        for name, job in self.jobs.items():
            with self.subTest(name):
                self.check_job(name, job)
        self.assertCountEqual(self.runs(), [*self.jobs, "setup-command", "fill", *(f"task-{it}" for it in range(TASKS))])

    def check_job(self, name, job):
        cluster = self.cluster
        details = cluster.json("inspect", job)
        (task,) = details["task_list"]
        self.assertEqual((details["status"], task["ended"]["exit_code"]), ENDINGS.get(name, ("COMPLETED", 0)), task)
        self.assertEqual(task["attempt"], 1)
        output = [it for it in cluster.drigs("logs", job).stdout.splitlines() if not it.startswith("drigs: ")]
        self.assertEqual(output, [f"{name} begins", f"{name} ends"])
        (results,) = csv.DictReader(cluster.drigs("results", job, "-o", "csv").stdout.splitlines())
        self.assertEqual(results["value"], f"result-of-{name}")
        if name == "only-copy":
            cluster.error("cp", "--from", "store", f"{job}:out", "-", text=False)
        for place in {"only-copy": ["worker"], "archived": ["worker", "store"]}.get(name, ["store"]):
            copied = cluster.drigs("cp", "--from", place, f"{job}:out", "-", text=False).stdout
            self.assertTrue(copied == payload(name), f"the {place} has other bytes")

    def submit(self, name, *flags, middle="true", source=None):
        """Submits a job that runs `middle`, and then writes its results and copies `source`, or else its payload, to its artifact."""
        stem = self.dir / name
        stem.with_suffix(".data").write_bytes(payload(name))
        stem.with_suffix(".json").write_text(f'{{"value": "result-of-{name}"}}')
        _, code = ENDINGS.get(name, ("COMPLETED", 0))
        script = f"""{self.record(name)}; echo {name} begins; {middle}
            cat {source or f"{stem}.data"} >out; cat {stem}.json >$DRIGS_RESULTS_FILE; echo {name} ends; exit {code or 0}"""
        # The priority puts the job ahead of the array's waiting tasks.
        flags = "--name", name, "--priority", 5, "--artifacts", "out", *flags
        # A job from a directory that no worker has would wait for an upgraded worker. One from a laptop names no directory.
        self.jobs[name] = self.cluster.submit(*flags, "--", "sh", "-c", script, env={"DRIGS_LAPTOP": "1"})
        return self.jobs[name]

    def reach(self, name, condition, *phrases):
        """Waits for `condition(name)`, and for `phrases` in `drigs explain`. The condition must still hold once the old agent is gone."""
        self.conditions[name], self.phrases[name] = condition, phrases
        wait_for(lambda: f"the stage of {name}:\n{self.explain(name)}", lambda: condition(name) and self.is_explained(name))

    def explain(self, name):
        return self.cluster.drigs("explain", self.jobs[name]).stdout

    def is_explained(self, name):
        return all(it in self.explain(name) for it in self.phrases[name])

    def gate(self, name):
        """Returns a shell command that waits for `open(name)`."""
        self.gates.append(name)
        return f"{{ touch {self.dir}/{name}.reached; until [ -e {self.dir}/{name}.open ]; do sleep 0.2; done; }}"

    def open(self, *names):
        for name in names:
            (self.dir / f"{name}.open").touch()

    def record(self, name):
        """Returns a shell command that adds `name` to `runs()`."""
        return f"echo {name} >>{self.dir}/runs"

    def runs(self):
        return (self.dir / "runs").read_text().split()

    def has(self, name, file, under="attempts"):
        return (self.worker.data / under / f"{self.jobs[name]}.0.1" / file).exists()

    def is_at_gate(self, name):
        return (self.dir / f"{name}.reached").exists()

    def is_executing(self, name):
        return self.is_at_gate(name) and self.has(name, "shim.json") and not self.has(name, "exit.json")

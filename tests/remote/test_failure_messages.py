"""A failed job's message starts with the error that ended it, whichever rank or node ends first."""

import tempfile
from pathlib import Path

from cluster import ClusterTest
from drigs_testing import wait_for

CLOSED = "RuntimeError: [pair.cc:561] Connection closed by peer [10.0.0.2]:38034"
RAISE = """raise() { printf "[rank$1]: %s\\n" 'Traceback (most recent call last):' '  File "train.py", line 30, in <module>' "$2"; }"""


class FailureMessages(ClusterTest):
    options = {"controllers": 1, "workers": 0, "worker_args": ["--gpus", "simulated:2xT4"]}

    @classmethod
    def setUpClass(cls):
        super().setUpClass()
        for _ in range(2):
            cls.cluster.add_worker(inbound=True)

    def fail_with(self, cause_ends, *flags):
        """Rank 1 raises, and rank 0 then exits. Returns the explanation, and the worker of rank 1."""
        marker = Path(self.enterContext(tempfile.TemporaryDirectory())) / "raised"
        script = f"""{RAISE}
            if [ $RANK = 1 ]; then
                raise 1 'ValueError: bad sample'; echo $DRIGS_WORKER_ID >{marker}; {cause_ends}
            fi
            until [ -s {marker} ]; do sleep 0.1; done; raise 0 '{CLOSED}'; exit 1"""
        job = self.cluster.submit("--backend", "distributed", *flags, "--", "sh", "-c", script)
        self.cluster.wait_for_state(job, "FAILED")
        return self.cluster.drigs("explain", job).stdout, marker.read_text().strip()

    def check(self, cause_ends, *flags):
        explanation, worker = self.fail_with(cause_ends, *flags)
        self.assertIn(f"ValueError: bad sample (rank 1 on {worker})", explanation)
        self.assertNotIn("Connection closed", explanation)

    def test_the_cause_is_on_a_node_that_must_be_stopped(self):
        """https://github.com/vllm-project/vllm/issues/7772."""
        self.check("exec sleep 600", "--nodes", 2, "-G", 2)

    def test_the_cause_is_on_a_node_that_exits_later(self):
        self.check("sleep 0.3; exit 1", "--nodes", 2, "-G", 2)

    def test_the_cause_is_a_rank_that_must_be_stopped(self):
        self.check("exec sleep 600", "-G", 2)

    def test_the_cause_is_a_rank_that_exits_later(self):
        self.check("sleep 0.3; exit 1", "-G", 2)

    def test_a_handled_exception_is_not_quoted(self):
        program = """import sys, traceback
try: import flash_attn
except ImportError: traceback.print_exc()
for step in range(3): print("step", step)
sys.exit("loss is NaN")"""
        job = self.cluster.submit("--", "python3", "-c", program)
        self.cluster.wait_for_state(job, "FAILED")
        self.assertRegex(self.cluster.drigs("explain", job).stdout, r"finished: EXIT[^\n:]*: loss is NaN\n")

    def test_only_a_save_that_is_cut_short_names_the_grace_period(self):
        traps = {"sleep 600": True, "": False, "exit 1": False}
        scripts = {f"trap '{trap}' TERM; echo ready; sleep 600 & wait": it for trap, it in traps.items()}
        jobs = {self.cluster.submit("--time", "5s", "--grace", "3s", "--", "sh", "-c", script): it for script, it in scripts.items()}
        for job, is_cut in jobs.items():
            wait_for("the end", lambda job=job: "finished: TIMEOUT" in self.cluster.drigs("explain", job).stdout)
            for command in "explain", "logs":
                self.assertEqual("raise --grace" in self.cluster.drigs(command, job).stdout, is_cut, (job, command))

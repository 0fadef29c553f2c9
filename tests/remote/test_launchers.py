"""What a command that starts its own ranks is told, and the warnings about it. `extended/test_real_launchers.py` has real ones."""

import importlib
import json
import sys
import warnings

from cluster import ClusterTest
from drigs_testing import ROOT, wait_for

sys.path.insert(0, str(ROOT / "python"))
drigs = importlib.import_module("drigs")

FLAG = "--launcher command"
ASK = FLAG.split()


class Launchers(ClusterTest):
    options = {"controllers": 1, "workers": 0, "worker_args": ["--gpus", "simulated:2xT4"]}

    @classmethod
    def setUpClass(cls):
        super().setUpClass()
        for _ in range(2):
            cls.cluster.add_worker(inbound=True)

    def variables(self, *flags):
        """Returns the variables of each node."""
        job = self.cluster.submit("--wait", "--nodes", 2, *flags, "--", "env")
        outputs = [self.cluster.drigs("logs", job, "--node", node).stdout for node in range(2)]
        return [dict(line.split("=", 1) for line in it.splitlines() if "=" in line) for it in outputs]

    def warnings(self, *args):
        return "\n".join(it for it in self.cluster.json("submit", "--dry-run", *args).get("warnings", ()) if "empty directory" not in it)

    def test_torchrun_learns_the_nodes_and_with_the_flag_the_ranks(self):
        for node, env in enumerate(self.variables("-G", 4)):
            self.assertEqual([env[it] for it in ("NODE_RANK", "PET_NODE_RANK", "PET_NNODES")], [str(node), str(node), "2"])
            self.assertEqual(env.get("PET_RDZV_CONF"), ["is_host=1", None][node])
            self.assertEqual([name for name in env if name in ("PET_NPROC_PER_NODE", "RANK")], [])
        nodes = self.variables("-G", 4, *ASK, "-e", "PET_MASTER_PORT=1")
        self.assertEqual({env["PET_LOCAL_ADDR"] for env in nodes}, {it.host for it in self.cluster.workers})
        for node, env in enumerate(nodes):
            names = ("NNODES", "NODE_RANK", "NPROC_PER_NODE", "RDZV_CONF", "RDZV_ENDPOINT", "MASTER_PORT")
            endpoint = f"{nodes[0]['PET_LOCAL_ADDR']}:{env['MASTER_PORT']}"
            self.assertEqual([env[f"PET_{it}"] for it in names], ["2", str(node), "2", f"is_host={1 - node}", endpoint, "1"])
            self.assertNotIn("LOCAL_RANK", env)

    def test_a_rerun_keeps_the_flag(self):
        job = self.cluster.submit("--wait", "--chdir", "/", "-G", 2, *ASK, "--", "sh", "-c", "echo ranks: $PET_NPROC_PER_NODE")
        again = self.cluster.json("rerun", job, "-G", 1, "--wait")["job_id"]
        self.assertEqual([self.cluster.drigs("logs", it).stdout for it in (job, again)], ["ranks: 2\n", "ranks: 1\n"])

    def test_a_submission_gets_one_warning_that_names_the_flag(self):
        (self.cluster.cwd / "run.sh").write_text("torchrun --nproc_per_node 2 train.py\n")
        for command in (
            ["--", "torchrun", "train.py"],
            ["run.sh"],
            ["--", "bash", "run.sh"],
            ["--files", "run.sh", "--", "sh", "./run.sh"],
        ):
            with self.subTest(command):
                self.assertEqual(self.warnings("--nodes", 2, *command), "")
                self.assertEqual(self.warnings("-G", 2, "--backend", "distributed", *command).count(FLAG), 1)
                self.assertEqual(self.warnings("--nodes", 2, *ASK, *command), "")
                self.assertEqual(self.warnings("-G", 2, *command), "")

    def test_python_has_the_warning_and_the_option(self):
        client = drigs.Client(self.cluster.controllers[0].url, self.cluster.secret)
        extra = {"nodes": 2, "hold": True}
        with self.assertWarnsRegex(UserWarning, FLAG):
            client.submit("cd src && accelerate launch train.py", extra=extra)
        with warnings.catch_warnings():
            warnings.simplefilter("error", UserWarning)
            job = client.submit("cd src && accelerate launch train.py", launcher="command", extra=extra)
        self.assertIn("2 ranks, which the command starts", self.cluster.drigs("inspect", job).stdout)

    def test_the_worker_finds_a_launcher_that_the_command_hides(self):
        def start(connected):
            rank = f"TORCHELASTIC_RUN_ID=none GROUP_WORLD_SIZE={connected} sleep 600"
            job = self.cluster.submit("--nodes", 2, "--chdir", "/", "--", "sh", "-c", f"echo started; {rank}")
            self.addCleanup(self.cluster.drigs, "cancel", job)
            self.cluster.wait_for_output(job, "started")
            return job

        def is_warned(job):
            return "--standalone" in json.dumps(self.cluster.json("inspect", job).get("warnings"))

        together, apart = start(2), start(1)
        wait_for("the warning", lambda: is_warned(apart))
        self.cluster.wait_for_output(apart, "--standalone")
        self.assertEqual([self.cluster.state(apart), is_warned(together)], ["RUNNING", False])

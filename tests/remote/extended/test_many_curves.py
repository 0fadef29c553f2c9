"""Appended lines add no Raft entries, and the controllers' memory does not grow with their number."""

import re
import time
from pathlib import Path

from cluster import ClusterTest
from drigs_testing import wait_for

# Ten lines a second until the file `more` appears, and then the rest of 10,000 lines.
APPEND = """
import json, math, os, time

with open(os.environ["DRIGS_RESULTS_FILE"], "a", buffering=1) as file:
    for step in range(10_000):
        print(json.dumps({"step": step, "loss": math.sin(step), "at": time.time()}), file=file)
        if not os.path.exists("/var/tmp/more"):
            time.sleep(0.1)
while not os.path.exists("/var/tmp/end"):
    time.sleep(1)
"""


class ManyCurves(ClusterTest):
    options = {"controllers": 3}

    def test_100_tasks_append_a_million_lines(self) -> None:
        cluster, scratch = self.cluster, self.cluster.workers[0].dir / "scratch"
        # In a directory that the worker lacks, each task would print a notice, and storing that costs a Raft entry.
        job = cluster.submit("--chdir", "/", "--array", "0-99", "-c", "0.1", "--", "python3", "-S", "-c", APPEND)

        def lowest(name: str) -> float:
            return min(it.get("numbers", {}).get(name, -1) for it in cluster.json("results", job))

        def has_whole_curves() -> bool:
            curves = [it for task in cluster.json("results", job, "--curves") for it in task["curves"]]
            return [(it["steps"][0], it["steps"][-1], len(it["steps"]) <= 1000) for it in curves] == [(0, 9999, True)] * 200

        def applied() -> int:
            return max(it["applied"] for it in cluster.json("cluster", "status")["members"])

        def memory() -> int:
            return int(re.search(r"RssAnon:\s*(\d+)", Path(f"/proc/{leader.process.pid}/status").read_text())[1]) << 10

        wait_for("all tasks to report", lambda: lowest("step") >= 20)
        leader = cluster.leader()
        entries, before, ages = applied(), memory(), []
        wait_for("20 s of lines", lambda: ages.append(-lowest("at") + time.time()) or lowest("step") >= 220)
        (scratch / "more").touch()
        wait_for("a million lines", lambda: lowest("step") == 9999)
        self.assertEqual(applied(), entries)
        unread = memory()
        # The last values come from the end of the file, so on a busy machine they are ahead of the curves.
        wait_for("whole curves", has_whole_curves)
        for _ in range(10):
            self.assertTrue(has_whole_curves())
        print(f"oldest value: {max(ages):.1f} s; leader's KiB before, after, after reads: {before >> 10}, {unread >> 10}, {memory() >> 10}")
        # Two curves of a million points would take 32 MB as floats.
        self.assertLess(memory() - before, 16 << 20)

        leader.kill()
        cluster.leader()
        wait_for("the new leader's results", lambda: lowest("step") == 9999)
        self.assertTrue(has_whole_curves())
        (scratch / "end").touch()
        cluster.wait_for_state(job, "COMPLETED")
        cluster.workers[0].kill()
        self.assertTrue(has_whole_curves())

"""A problem in storing results never repeats a command that succeeded, and the results stay within reach.

A task's curves have each step once, while it runs and after it ends.
"""

import json
import os
import shutil
import tempfile
from pathlib import Path
from typing import Any
from urllib.error import HTTPError
from urllib.request import Request

from cluster import Cluster, ClusterTest
from drigs_testing import TIMEOUT, wait_for
from storage_helpers import HTTP


class Results(ClusterTest):
    options = {"controllers": 1, "run_as": "daemon"}

    def setUp(self) -> None:
        self.dir = self.cluster.cwd = Path(tempfile.mkdtemp(dir=self.cluster.dir))
        (self.dir / "x").touch()
        self.drigs, self.error = self.cluster.drigs, self.cluster.error

    def finish(self, state: str, script: str, *flags: object, token: str | None = None) -> int:
        job = self.cluster.submit("--files", "x", *flags, "--", "sh", "-ec", script, token=token)
        self.cluster.wait_for_state(job, state)
        return job

    def task(self, job: int) -> dict:
        return self.cluster.json("inspect", job)["task_list"][0]

    def test_links_are_made_relative_or_skipped_with_a_note(self) -> None:
        script = 'mkdir out; echo w >out/e9.pt; ln -s "$PWD/out/e9.pt" out/best.pt; ln -s /var/log/debug.log out/debug.log'
        job = self.finish("COMPLETED", script, "--artifacts", "out", "--retry", 2)
        self.assertEqual(self.task(job)["attempt"], 1)
        note = "skipped the symbolic link `out/debug.log` -> `/var/log/debug.log`"
        self.assertIn(note, self.task(job)["ended"]["message"])
        self.assertIn(note, self.drigs("wait", job).stderr)
        self.assertIn(f"drigs: artifacts: {note}", self.drigs("logs", job).stdout)
        for place in "store", "worker":
            self.drigs("cp", "--from", place, f"{job}:out", place)
            self.assertEqual(sorted(os.listdir(self.dir / place)), ["best.pt", "e9.pt"])
            self.assertEqual(os.readlink(self.dir / place / "best.pt"), "e9.pt")
            self.assertEqual(self.drigs("cp", "--from", place, f"{job}:out/best.pt", "-").stdout, "w\n")

    def test_a_link_through_the_checkpoint_directory_stays_inside(self) -> None:
        script = 'cd "$DRIGS_CHECKPOINT_DIR"; echo w >e9.pt; ln -s "$DRIGS_CHECKPOINT_DIR/e9.pt" best.pt'
        job = self.finish("COMPLETED", script, "--artifacts", "out", "--checkpoint-sync", "--checkpoint-dir", "out")
        for place in "store", "worker":
            self.drigs("cp", "--from", place, f"{job}:out", place)
            self.assertEqual(os.readlink(self.dir / place / "best.pt"), "e9.pt")

    def test_only_the_owner_and_admins_reach_the_results_after_a_typo(self) -> None:
        ann, bob, viewer = self.cluster.token("ann"), self.cluster.token("bob"), self.cluster.token("eve", "viewer")
        job = self.finish("FAILED", "mkdir out; echo w >out/model.pt", "--artifacts", "otu", "--retry", 2, token=ann)
        self.assertEqual(self.task(job)["attempt"], 1)
        self.assertIn(f"drigs cp --from worker {job}.0:PATH DEST", self.task(job)["ended"]["message"])
        for token in ann, None:
            copied = self.drigs("cp", f"{job}:out/model.pt", "-", token=token)
            self.assertEqual(copied.stdout, "w\n")
            self.assertIn("copied from its directory on the worker", copied.stderr)
        for token in bob, viewer:
            self.assertEqual(self.drigs("cp", "--from", "worker", f"{job}:out/model.pt", "-", token=token, check=False).returncode, 5)
        self.drigs("cp", f"{job}:", "all", token=ann)
        self.assertEqual(sorted(os.listdir(self.dir / "all")), ["out", "x"])
        self.assertIn("is not in the artifacts", self.error("cp", "--from", "store", f"{job}:out", "."))
        self.drigs("storage", "delete", job)
        self.assertIn("was deleted", self.error("cp", f"{job}:out", "."))

    def test_a_job_without_artifacts_is_read_while_its_worker_keeps_it(self) -> None:
        job = self.finish("COMPLETED", "echo $DRIGS_TASK_ID >id; ln -s ../launch.json up", "--array", "0-2")
        kept = [self.cluster.workers[0].data / f"finished/{job}.{task}.1" for task in range(3)]
        wait_for("the attempts to be archived", lambda: all(it.exists() for it in kept))
        self.assertIn("points outside the directory", self.error("cp", f"{job}.0:up", "-"))
        self.assertRegex(self.error("cp", f"{job}.0:none", "-"), "^drigs: `none` does not exist")
        self.assertIn("has no task 3", self.error("cp", f"{job}.3:id", "-"))
        (kept[0] / "files/private").touch(0o600)
        self.assertIn("ermission denied", self.error("cp", f"{job}.0:private", "-"))
        shutil.rmtree(kept[1])
        # After a restore, a worker can have another user's attempt with the same id.
        record = json.loads((kept[2] / "launch.json").read_text())
        record["launch"]["env"]["DRIGS_JOB_USER"] = "another"
        (kept[2] / "launch.json").write_text(json.dumps(record))
        self.assertEqual(self.drigs("cp", f"{job}:id", "ids").stderr.count("no longer has the directory"), 2)
        self.assertEqual({it.parent.name: it.read_text() for it in self.dir.glob("ids/*/id")}, {"0": "0\n"})
        self.assertEqual(self.drigs("cp", f"{job}.1:id", "-", check=False).returncode, 3)

    def test_a_full_store_neither_repeats_the_command_nor_returns_older_results(self) -> None:
        token = self.cluster.token("carol")
        self.drigs("storage", "settings", "--user", "carol", "--quota", "1M")
        script = "if [ $DRIGS_ATTEMPT = 1 ]; then echo early >out; exit 1; fi; head -c 2M /dev/urandom >out"
        job = self.finish("FAILED", script, "--artifacts", "out", "--retry", 3, token=token)
        self.assertEqual(self.task(job)["attempt"], 2)
        self.assertEqual(len(self.drigs("cp", f"{job}:out", "-", text=False, token=token).stdout), 2 << 20)
        self.assertEqual(self.drigs("cp", "--attempt", 1, f"{job}:out", "-").stdout, "early\n")

    def test_a_crash_is_not_blamed_on_the_artifact_that_it_never_wrote(self) -> None:
        ended = self.task(self.finish("FAILED", "echo loss is NaN; exit 3", "--artifacts", "out"))["ended"]
        self.assertEqual((ended["reason"], ended["exit_code"], ended["message"]), ("EXIT", 3, "loss is NaN"))

    def test_sweep_values_reach_artifact_checkpoint_and_output_paths(self) -> None:
        script = self.dir / "job.sh"
        script.write_text(
            '#!/bin/sh\n#SBATCH --output=log-{lr}\nmkdir -p "my runs/$lr"; echo "$lr" >"my runs/$lr/a.pt"; echo "$DRIGS_CHECKPOINT_DIR"\n'
        )
        flags = ["--files", "x", "--sweep", "lr=0.1,a*", "--artifacts", "my runs/{lr}/*.pt", "--artifacts", "log-{lr}"]
        job = self.cluster.submit(*flags, "--checkpoint-sync", "--checkpoint-dir", "saved/{lr}", script)
        self.cluster.wait_for_state(job, "COMPLETED")
        for task, value in enumerate(["0.1", "a*"]):
            self.drigs("cp", "--from", "store", f"{job}.{task}:", task)
            self.assertEqual((self.dir / f"{task}/my runs/{value}/a.pt").read_text(), f"{value}\n")
            self.assertIn(f"/saved/{value}\n", (self.dir / f"{task}/log-{value}").read_text())

    def curves(self, job: int, *flags: object) -> dict:
        (task,) = self.cluster.json("results", job, "--curves", *flags)
        return {it["name"]: list(zip(it["steps"], it["values"], strict=True)) for it in task["curves"]}

    def test_live_results_and_curves_outlast_restarts_a_retry_and_the_workers_copy(self) -> None:
        """tensorflow/tensorboard#3732: a resumed run repeated the steps after its checkpoint."""
        worker, controller = self.cluster.workers[0], self.cluster.controllers[0]
        self.drigs("secret", "set", "KEY", input="hunter22")
        line = """printf '{"step": %s, "loss": %s, "=<b>%s": -1, "id": "007"}\\n' $step $DRIGS_ATTEMPT.5 $KEY >>$DRIGS_RESULTS_FILE"""
        script = f"""for step in $(seq $((2 * DRIGS_ATTEMPT - 1)) 4); do {line}; done; echo trained
            [ $DRIGS_ATTEMPT = 2 ] || {{ until [ -e /var/tmp/crash ]; do sleep 0.1; done; exit 1; }}"""
        job = self.cluster.submit("--files", "x", "--secret", "KEY", "--retry", 1, "--", "sh", "-ec", script)
        numbers = {"step": 4, "loss": 1.5, "=<b>********": -1}
        for daemon in None, worker, controller:
            if daemon:
                daemon.kill()
                daemon.start()
                self.cluster.leader()
            wait_for("live results", lambda: self.cluster.json("results", job)[0].get("numbers") == numbers)
            wait_for("live curves", lambda: self.curves(job).get("loss") == [(step, 1.5) for step in (1, 2, 3, 4)])
        self.assertEqual(self.task(job)["results"]["values"]["id"], "007")

        (worker.dir / "scratch/crash").touch()
        self.cluster.wait_for_state(job, "COMPLETED")
        kept = [worker.data / f"finished/{job}.0.{number}" for number in (1, 2)]
        wait_for("the attempts to be archived", lambda: all(it.exists() for it in kept))
        for path in kept:
            shutil.rmtree(path)
        self.assertEqual(self.curves(job, "--key", "loss"), {"loss": [(1, 1.5), (2, 1.5), (3, 2.5), (4, 2.5)]})
        rows = self.drigs("results", job, "--curves", "-o", "csv").stdout.splitlines()
        self.assertEqual(rows[:2], ["task_id,name,axis,step,value", f"{job}.0,'=<b>********,step,1,-1"])
        self.assertEqual(self.drigs("logs", job).stdout, "trained\n")
        self.drigs("storage", "delete", job)
        self.assertIn("no task has a curve", self.drigs("results", job, "--curves").stderr)

    def test_a_restored_results_file_continues_its_curves(self) -> None:
        script = """for step in 1 2 3; do echo '{"epoch": '$step', "loss": 1}' >>$DRIGS_RESULTS_FILE; done
            echo saved >$DRIGS_CHECKPOINT_DIR/last.ckpt; exit 1"""
        first = self.finish("FAILED", script, "--checkpoint-sync")
        script = """echo '{"epoch": 3, "loss": NaN}' >>$DRIGS_RESULTS_FILE"""
        second = self.cluster.json("rerun", first, "--resume", "--", "sh", "-c", script)
        self.cluster.wait_for_state(second["job_id"], "COMPLETED")
        self.assertEqual(self.curves(second["job_id"]), {"loss": [(1, 1), (2, 1), (3, None)]})
        self.assertEqual(self.curves(first), {"loss": [(1, 1), (2, 1), (3, 1)]})

    def test_curves_outlast_the_attempt_numbers_that_a_restore_skips(self) -> None:
        script = """step=$((DRIGS_ATTEMPT > 1 ? 2 : 0))
            printf '{"step": %s, "loss": 1}\\n' $((step + 1)) $((step + 2)) >$DRIGS_RESULTS_FILE; [ $step = 2 ]"""
        with Cluster(controllers=1) as cluster:
            job, (controller,) = cluster.submit("--empty-dir", "--export", "NONE", "--", "sh", "-c", script), cluster.controllers
            cluster.wait_for_state(job, "FAILED")
            wait_for("the attempt to be archived", (cluster.workers[0].data / f"finished/{job}.0.1").exists)
            cluster.drigs("cluster", "backup", "backup")
            controller.kill()
            shutil.rmtree(controller.data)
            cluster.drigs("cluster", "restore", "backup", "--data-dir", controller.data, "--id", 1, "--peers", f"1={controller.address}")
            controller.start()
            cluster.drigs("worker", "delete", "--yes", cluster.workers[0].name)
            cluster.add_worker()
            cluster.drigs("requeue", job)
            cluster.wait_for_state(job, "COMPLETED")
            self.assertGreater(cluster.json("results", job)[0]["attempt"], 1000)
            (task,) = cluster.json("results", job, "--curves")
            self.assertEqual((task["curves"][0]["steps"], task["error"]), ([1, 2, 3, 4], None))

    def test_http_has_numbers_and_curves_for_those_who_may_read_the_output(self) -> None:
        ann, bob = self.cluster.token("dora"), self.cluster.token("emil")
        script = """printf '{"loss": 9}\\n{"loss": 1e-05, "seed": 9007199254740993, "gap": NaN}' >$DRIGS_RESULTS_FILE"""
        job = self.finish("COMPLETED", script, "--array", "0-32", "-c", "0.1", token=ann)

        def get(path: str, token: str = bob) -> tuple[int, Any]:
            request = Request(f"{self.cluster.controllers[0].url}/v1/jobs/{job}{path}", headers={"Authorization": f"Bearer {token}"})
            try:
                response = HTTP.open(request, timeout=TIMEOUT)
            except HTTPError as error:
                response = error
            with response:
                return response.status, json.load(response)

        self.drigs("settings", "set", "--private-jobs", "false")
        self.addCleanup(self.drigs, "settings", "set", "--private-jobs", "true")
        task = get("/tasks")[1][0]
        self.assertEqual((task["numbers"], task["results"]["loss"]), ({"loss": 1e-05, "seed": 9007199254740993}, "1e-05"))
        curve = {"name": "loss", "tag": "loss", "directory": "", "axis": "line", "axes": ["line"], "thinned": False}
        curve |= {"steps": [1, 2], "values": [9, 1e-05], "origins": [0, 0]}
        expected = [{"task_id": f"{job}.{it}", "attempts": [f"{job}.{it}.1"], "curves": [curve], "error": None} for it in range(33)]
        self.assertEqual(get("/curves")[1] + get("/curves?cursor=31")[1], expected)
        self.assertEqual(self.cluster.json("results", job, "--curves"), expected)
        self.assertEqual(get("/curves?tasks=2&key=other")[1][0]["curves"], [{**curve, "steps": [], "values": [], "origins": []}])
        self.assertEqual([get(it)[0] for it in (".33/curves", "/curves?tasks=a", ".1/curves?tasks=1")], [404, 400, 400])

        self.drigs("settings", "set", "--private-jobs", "true")
        self.assertEqual([get("/curves", token)[0] for token in (ann, bob)], [200, 403])
        task = get("/tasks")[1][0]
        self.assertEqual((task["numbers"], task["results"]), ({}, {}))
        self.assertIn("are private", task["results_error"])
        self.assertRegex(self.drigs("results", job, token=bob).stderr, r"\Adrigs: warning: the results are private.*\n\Z")
        for flags in ["--curves"], ["--sort", "loss"]:
            self.assertIn("are private", self.error("results", job, *flags, token=bob))
        self.drigs("grant", job, "emil", token=ann)
        self.assertEqual(get(".0/curves"), (200, expected[:1]))

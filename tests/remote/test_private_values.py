"""Neither a job's reader nor a stranger can fetch a variable or secret of the job, however it was passed."""

import json
import re
import urllib.error
import urllib.request

from drigs_testing import TIMEOUT, wait_for
from project_helpers import ProjectTest, sh

# It prints and reports only the secret, which DRIGS masks. The command does not contain the mark.
WORK = """test "${KEY#ses}" != "$KEY"
mkdir -p out; echo public | tee out/model $DRIGS_CHECKPOINT_DIR/last.ckpt; echo "ValueError: $TOKEN"
for step in 1 2; do echo "{\\"step\\": $step, \\"loss\\": 1, \\"url\\": \\"$TOKEN\\", \\"a$TOKEN\\": 2}"; done >$DRIGS_RESULTS_FILE
"""
STORED = ["--files", "code", "--artifacts", ".", "--checkpoint-sync", "--secret", "TOKEN"]
OF_A_JOB = """inspect {0}; inspect {0}.0; explain {0}; logs {0}; wait {0} --timeout 1ms; results {0}; results {0} --curves
artifacts {0}; rerun {0} --dry-run; cp {0}: -; cp --checkpoint {0}: -; cp --from code {0}: -; cp --from worker {0}: -"""
OF_THE_CLUSTER = "jobs -a; jobs --search sesame; events --since 1h; usage; status; workers; services; dataset list; secret list"


class PrivateValues(ProjectTest):
    def submit_in_every_way(self):
        """gocd/gocd#2689, amanjpro/greenish#69, Finsys/dockhand#924: a value was hidden in one place, and shown in another."""
        cluster, check = self.cluster, WORK.splitlines()[0]
        cluster.drigs("secret", "set", "TOKEN", input="sesame-secret")
        entry = {"entrypoint": WORK, "env": {"KEY": "sesame-job-file"}}
        self.write(
            {
                "code": "sesame-code",
                "drigs.sh": f"#!/bin/sh -e\n#DRIGS --env KEY=sesame-line\n{WORK}",
                "sub/slurm.sh": f"#!/bin/bash -e\n#SBATCH --export=ALL,KEY=sesame-sbatch\n{WORK}",
                "first.sh": f"#!/usr/bin/env -S KEY=sesame-first-line sh -e\n{WORK}",
                "job.json": json.dumps({"execution": entry}),
                "exported": "KEY=sesame-export-file\0",
            }
        )
        shell = {"KEY": "sesame-shell", "TOKEN": "sesame-copy"}
        ways = [["-e", "KEY=sesame-flag", *sh(WORK)], ["-e", "KEY", *sh(WORK)], ["--export", "ALL", *sh(WORK)]]
        ways += [["drigs.sh"], ["sub/slurm.sh"], ["first.sh"], ["job.json"], ["--checkpoint-dir", "sub", "sub/slurm.sh"]]
        stored = [cluster.submit(*STORED, *way, env=shell) for way in ways]
        for job in stored:
            self.finish(job)
        stored.append(cluster.json("rerun", stored[3], "--resume", "-e", "KEY=sesame-rerun")["job_id"])
        others = [self.client.submit(["sh", "-ec", check], env={"KEY": "sesame-python"}, files=["code"])]
        others.append(self.http("POST", "/v1/jobs", {"execution": {**entry, "entrypoint": check}})[1]["job_id"])
        for flag in "--export=KEY=sesame-list", "--export-file=exported", "--export=ALL":
            words = ["slurm", "sbatch", "--parsable", "-D", "/", "-o", "/dev/null", flag, "--wrap", check]
            others.append(cluster.drigs(*words, env=shell).stdout.strip())
        for job in stored + others:
            self.finish(job)
        failed = [cluster.submit(*STORED, "-e", "KEY=sesame-failed", *sh(WORK + "exit 1"))]
        failed.append(cluster.submit("-e", "PATH=/sesame-path", "--", "missing"))
        for job in failed:
            self.finish(job, "FAILED")
        self.write({"pyproject.toml": "[tool.drigs]\nenv = ['KEY=sesame-default']\n", "requirements.txt": ""})
        others.append(cluster.submit("--hold", "--", "true"))
        self.new_directory()
        return stored, stored + others + failed

    def get(self, path, token):
        request = urllib.request.Request(self.cluster.controllers[0].url + path, headers={"Authorization": f"Bearer {token}"})
        try:
            with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(request, timeout=TIMEOUT) as response:
                # A stream of events does not end.
                return response.read1() if "event-stream" in response.headers.get("Content-Type", "") else response.read()
        except urllib.error.HTTPError as error:
            return error.read()

    def fetch(self, jobs, token):
        """Yields the source and the bytes of all that the commands and HTTP routes give this user."""
        lines = [f"-o json {it}" for it in re.split("; |\n", "\n".join([OF_THE_CLUSTER, *map(OF_A_JOB.format, jobs)]))]
        lines += [f"slurm scontrol write batch_script {it} -" for it in jobs]
        for line in [*lines, "slurm scontrol show job", "slurm squeue -t all -o %o%k%Z", "slurm sacct -aP -o ALL"]:
            done = self.cluster.drigs(*line.split(), token=token, check=False, text=False)
            self.assertNotIn(b"Usage:", done.stderr, line)
            yield line, done.stdout + done.stderr
        for route, methods in json.loads(self.get("/openapi.json", token))["paths"].items():
            names = [it["name"] for it in methods.get("get", {}).get("parameters", [])]
            variants = {"kind": ["?kind=checkpoint", "?kind=code"], "spec": ["?spec=true"]}
            queries = ["?timeout=0" if route.endswith("/wait") else "", *(it for name in names for it in variants.get(name, []))]
            for path in {route.replace("{id}", str(job)) + query for job in jobs for query in queries}:
                if "get" in methods and "{" not in path:
                    yield path, self.get(path, token)

    def test_no_copy_has_a_marked_value(self):
        cluster = self.cluster
        self.add_worker(has_tools=False)
        with self.as_admin():
            stranger = cluster.token("cy")
        wait_for("a ready worker", lambda: cluster.json("status")["workers_ready"])
        stored, jobs = self.submit_in_every_way()
        self.assertEqual([job for job in jobs if cluster.drigs("grant", job, "bob").stderr], [])

        # The same search finds the values for their owner, whose copies are unchanged.
        script = stored[3]
        own = dict(self.fetch([script], self.ann))
        for source in f"-o json cp --checkpoint {script}: -", f"/v1/jobs/{script}/artifacts/download?kind=checkpoint":
            self.assertEqual(set(re.findall(rb"sesame-\w+", own[source])), {b"sesame-line", b"sesame-secret"})
        self.assertIn(b"sesame-code", own[f"-o json cp {script}: -"])
        for token in stranger, self.bob:
            seen = dict(self.fetch(jobs, token))
            self.assertEqual({source: found for source, it in seen.items() if (found := re.findall(rb".{0,80}sesame-\w+", it))}, {})
        for job in stored:
            for source in f"-o json cp {job}: -", f"-o json cp --checkpoint {job}: -", f"/v1/jobs/{job}/artifacts/download":
                self.assertIn(b"public\n", seen[source], source)

        self.write({"own": "KEY=1"})
        taken = cluster.submit("--files", ".", "--input", f"{script}=in", *sh("echo got $(find in -type f | sort)"), token=self.bob)
        self.assertEqual(self.got(taken), ["in/out/model"])
        with self.as_admin():
            cluster.drigs("settings", "set", "--private-jobs", "false")
        self.assertIn("every user of this cluster sees", cluster.drigs("grant", script, "cy").stderr)

"""Jobs whose directory or Python environment exists on only some workers."""

from pathlib import Path

from cluster import ClusterTest
from drigs_testing import wait_for


class HostPaths(ClusterTest):
    options = {"controllers": 1, "workers": 2}

    def submit_with_preference(self, *args: str, cwd: Path, env: dict[str, str]) -> int:
        """Submits a job that waits an hour. On a busy machine the workers may answer too late, so this tries again."""

        def submit() -> int:
            job = self.cluster.submit("--begin", "now+1h", *args, cwd=cwd, env=env)
            return "waits for the workers that had" in self.cluster.drigs("explain", job).stdout and job

        return wait_for("a preference", submit)

    def test_all_tasks_run_on_the_worker_that_has_the_path(self) -> None:
        cluster = self.cluster
        project, venv = cluster.cwd / "project", cluster.cwd / "venv"
        project.mkdir()
        copy = rf"^drigs: warning: attempt \S+ on worker-2: the job runs in this worker's own `{project}`, [^;]+$"
        for worker, path, options, said in [
            (cluster.workers[1], project, {"cwd": project, "env": {}}, copy),
            (cluster.workers[0], venv, {"cwd": Path("/"), "env": {"VIRTUAL_ENV": str(venv)}}, "^$"),
        ]:
            worker.shell(f"mkdir -p {path}")
            job = self.submit_with_preference("-a", "0-3", "-c", "16", "--", "true", **options)
            cluster.drigs("update", job, "--begin", "now")
            self.assertRegex(cluster.drigs("wait", job).stderr, said)
            tasks = cluster.json("inspect", job)["task_list"]
            self.assertEqual([(it["worker_names"], it["attempt"]) for it in tasks], [([worker.name], 1)] * 4)

    def test_a_job_runs_with_a_warning_if_no_worker_has_its_directory(self) -> None:
        cwd = self.cluster.cwd / "laptop"
        cwd.mkdir()
        for args, place in [([], "`"), (["--artifacts", "out"], "a new, empty directory")]:
            said = self.cluster.drigs("submit", "--wait", *args, "--", "touch", "out", cwd=cwd).stderr
            self.assertRegex(said, rf"warning: attempt \d+\.0\.1 on worker-\d: this worker cannot enter `{cwd}`.* so it runs in {place}")

    def test_private_jobs_hide_the_warning_from_other_users(self) -> None:
        cluster = self.cluster
        ann, bob = cluster.token("ann"), cluster.token("bob")
        job = cluster.submit("--", "sleep", "600", token=ann, env={"VIRTUAL_ENV": "/no/secret-venv"})
        self.addCleanup(cluster.drigs, "cancel", job)
        wait_for("the warning", lambda: cluster.json("inspect", job).get("warnings"))
        for command in ["explain", "inspect", "jobs"]:
            seen = ["secret-venv" in str(cluster.json(command, job, token=token)) for token in (ann, bob)]
            self.assertEqual(seen, [True, False], command)

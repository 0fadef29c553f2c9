"""Jobs whose directory or Python environment exists on only some workers."""

from cluster import ClusterTest
from drigs_testing import wait_for


class HostPaths(ClusterTest):
    options = {"controllers": 1, "workers": 2}

    def test_a_copy_is_used_only_with_chdir(self) -> None:
        cluster = self.cluster
        project = cluster.cwd / "project"
        project.mkdir()
        cluster.workers[1].shell(f"mkdir -p {project}; touch {project}/of-the-copy")
        done = cluster.drigs("run", "-l", "worker=worker-2", "--", "ls", cwd=project)
        self.assertEqual((done.stdout, "new, empty directory" in done.stderr), ("", True))
        self.assertEqual(cluster.drigs("run", "-l", "worker=worker-2", "--chdir", project, "--", "ls").stdout, "of-the-copy\n")

    def test_a_job_is_refused_if_no_worker_has_its_environment(self) -> None:
        venv = self.cluster.cwd / "venv"
        (venv / "bin").mkdir(parents=True)
        self.cluster.workers[0].shell(f"mkdir -p {venv}/bin")
        options = {"cwd": "/", "env": {"VIRTUAL_ENV": str(venv)}}
        self.assertRegex(self.cluster.error("run", "--", "true", **options), "Python environment.*`--project`.*`-e VIRTUAL_ENV=`")
        self.cluster.drigs("run", "-e", "VIRTUAL_ENV=", "--", "true", **options)

    def test_private_jobs_hide_the_warning_from_other_users(self) -> None:
        cluster = self.cluster
        ann, bob = cluster.token("ann"), cluster.token("bob")
        (cluster.cwd / "secret-dir").mkdir()
        job = cluster.submit("--", "sleep", "600", token=ann, cwd=cluster.cwd / "secret-dir")
        self.addCleanup(cluster.drigs, "cancel", job)
        wait_for("the warning", lambda: cluster.json("inspect", job).get("warnings"))
        for command in ["explain", "inspect", "jobs"]:
            seen = ["secret-dir`; to upload" in str(cluster.json(command, job, token=token)) for token in (ann, bob)]
            self.assertEqual(seen, [True, False], command)

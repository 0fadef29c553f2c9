"""Submission checks and the durability of the controller's state, through the real programs."""

import contextlib
import sqlite3

from cluster import ClusterTest


class State(ClusterTest):
    options = {"controllers": 1, "workers": 0}

    def restart_controller(self):
        self.cluster.controllers[0].kill()
        self.cluster.controllers[0].start()
        self.cluster.leader()

    def test_sqlite_client_does_not_delete_the_live_wal(self):
        self.cluster.submit("--", "true")
        database = (self.cluster.controllers[0].data / "state.db").resolve(strict=True)
        with contextlib.closing(sqlite3.connect(database)) as connection:
            connection.execute("SELECT count(*) FROM jobs").fetchall()
        self.assertTrue(database.with_name(f"{database.name}-wal").exists())

    def test_ownership_rules_survive_a_restart(self):
        cluster = self.cluster
        ann, bob = cluster.token("ann"), cluster.token("bob")
        cluster.drigs("secret", "set", "HF_TOKEN", input="made-up-value", token=ann)
        job = cluster.submit("--model", "chat", "--artifacts", "out", "--", "true", token=ann)
        self.restart_controller()
        cases = [("--model", "chat", f"belongs to job {job}"), ("--input", job, "another user"), ("--secret", "HF_TOKEN", "secret set")]
        for flag, value, error in cases:
            for mode in ("--dry-run", "--hold"):
                self.assertIn(error, cluster.error("submit", mode, flag, value, "--", "true", token=bob))
                cluster.drigs("submit", mode, flag, value, "--", "true", token=ann)

    def test_dry_run_and_inspect_show_the_settings(self):
        source = self.cluster.submit("--artifacts", "out", "--", "true")
        flags = ["--artifacts", "results", "--input", f"{source}:out=data", "--service", "api", "--port", 8123, "-a", "0-1", "--", "true"]
        dry_run = self.cluster.drigs("submit", "--dry-run", *flags)
        self.assertIn("cannot all listen on port 8123", dry_run.stderr)
        for shown in (dry_run.stdout, self.cluster.drigs("inspect", self.cluster.submit(*flags)).stdout):
            for expected in ("results", f"{source}:out=data", "afterok", "api", "8123"):
                self.assertIn(expected, shown)

    def test_exported_copy_of_a_secret_is_not_stored(self):
        self.cluster.drigs("secret", "set", "HUB_LOGIN", input="made-up-login")
        job = self.cluster.submit("--export", "ALL", "--secret", "HUB_LOGIN", "--", "true", env={"HUB_LOGIN": "made-up-login"})
        self.assertNotIn("made-up-login", self.cluster.drigs("inspect", job, "-o", "json").stdout)

    def test_array_with_artifacts_needs_its_own_directories(self):
        (self.cluster.cwd / "note").touch()
        for flags, warns in ((["-a", "0-1"], True), (["-a", "0-1", "--files", "note"], False), ([], False)):
            done = self.cluster.drigs("submit", "--artifacts", "out", *flags, "--", "true")
            self.assertEqual("each other's artifacts" in done.stderr, warns, flags)
        self.assertIn("--chdir", self.cluster.error("submit", "--files", "note", "-C", "data", "--", "true"))

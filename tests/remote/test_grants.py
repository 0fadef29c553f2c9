"""A reader of a job can read that job and use it as an input, and can read nothing else and change nothing."""

import json
import tempfile
from pathlib import Path
from urllib.parse import quote

from project_helpers import ProjectTest, drigs, sh

WORK = """mkdir out; head -c 3M /dev/urandom >out/big; echo $1 | tee out/name $DRIGS_CHECKPOINT_DIR/last.ckpt
echo '{"loss": 0.125}' >$DRIGS_RESULTS_FILE"""


class Grants(ProjectTest):
    @classmethod
    def setUpClass(cls):
        super().setUpClass()
        cls.add_worker(has_tools=False)

    def user(self, name, role="user"):
        with self.as_admin():
            return self.cluster.token(name, role)

    def work(self, name, token=None):
        self.write({"code": "private"})
        flags = ["--files", ".", "--artifacts", "out", "--checkpoint-sync", "-e", "KEY=hunter2"]
        job = self.cluster.submit(*flags, *sh(WORK), "sh", name, token=token)
        self.cluster.drigs("wait", job, token=token)
        return job

    def visible(self, job, token):
        """Returns what the user can read of a job, and checks that each refusal calls it private."""
        found = []
        for *command, expected in [
            ("logs", job, "model-"),
            ("cp", f"{job}:out/name", "-", "model-"),
            ("cp", "--checkpoint", f"{job}:last.ckpt", "-", "model-"),
            ("results", job, "0.125"),
            ("inspect", job, "urandom"),
            ("artifacts", job, "out/big"),
        ]:
            done = self.cluster.drigs(*command, token=token, check=False)
            found.append(expected in done.stdout)
            self.assertRegex(done.stdout + done.stderr, "." if found[-1] else "private", command)
        listed = self.cluster.json("jobs", "--search", "URANDOM model-", token=token)
        found.append(job in [it["job_id"] for it in listed])
        found.append(self.http("GET", f"/v1/jobs/{job}/artifacts/download?path=out/name", token=token)[0] == 200)
        (all_or_nothing,) = set(found)
        return all_or_nothing

    def test_a_grant_opens_one_job_to_one_user_until_it_is_revoked(self):
        """masumi-network/sokosumi#4317: a reader could share a job further, and end the owner's share."""
        cluster, bob, cy = self.cluster, self.bob, self.user("cy", "viewer")
        job, other = self.work("model-a"), self.work("model-b")
        self.assertFalse(self.visible(job, bob))
        self.assertEqual(cluster.json("grant", job, "bob")["readers"], ["bob"])
        self.assertEqual([self.visible(*it) for it in [(job, bob), (other, bob), (job, cy)]], [True, False, False])

        shown = json.dumps([cluster.json("inspect", job, token=bob), self.http("GET", f"/v1/jobs/{job}", token=bob)])
        self.assertNotRegex(shown, "hunter2|files_handle")
        self.assertIn("private", cluster.error("rerun", job, token=bob))
        self.assertIn("only its owner", cluster.error("dataset", "create", "copy", "--from-job", f"{job}:out", token=bob))
        status, problem = self.http("POST", "/v1/datasets", {"name": "copy", "from_job": f"{job}:out"}, token=bob)
        self.assertEqual((status, "only its owner" in problem["detail"]), (403, True))
        with self.as_admin():
            cluster.drigs("settings", "set", "--private-jobs", "false")
            self.assertIn("files are private", cluster.error("rerun", job, token=bob))
            cluster.drigs("settings", "set", "--private-jobs", "true")
        for command in ["grant", job, "cy"], ["revoke", job], ["requeue", job], ["storage", "delete", job]:
            self.assertIn("role admin is required", cluster.error(*command, token=bob))
        cluster.error("cp", "--from", "code", f"{job}:code", "-", token=bob)

        flags = ["--files", ".", "--input", f"{job}=in", *sh("echo got $(cat in/out/name code) $(wc -c <in/out/big)")]
        used, late = cluster.submit(*flags, token=bob), cluster.submit("--hold", *flags, token=bob)
        self.assertEqual(self.got(used), ["model-a private 3145728"])
        self.assertIn("drigs grant", cluster.error("submit", "--input", other, "--", "true", token=bob))

        cluster.drigs("grant", job, "--everyone")
        self.assertTrue(self.visible(job, cy))
        self.assertEqual(cluster.json("revoke", job)["readers"], [])
        self.assertEqual([self.visible(job, it) for it in (bob, cy)], [False, False])
        cluster.drigs("release", late, token=bob)
        self.finish(late, "FAILED")
        self.assertIn("private", cluster.drigs("explain", late, token=bob).stdout)

    def files_for_bob(self, job, *flags):
        """Returns the names of the files that the reader gets, which are the same from the CLI and from Python."""
        self.finish(job)
        self.assertEqual(self.cluster.drigs("grant", job, "bob").stderr, "")
        copy = Path(tempfile.mkdtemp(dir=self.cluster.dir))
        self.cluster.drigs("cp", *flags, f"{job}:", copy / "cli", token=self.bob)
        drigs.Client(self.cluster.controllers[0].url, self.bob).download(job, "", copy / "python", checkpoint=bool(flags))
        found = [sorted(str(it.relative_to(top)) for it in top.rglob("*") if not it.is_dir()) for top in (copy / "cli", copy / "python")]
        self.assertEqual(*found)
        return " ".join(found[0])

    def test_a_reader_gets_no_uploaded_path(self):
        """actions/upload-artifact#599: storing the whole directory published its credentials. Hiding all dot files broke other users."""
        cluster, script = self.cluster, "echo new | tee out/model out/changed .coverage >/dev/null"
        self.write({".env": "key", "out/changed": "key", "out/config": "key"})
        (self.dir / "link").symlink_to(".env")
        job = cluster.submit("--files", ".", "--artifacts", ".", "--checkpoint-sync", "--checkpoint-dir", "out", *sh(script))
        self.assertEqual(self.files_for_bob(job), ".coverage out/model")
        self.assertRegex(self.files_for_bob(job, "--checkpoint"), r"^(\S*(\.coverage|model) ?)+$")
        self.assertEqual(cluster.drigs("cp", f"{job}:.env", "-").stdout, "key")
        named = cluster.submit("--files", ".", "--artifacts", ".env", "--artifacts", "out/model", *sh(script))
        self.assertEqual(self.files_for_bob(named), "out/model")

        # These jobs get the files without uploading them.
        self.new_directory()
        self.write({"own": "key"})
        resumed = cluster.json("rerun", job, "--resume", "--prefer-upload", "--files", ".")["job_id"]
        self.assertEqual(self.files_for_bob(resumed), ".coverage out/model")
        self.assertRegex(self.files_for_bob(resumed, "--checkpoint"), r"^(\S*(\.coverage|model) ?)+$")
        taking = ["--files", ".", "--artifacts", ".", "--input", f"{job}=in", *sh("cp in/out/model made")]
        before, after = cluster.submit(*taking), cluster.submit(*taking)
        self.assertEqual(self.files_for_bob(before), "in/.coverage in/out/model made")

        self.finish(after)
        cluster.drigs("storage", "delete", job)
        self.assertEqual(self.files_for_bob(after), "made")
        cluster.drigs("storage", "delete", "--kind", "files", late := self.work("model-late"))
        cluster.drigs("grant", late, "bob")
        self.assertIn("no longer stored", cluster.error("cp", f"{late}:out/name", "-", token=self.bob))
        self.assertIn("model-late", cluster.drigs("logs", late, token=self.bob).stdout)

    def test_the_deletion_of_a_user_ends_both_directions(self):
        """Scille/parsec-cloud#334: a workspace could be shared with a revoked user."""
        dan = self.user("dan")
        own, theirs = self.work("model-a"), self.work("model-d", dan)
        self.assertEqual(self.http("PUT", f"/v1/jobs/{own}/readers/dan")[0], 204)
        self.cluster.drigs("grant", theirs, "ann", token=dan)
        self.assertTrue(self.visible(theirs, self.ann))
        with self.as_admin():
            self.cluster.drigs("user", "delete", "dan", "--yes")
        self.assertIn("no user named `dan`", self.cluster.error("grant", own, "dan"))
        self.assertFalse(self.visible(own, self.user("dan")))
        self.assertNotIn("model-", self.cluster.drigs("logs", theirs, check=False).stdout)
        self.assertNotIn("readers", self.cluster.json("inspect", theirs))

    def test_a_search_finds_a_sweeps_values_only_for_its_readers(self):
        sweep = ["--sweep", "a=" + ",".join(map(str, range(500))), "--sweep", "rate=0.1,0.017"]
        job = self.cluster.submit("--hold", "--name", "grid", *sweep, "--", "train.py", "{rate}")

        def found(words, token=None):
            listed = [it["job_id"] for it in self.cluster.json("jobs", "--search", words, token=token)]
            over_http = self.http("GET", f"/v1/jobs?search={quote(words)}", **({"token": token} if token else {}))[1]
            self.assertEqual([int(it["job_id"]) for it in over_http], listed)
            return job in listed

        self.assertEqual([found(it) for it in ("train.py RATE=0.017 a=50", "0.017", "rate=0.2", "a=499")], [True, True, False, False])
        self.assertEqual([found(it, self.bob) for it in ("grid", "rate=0.017", "rate")], [True, False, False])
        self.cluster.drigs("grant", job, "bob")
        self.assertTrue(found("rate=0.017", self.bob))

    def test_a_search_pages_through_commands_and_projects(self):
        jobs = [self.cluster.submit("--hold", "--", "train", f"--lr={it % 3}", "<b>\n=1") for it in range(9)]
        found, path = [], f"/v1/jobs?search=--LR%3D1+{self.dir.name}&limit="
        for limit in 1, 2, 3, 100:
            found = self.http("GET", f"{path}{limit}")[1]
            self.assertEqual([int(it["job_id"]) for it in found], jobs[-2::-3][:limit])
        self.assertEqual((found[0]["command"], found[0]["project"]), ("train --lr=1 <b> =1", self.dir.name))
        self.assertEqual(self.http("GET", f"{path}1", token=self.bob)[1], [])
        for flags in ["--search", "--lr=2"], ["-o", "wide"]:
            self.assertRegex(self.cluster.drigs("jobs", *flags).stdout, f"{self.dir.name} +train --lr=2")

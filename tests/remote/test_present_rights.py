"""Tokens and open streams have the rights that their user has now."""

import http.client
import json
import subprocess

from drigs_testing import DRIGS, TIMEOUT, wait_for
from test_services import UPGRADE, GatewayTest, serve

ECHO = ["--", "sh", "-c", "echo up; cat"]


class PresentRights(GatewayTest):
    options = {"controllers": 1}

    @classmethod
    def setUpClass(cls):
        super().setUpClass()
        cls.token, cls.api = cls.cluster.token("ann"), f"{cls.cluster.controllers[0].url}/v1"

    def set_role(self, name, role):
        self.cluster.drigs("user", "create", name, "--role", role)

    def spawn(self, *args, token):
        """Starts a command, and waits for its first line."""
        pipes = dict.fromkeys(["stdin", "stdout", "stderr"], subprocess.PIPE)
        client = self.cluster.spawn(DRIGS, *args, token=token, **pipes)
        self.assertEqual(client.stdout.readline(), "up\n")
        return client

    def start(self, token):
        """Starts a job that prints what `say` gives it."""
        script = "touch /var/tmp/$DRIGS_JOB_ID; echo up; tail -f /var/tmp/$DRIGS_JOB_ID"
        job = self.cluster.submit("--chdir", "/", "--", "sh", "-c", script, token=token)
        self.addCleanup(self.cluster.drigs, "cancel", job)
        self.cluster.wait_for_output(job, "up")
        return job

    def say(self, job, text):
        with (self.cluster.workers[0].dir / f"scratch/{job}").open("a") as file:
            print(text, file=file)
        self.cluster.wait_for_output(job, text)

    def follow(self, job, token):
        """Follows a job over gRPC and HTTP. Returns a function that checks that both have ended without further output."""
        client, response = self.spawn("logs", "-f", job, token=token), self.request(f"{self.api}/jobs/{job}/logs?follow=true", token=token)
        self.assertEqual(response.readline(), b"up\n")

        def have_ended():
            self.assertNotEqual(client.wait(TIMEOUT), 0)
            self.assertEqual(client.stdout.read(), "")
            self.assertIn("private", client.stderr.read())
            with self.assertRaises(http.client.IncompleteRead) as cut:
                response.read()
            self.assertEqual(cut.exception.partial, b"")

        return have_ended

    def test_a_revocation_ends_only_that_readers_streams(self):
        cluster, job = self.cluster, self.start(self.token)
        bob, cy = cluster.token("bob"), cluster.token("cy", "viewer")
        cluster.drigs("grant", job, "bob", "cy")
        have_ended, other = self.follow(job, bob), self.spawn("logs", "-f", job, token=cy)
        cluster.drigs("revoke", job, "bob")
        self.say(job, "later")
        have_ended()
        self.assertEqual(other.stdout.readline(), "later\n")

    def test_private_jobs_end_the_streams_of_strangers(self):
        cluster, job = self.cluster, self.start(self.token)
        cluster.drigs("settings", "set", "--private-jobs", "false")
        have_ended, own = self.follow(job, cluster.token("dee")), self.spawn("logs", "-f", job, token=self.token)
        cluster.drigs("settings", "set", "--private-jobs", "true")
        self.say(job, "later")
        have_ended()
        self.assertEqual(own.stdout.readline(), "later\n")

    def test_a_lowered_admin_keeps_only_the_streams_of_a_user(self):
        """openclaw/crabbox#830, snikket-im/snikket-server#78: open connections and web sessions kept an admin's rights."""
        cluster, ada = self.cluster, self.cluster.token("ada", "admin")
        theirs, own = self.start(self.token), cluster.submit("--user", "ada", "--", "sleep", 600)
        cluster.wait_for_state(own, "RUNNING")
        url = serve(cluster, "app", token=self.token)["urls"][0]
        session = self.request(f"{self.api}/services/ann/app/session", method="POST", token=ada)
        cookie = {"Cookie": session.headers["Set-Cookie"].partition(";")[0]}
        tunnel = self.send(f"{url}upgrade/lowered", token="", headers={**UPGRADE, **cookie})
        self.assertEqual(tunnel.getresponse().status, 101)
        events = self.request(f"{self.api}/events?limit=1", token=ada, headers={"Accept": "text/event-stream"})
        have_ended = self.follow(theirs, ada)
        foreign, kept = (self.spawn("exec", "-i", job, *ECHO, token=ada) for job in (theirs, own))

        self.set_role("ada", "user")
        self.say(theirs, "later")
        have_ended()
        self.assertNotEqual(foreign.wait(TIMEOUT), 0)
        self.assertIn("role admin is required", foreign.stderr.read())
        wait_for("the tunnel to close", lambda: "closed /upgrade/lowered" in self.get(url)["events"])
        self.refused(403, "role admin is required", url, token="", headers=cookie)
        print("still", file=kept.stdin, flush=True)
        self.assertEqual(kept.stdout.readline(), "still\n")

        # Only admins get the events about tokens.
        cluster.token("hidden")
        last = cluster.submit("--hold", "--", "true")
        for line in events:
            self.assertNotIn(b"hidden", line)
            if line.startswith(b"data:") and json.loads(line[5:]).get("job_id") == last:
                break
        else:
            self.fail("the stream of events has ended")

        self.set_role("ada", "viewer")
        self.assertNotEqual(kept.wait(TIMEOUT), 0)

    def test_a_token_has_the_lower_of_its_own_role_and_its_users(self):
        """irlnathan/activityoverlord#26: a lowered admin could use the old login to become an admin again."""
        cluster = self.cluster
        tokens = [cluster.token("eve", role) for role in ("viewer", "user", "admin")]
        self.assertIn("cannot lower your own role", cluster.error("user", "create", "eve", "--role", "user", token=tokens[2]))
        for role, expected in [("viewer", "viewer viewer viewer"), ("admin", "viewer user admin"), ("user", "viewer user user")]:
            self.set_role("eve", role)
            self.assertEqual(" ".join(cluster.json("whoami", token=it)["role"] for it in tokens), expected)
            # A new login changes no role.
            self.assertEqual(cluster.json("user", "create", "eve")["role"], role)
        self.assertIn("role admin is required", cluster.error("user", "create", "eve", "--role", "admin", token=tokens[2]))
        self.assertIn("drigs user create eve --role admin", cluster.error("token", "create", "--user", "eve", "--role", "admin"))
        self.assertNotRegex(cluster.drigs("token", "list").stdout, r"admin +eve")
        self.assertNotIn("eve", json.dumps(self.get(f"{self.api}/policy")))

    def test_a_jobs_token_follows_its_owners_role(self):
        cluster = self.cluster
        words = ["slurm", "sbatch", "--parsable", "-D", "/", "-o", "/dev/null", "--wrap", "echo $DRIGS_TOKEN >/var/tmp/token; sleep 600"]
        cluster.drigs(*words, token=cluster.token("fay"))
        path = cluster.workers[0].dir / "scratch/token"
        token = wait_for("the job's token", lambda: path.exists() and path.read_text().strip())
        self.set_role("fay", "viewer")
        self.assertIn("fay is now a viewer", cluster.error("submit", "--dry-run", "--", "true", token=token))
        self.set_role("fay", "user")
        cluster.drigs("submit", "--dry-run", "--", "true", token=token)

    def test_a_name_without_tokens_is_not_free(self):
        """apple/ccs-calendarserver#133: the next user with a name kept the earlier one's access to the data of others."""
        cluster, job = self.cluster, self.start(self.token)
        for name in "gus", "hal":
            cluster.drigs("token", "create", "--user", name, "--name", name)
            cluster.drigs("grant", job, name)
            cluster.drigs("token", "delete", name)
            self.assertIn(name, [it["name"] for it in cluster.json("user", "list")])
            self.assertRegex(cluster.error("user", "create", name), f"--existing.*drigs user delete {name}")
        cluster.drigs("user", "create", "gus", "--existing")
        cluster.drigs("user", "delete", "hal", "--yes")
        cluster.drigs("user", "create", "hal")
        self.assertEqual(cluster.json("grant", job)["readers"], ["gus"])
        # This name has nothing to inherit but its role.
        cluster.drigs("token", "delete", cluster.json("user", "create", "ivy", "--role", "admin")["token_name"])
        self.assertEqual(cluster.json("user", "create", "ivy")["role"], "user")

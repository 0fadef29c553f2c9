"""A hand-started cluster of the previous release becomes an encrypted one, by the changelog's steps, and loses no job."""

from drigs_testing import DRIGS, previous_release
from drigs_testing.by_hand import HandStarted
from drigs_testing.machines import MachinesTest


class PlainCluster(MachinesTest):
    def test_the_upgrade_turns_tls_on_and_keeps_all_jobs(self):
        cluster = HandStarted(self.network, previous_release.program())
        admin = cluster.admin
        ann = self.network.add("ann")
        ann.run("touch", "code")
        ann.drigs("login", "--tls", "off", admin.json("user", "create", "ann")["login"].split()[-1])
        ann.drigs("secret", "set", "KEY", input="open sesame")
        finished = ann.submit("--wait", "--files", "code", "--artifacts", "out", "--", "sh", "-c", "echo weights >out")
        script = "echo started; until [ -e /var/tmp/go ]; do sleep 0.1; done; echo ended"
        running, held = (ann.submit("--files", "code", *flags, "--", "sh", "-c", script) for flags in ([], ["--hold"]))
        ann.wait_for_output(running, "started")

        for daemon in cluster.daemons:
            daemon.stop()
        cluster.capture()
        for daemon in cluster.daemons:
            self.assertRegex(daemon.refusal(), "--tls on.*--tls off")
            daemon.start("--tls", "on")
        admin.program = DRIGS
        cluster.wait_for_worker("node")
        ann.drigs("login", admin.json("user", "create", "ann")["login"].split()[-1])
        # Only the first start needs the flag.
        for daemon in cluster.daemons:
            daemon.stop()
            daemon.start()

        ann.drigs("release", held)
        cluster.worker.machine.shell("touch /var/tmp/go")
        for job in (running, held):
            ann.wait_for_state(job, "COMPLETED")
            self.assertEqual((ann.drigs("logs", job).stdout, ann.json("inspect", f"{job}.0")["attempt"]), ("started\nended\n", 1))
        ann.check_data(finished)
        self.assertEqual(cluster.captured(*cluster.run_marked_job(ann), cluster.secret, "open sesame", "application/grpc"), [])

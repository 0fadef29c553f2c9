"""Fast failover with real processes. `extended/test_failover_faults.py` has more cases."""

import time

from cluster import shell
from drigs_testing import wait_for
from failover_helpers import PAST_THE_LEASE, FailoverTest, has_job_processes


class Failover(FailoverTest):
    def test_job_leaves_a_dead_machine_that_hosts_a_controller(self):
        cluster = self.start(workers=0)
        doomed = cluster.add_worker(start=False)
        self.put_on_own_machine(doomed, cluster.controllers[0])
        doomed.start()
        cluster.wait_for_worker(doomed)
        spare = cluster.add_worker()
        cluster.drigs("worker", "drain", spare.name)
        job, _ = self.submit_ticker()
        cluster.drigs("worker", "resume", spare.name)
        self.wait_for_renewers(doomed, [2, 3])
        cluster.controllers[0].kill()
        doomed.destroy()
        self.wait_for_attempt(2)
        self.finish(job, [1, 2])

    def test_one_way_partition_freezes_the_job_before_it_moves(self):
        cluster = self.start()
        job, worker = self.submit_ticker()
        self.wait_for_renewers(worker, [1, 2, 3])
        rule = f"INPUT -i {worker.link} -j DROP"
        shell(f"iptables -w -A {rule}")
        cluster.wait_for_state(job, "RECOVERING")
        self.assertIn("these controllers are reachable: 1, 2, 3", " ".join(cluster.drigs("explain", job).stdout.split()))
        self.wait_for_attempt(2)
        self.assertTrue(has_job_processes(worker), "the frozen attempt is kept until the worker learns that it has moved")
        shell(f"iptables -w -D {rule}")
        wait_for("the frozen attempt to be killed", lambda: not has_job_processes(worker))
        self.finish(job, [1, 2])

    def test_controller_faults_end_no_job(self):
        cluster = self.start()
        job, worker = self.submit_ticker()
        self.wait_for_renewers(worker, [1, 2, 3])
        leader = cluster.leader()
        survivor, other = (it for it in cluster.controllers if it is not leader)
        for daemon in leader, other, survivor, worker:
            daemon.kill()
        survivor.start()
        worker.start()
        # Only the passing of the whole lease shows that the one restarted voter renews it.
        time.sleep(PAST_THE_LEASE)
        wait_for("the job to execute", self.is_executing)

        survivor.kill()
        # A job that gets no CPU time does not execute either.
        wait_for("the pause", lambda: any("drigs: job paused" in it.read_text() for it in worker.data.glob("attempts/*/output")))
        wait_for("the job to freeze", lambda: not self.is_executing())
        for controller in cluster.controllers:
            controller.start()
        wait_for("the job to thaw", self.is_executing)
        self.finish(job, [1])
        output = cluster.drigs("logs", job).stdout
        self.assertEqual((output.count("drigs: job paused"), output.count("drigs: job resumed")), (1, 1))

    def test_setting(self):
        cluster = self.start(workers=0, controllers=1)
        self.assertEqual(cluster.json("settings")["failover"], "30s")
        self.assertIn("must be from 30s to 1h, or off", cluster.error("settings", "set", "--failover", "10s"))
        self.assertIn("role admin", cluster.error("settings", "set", "--failover", "off", token=cluster.token("ann")))
        self.assertEqual(cluster.json("settings", "set", "--failover", "off")["failover"], "off")

"""The slower cases of fast failover with real processes."""

import signal
import time

from cluster import shell
from docker_worker import add_docker_worker
from drigs_testing import wait_for
from failover_helpers import PAST_THE_LEASE, FailoverTest, has_job_processes

TRAINING = """
import os, sys, time, torch
torch.manual_seed(0)
model, data = torch.nn.Linear(8, 1), torch.utils.data.TensorDataset(torch.randn(64, 8))
optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
loader = torch.utils.data.DataLoader(data, batch_size=8, num_workers=2, persistent_workers=True)
while not os.path.exists(sys.argv[1] + "/stop"):
    for (batch,) in loader:
        optimizer.zero_grad()
        (model(batch) - batch.sum(1, keepdim=True)).square().mean().backward()
        optimizer.step()
    with open(sys.argv[1] + "/ticks", "a") as ticks:
        print(os.environ["DRIGS_ATTEMPT"], os.environ["DRIGS_WORKER_ID"], file=ticks)
    time.sleep(0.1)
"""


class FailoverFaults(FailoverTest):
    def start_without_cgroups(self):
        cluster = self.start(workers=0)
        for _ in range(2):
            worker = cluster.add_worker(start=False)
            worker.shell("mount -t tmpfs none /sys/fs/cgroup")
            worker.start()
            cluster.wait_for_worker(worker)
        return cluster

    def test_switch_reboot_loses_no_training(self):
        cluster = self.start()
        job = cluster.submit("--", "/usr/bin/python3", "-c", TRAINING, self.shared)
        wait_for("the first epoch", self.ticks)
        shell("iptables -w -A INPUT -i worker+ -j DROP")
        wait_for("the job to freeze", lambda: not self.is_executing())
        # Past the failover timeout, after which the job would have moved if a worker were reachable.
        time.sleep(15)
        shell("iptables -w -F INPUT")
        wait_for("the job to thaw", self.is_executing)
        self.finish(job, [1])

    def test_shim_freezes_without_the_agent_or_cgroups(self):
        self.start_without_cgroups()
        job, worker = self.submit_ticker()
        worker.kill()
        self.wait_for_attempt(2)
        worker.start()
        wait_for("the frozen attempt to be killed", lambda: not has_job_processes(worker))
        self.finish(job, [1, 2])

    def test_frozen_time_does_not_count_against_the_time_limit(self):
        cluster = self.start_without_cgroups()
        job, _ = self.submit_ticker("--time", "50s")
        for controller in cluster.controllers:
            controller.process.send_signal(signal.SIGSTOP)
        time.sleep(60)
        for controller in cluster.controllers:
            controller.process.send_signal(signal.SIGCONT)
        wait_for("the job to thaw", self.is_executing)
        self.finish(job, [1])

    def test_job_waits_for_a_voter_that_is_down_and_fences_survive_restarts(self):
        # With five controllers, the leader keeps its quorum, so the voter that the worker reaches never leads.
        cluster = self.start(controllers=5)
        job, worker = self.submit_ticker()
        self.wait_for_renewers(worker, [1, 2, 3, 4, 5])
        leader = cluster.leader()
        reachable, down, *_ = (it for it in cluster.controllers if it is not leader)
        # In the other order, the worker could still confirm that the dead voter is no renewer.
        shell(f"iptables -w -A INPUT -i {worker.link} ! -d {reachable.host} -j DROP")
        down.kill()
        wait_for("the fenced job to freeze", lambda: not self.is_executing())
        reachable.kill()
        reachable.start()
        time.sleep(PAST_THE_LEASE)
        is_executing = self.is_executing()
        self.assertIs(cluster.leader(), leader, "the test needs a stable leader; run it on a less busy machine")
        self.assertEqual(self.ticks()[-1][0], 1, "the job moved too early")
        self.assertFalse(is_executing, "the restarted voter renewed a fenced lease")
        down.start()
        self.wait_for_attempt(2)
        self.finish(job, [1, 2])

    def test_failover_works_after_a_dead_controller_is_replaced(self):
        cluster = self.start()
        job, worker = self.submit_ticker()
        self.wait_for_renewers(worker, [1, 2, 3])
        cluster.controllers[2].kill()
        fourth = cluster.add_controller()
        cluster.drigs("cluster", "replace", 3, f"4={fourth.address}")
        self.wait_for_renewers(worker, [1, 2, 4])
        worker.destroy()
        self.wait_for_attempt(2)
        self.finish(job, [1, 2])

    def test_only_worker_does_not_freeze(self):
        cluster = self.start(workers=1, controllers=1)
        job, _ = self.submit_ticker()
        cluster.controllers[0].kill()
        time.sleep(PAST_THE_LEASE)
        wait_for("the job to execute", self.is_executing)
        cluster.controllers[0].start()
        self.finish(job, [1])

    def test_container_is_paused_and_resumed_or_removed(self):
        cluster = self.start(workers=0)
        # A job pauses only if another worker could run it.
        for _ in range(2):
            cluster.wait_for_worker(add_docker_worker(cluster))
        job, worker = self.submit_ticker("--container", "small", "--volume", f"{self.shared}:{self.shared}")
        for controller in cluster.controllers:
            controller.kill()
        wait_for("the container to pause", lambda: not self.is_executing())
        for controller in cluster.controllers:
            controller.start()
        wait_for("the container to resume", self.is_executing)

        rule = f"INPUT -i {worker.link} -j DROP"
        shell(f"iptables -w -A {rule}")
        self.wait_for_attempt(2)
        shell(f"iptables -w -D {rule}")
        wait_for("the paused container to be removed", lambda: not has_job_processes(worker))
        self.finish(job, [1, 2])

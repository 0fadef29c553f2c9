"""A controller that was configured by hand, and whose HTTP port another program has."""

import socket

from cluster import ClusterTest
from drigs_testing import wait_for


class TakenPort(ClusterTest):
    options = {"controllers": 3, "workers": 0}

    def problems(self):
        return [f"{it['cause']}; {it['remedy']}" for it in self.cluster.json("status")["problems"]]

    def test_the_leader_lists_the_port_of_a_follower(self):
        leader = self.cluster.leader()
        follower = next(it for it in self.cluster.controllers if it is not leader)
        follower.kill()
        with socket.create_server((follower.host, 8000)):
            follower.start()
            wait_for("only that problem", lambda: ["port 8000" in it for it in self.problems()] == [True])
            self.assertRegex(self.problems()[0], f"controller {follower.id} has no dashboard.*another process.*another --http")
        wait_for("the problem to end", lambda: not self.problems())
        socket.create_connection((follower.host, 8000)).close()

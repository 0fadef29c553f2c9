"""A firewall between two machines gives one error, whose remedy works."""

import re

from drigs_testing.machines import MachinesTest

FIREWALL = """nft -f - <<'E'
flush ruleset
table inet filter {
    chain input { type filter hook input priority 0; policy drop; iif lo accept; ct state established,related accept; %s; }
}
E"""
# Rank 0 would take any stray connection for its peer's.
RANK = """
import os, socket, time
at = os.environ["MASTER_ADDR"], int(os.environ["MASTER_PORT"])
if os.environ["RANK"] == "0":
    print(socket.create_server(at).accept()[0].recv(9).decode())
else:
    while (peer := socket.socket()).connect_ex(at):
        time.sleep(0.1)
    peer.send(b"hello")
"""
JOB = ["run", "--empty-dir", "--backend", "distributed", "--nodes", "2", "--gpus-per-node", "1"]


def remedy(text):
    return re.search(r"`sudo (nft [^`]*)`", " ".join(text.split()))[1]


def doctor(machine):
    checks = machine.query("doctor")
    return [it for it in checks if it["name"] == "firewall"]


class Firewall(MachinesTest):
    def test_each_step_names_the_command_that_opens_it(self):
        a, b = self.network.add("a"), self.network.add("b")
        a.shell(FIREWALL % "reject")
        line = a.init()
        self.assertRegex(a.log.read_text(), r"WARNING +firewall +nftables is active")
        a.shell(remedy(b.error("join", "-", "--foreground", *b.resources, root=True, input=line)))
        b.shell(FIREWALL % "tcp dport 7070 accept")
        self.assertIn(a.host, remedy(b.start("join", line)))

        for closed, other, action in ((b, a, "drop"), (a, b, "reject"), (b, a, "reject with icmpx admin-prohibited")):
            closed.shell(FIREWALL % f"tcp dport 7070 accept; {action}")
            error = " ".join(a.error(*JOB, "--", "/usr/bin/python3", "-c", RANK).split())
            self.assertEqual(error.count(f"on {closed.name}, run `sudo ufw allow from {other.host}`"), 1, error)
            self.assertEqual([remedy(it["fix"]) for it in doctor(other)], [remedy(error)])
            closed.shell(remedy(error))
            self.assertIn("hello", a.drigs(*JOB, "--", "/usr/bin/python3", "-c", RANK).stdout)
            self.assertEqual([it["status"] for it in doctor(other)], ["ok"])

        for machine in a, b:
            machine.shell(FIREWALL % "tcp dport { 7070, 29500 } accept")
        self.assertIn("hello", a.drigs(*JOB, "-e", "MASTER_PORT=29500", "--", "/usr/bin/python3", "-c", RANK).stdout)

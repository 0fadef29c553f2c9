"""`drigs status` counts only what could take over, and new addresses need no quorum."""

from drigs_testing import wait_for
from drigs_testing.machines import MachinesTest

SURVIVES = "survives 1 controller failure"
# The connect timeout grows with these, and must not delay `drigs status`.
SLOW_ELECTIONS = ["--controller-env=DRIGS_ELECTION_MIN=1s", "--controller-env=DRIGS_ELECTION_MAX=2s"]
NEW_CONNECTIONS = "INPUT -i eth0 -p tcp --syn --dport 7070"


class Health(MachinesTest):
    def test_firewalls_are_noticed_and_new_addresses_need_no_quorum(self):
        a, b, c = machines = self.lab("abc", "--replace-after=1h", *SLOW_ELECTIONS)
        laptop = self.network.add("laptop")
        laptop.run("sh", "-c", a.drigs("user", "create", "ann", "--role=admin").stdout)
        a.wait_for_status(SURVIVES)
        job = a.store_data()

        def roles():
            leader = wait_for("a leader", lambda: laptop.query("cluster", "status").get("leader"))
            name = next(name for name, it in wait_for("a list", laptop.machines).items() if it["controller"] == leader)
            return sorted(machines, key=lambda it: it.name != name)

        # The leader reaches both followers, which could not elect one of them.
        leader, one, other = roles()
        for machine, peer in [(one, other), (other, one)]:
            machine.shell(f"iptables -w -A {NEW_CONNECTIONS} -s {peer.host} -j DROP")
        laptop.wait_for_status(f"(?s)survives no controller failures.*{one.name}: {other.name} cannot call {one.host}")
        for machine in (one, other):
            machine.shell("iptables -w -F")
        laptop.wait_for_status(SURVIVES)

        leader, *_ = roles()
        leader.shell(f"iptables -w -A {NEW_CONNECTIONS} -j DROP")
        laptop.wait_for_status(f"(?s)survives no more controller failures.*{leader.name}: its controller at .* is unreachable")
        self.assertIsNot(roles()[0], leader)
        laptop.drigs("run", "--", "true")

        # Two machines swap their addresses, and the third gets a new one.
        before = laptop.json("cluster", "status")["cluster_id"]
        for machine in machines:
            machine.cut_power()
        a.host, b.host, c.host = b.host, a.host, "10.78.0.33"
        moved = "--moved=" + ",".join(f"{it.name}={it.host}" for it in machines)
        outage = laptop.drigs("status", "--deadline=2s", check=False)
        self.assertIn("ask an admin for a new login", outage.stderr)
        self.assertNotIn("drigs init", outage.stdout + outage.stderr)
        a.power_on()
        for wrong, message in [("x=10.78.0.9", "are a, b, c"), ("a=10.78.0.9", "not an address"), ("b=10.78.0.3", "both be at")]:
            self.assertIn(message, a.error("join", f"--moved={wrong}", root=True))
        wait_for("the agent", lambda: "no longer has the address" in a.log.read_text())
        # Two machines regain their quorum with a mistake in the third's address.
        mistyped = moved.replace(c.host, "10.78.0.44")
        a.drigs("join", mistyped, root=True)
        b.boot()
        b.start("join", mistyped, until="has the new addresses")
        laptop.wait_for_roles(a="voter", b="voter")
        c.boot()
        c.start("join", moved, until="has the new addresses")
        laptop.wait_for_status("c: cannot move the controller")
        for machine in (a, b):
            machine.drigs("join", moved, root=True)
        laptop.wait_for_roles(a="voter", b="voter", c="voter")
        laptop.wait_for_status(SURVIVES)
        cluster = laptop.json("cluster", "status")
        self.assertEqual((cluster["cluster_id"], len(cluster["members"])), (before, 3))
        self.assertEqual({it["address"] for it in cluster["members"]}, {f"{it.host}:7070" for it in machines})
        a.check_data(job)

    def test_a_login_that_knows_only_the_first_machine_outlasts_it(self):
        a, b = self.lab("ab")
        b.wait_for_roles(a="voter", b="copy")
        a.run("sh", "-c", "echo >code")
        job = a.submit("--files", "code", "-l", "worker=a", "--", "sh", "-c", "echo weights >model")
        a.wait_for_state(job, "COMPLETED")
        wait_for("the worker to be idle", lambda: not list(a.dir.glob("worker/attempts/*.*.*")))
        self.assertIn("your login here stays valid", a.drigs("leave", root=True).stderr)
        a.drigs("run", "--", "true")
        self.assertEqual(a.drigs("cp", f"{job}:model", "-").stdout, "weights\n")

"""Controllers follow the machines. `extended` has the longer cases."""

from drigs_testing.machines import MachinesTest


class Roles(MachinesTest):
    def test_a_lab_grows_survives_a_power_cut_and_replaces_a_destroyed_voter(self):
        a, b = self.lab("ab", "--replace-after=30s")
        a.wait_for_roles(a="voter", b="copy")
        job = a.store_data()
        a.cut_power()
        b.cut_power()
        a.power_on()
        # The only voter needs no other machine, and a join beside the dead one must not change that.
        a.wait_for_roles(a="voter")
        c = self.network.add("c")
        c.start("join", self.line)
        a.wait_for_roles(a="voter", c="copy")
        b.power_on()
        a.wait_for_roles(a="voter", b="voter", c="voter")
        self.network.add("d").start("join", self.line)
        a.destroy()
        b.wait_for_roles(b="voter", c="voter", d="voter")
        self.assertEqual(len(b.json("cluster", "status")["members"]), 3)
        b.check_data(job)

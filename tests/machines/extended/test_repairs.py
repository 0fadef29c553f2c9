"""Machines that answer but could not take over, and faults of a machine's own files and programs."""

from drigs_testing import wait_for
from drigs_testing.machines import DIR, MachinesTest


def with_own_disk(machine):
    machine.shell(f"mkdir {DIR}; mount -t tmpfs -o mode=755,size=4g disk {DIR}")
    return machine


def leave_room(machine, megabytes):
    """Shrinks the disk until job data may take about this much. A fifth of a disk is reserved."""
    machine.shell(f"mount -o remount,size=$((($(df -m --output=used {DIR} | tail -1) + {megabytes}) * 5 / 4))m {DIR}")


class Repairs(MachinesTest):
    def test_a_machine_without_room_is_neither_promoted_nor_counted(self):
        a, _, c = self.lab("abc", "--replace-after=30s")
        d = with_own_disk(self.network.add("d"))
        d.start("join", self.line)
        a.drigs("worker", "drain", "d")
        job = a.store_data()
        a.wait_for_state(a.submit("--artifacts=big", "--", "sh", "-c", "head -c 30M /dev/urandom >big"), "COMPLETED")
        leave_room(d, 10)
        self.assertIn("its disk has room for", a.wait_for_problem("storage", "d")["cause"])
        c.destroy()
        a.wait_for_status("c: it is offline, and no healthy spare can replace its controller")
        e = with_own_disk(self.network.add("e"))
        e.start("join", self.line)
        a.wait_for_roles(a="voter", b="voter", d="spare", e="voter")
        a.wait_for_status("survives 1 controller failure")
        leave_room(e, -5)
        a.wait_for_status("(?s)survives no controller failures .* but 1 could not take over.*e: its disk has no room")
        e.shell(f"mount -o remount,size=4g {DIR}")
        a.wait_for_status("survives 1 controller failure")
        a.check_data(job)

    def test_a_missing_file_costs_no_data_and_a_worker_that_does_not_start_can_be_upgraded(self):
        (a,) = self.lab("a")
        job, management = a.store_data(), f"{DIR}/controller-config/management.json"
        a.cut_power()
        a.boot()
        a.shell(f"mv {management} /var/tmp")
        a.start("join", until="management.json is missing; copy it from another machine")
        a.shell(f"mv /var/tmp/management.json {management}")
        a.wait_for_roles(a="voter")
        a.check_data(job)

        for _ in range(2):
            old = a.shell("pgrep -of '^/.*machine agent --dir'")
            a.shell(f"kill -KILL {old}")
            wait_for("another agent", lambda it=old: a.shell("pgrep -of '^/.*machine agent --dir' || true") not in ("", it))
            a.wait_for_roles(a="voter")
        self.assertIn("the machine agent keeps exiting", a.wait_for_problem("crash", "a")["cause"])

        installed = a.dir / "programs" / a.machines()["a"]["program"] / "drigs"
        a.cut_power()
        installed.write_text('#!/bin/sh\n[ "$1" != worker ] && exec /run/bin/drigs "$@"\n')
        a.power_on()
        a.wait_for_status("a: the worker keeps exiting")
        self.assertIn("the upgrade is committed", a.drigs("cluster", "upgrade", a.release("corrected"), timeout=900).stderr)
        a.check_data(job)

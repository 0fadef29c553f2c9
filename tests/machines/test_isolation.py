"""The isolation hides nothing that a program needs."""

from drigs_testing import wait_for
from drigs_testing.machines import MachinesTest
from drigs_testing.small_machines import SmallMachine

READ_LIMITS = """
for file in memory.limit_in_bytes pids.max cpu.shares; do
    kind=${file%.*}; cat /sys/fs/cgroup/$kind$(grep -w $kind /proc/self/cgroup | cut -d: -f3)/$file
done
"""


class Isolation(MachinesTest):
    def setUp(self):
        super().setUp()
        (self.a,) = self.lab("a", kind=SmallMachine)
        self.ann = self.a.add_user("ann")

    def shell(self, script, *flags):
        return self.ann.drigs("run", *flags, "--", "sh", "-ec", script).stdout

    def test_a_job_sees_its_limits_and_the_shared_memory_that_it_needs(self):
        # https://github.com/hashicorp/nomad/issues/10708
        self.assertEqual(self.shell(READ_LIMITS, "--mem", "300M").split(), [str(364 << 20), "225", "1024"])

        self.a.run("sh", "-ec", "mkdir /dev/shm/data; echo plum >/dev/shm/data/x")
        self.assertEqual(self.shell("cat /dev/shm/data/x"), "plum\n")
        indirect = "cd /dev/shm; cat $PWD/data/x"
        self.assertIn("-e DATA=/dev/shm/NAME", self.ann.error("run", "--", "sh", "-c", indirect))
        self.assertEqual(self.shell(indirect, "-e", "DATA=/dev/shm/data"), "plum\n")
        self.assertEqual(self.shell("touch /dev/shm/data2; ls /dev/shm", "-G", 1), "data2\n")

        self.a.shell("mkdir /tmp/nvidia-mps; touch /tmp/nvidia-mps/control")
        self.assertEqual(self.shell("ls /dev/shm", "-G", 1), "data\n")
        self.assertEqual(self.shell("ls /dev/shm"), "")

    def test_tmpfiles_leaves_the_directories_of_running_jobs(self):
        """https://github.com/NixOS/nixpkgs/issues/86600"""
        a, ann = self.a, self.ann
        self.shell("mkdir /tmp/chosen")
        script = "#!/bin/sh\n[ $TMPDIR = /tmp ] || mkdir $TMPDIR/empty; echo started; sleep 900\n"
        ann.run("sh", "-ec", "cat >job.sh; chmod +x job.sh", input=script)
        # With TMPDIR=/tmp, the script's copy has a directory there.
        variants = ("", "-e TMPDIR=/tmp/chosen", "-e TMPDIR=/tmp", "-e TMPDIR=/tmp --setup true")
        jobs = [ann.submit(*it.split(), "job.sh") for it in variants]
        for job in jobs:
            ann.wait_for_output(job, "started")
        listing = "find /tmp/drigs-* /tmp/chosen | sort"
        clean = "echo 'e /tmp - - - 0' | systemd-tmpfiles --clean -; ls /tmp"
        before = a.shell(f"mkdir /tmp/unused; {listing}")
        self.assertEqual(before.count("/job.sh"), len(jobs))
        self.assertNotIn("unused", a.shell(clean))
        self.assertEqual(a.shell(listing), before)
        ann.drigs("cancel", *jobs)
        # It exits with 73 if the worker deletes a directory at the same time.
        wait_for("the lock to end with the job", lambda: "chosen" not in a.shell(clean.replace(";", " || [ $? = 73 ];")))

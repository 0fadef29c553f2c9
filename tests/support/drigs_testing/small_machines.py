"""Machines whose disks, memory and processes a job can use up in seconds, without harm to the host. Needs cgroup v1 and loop devices."""

import re
import subprocess
import unittest
from pathlib import Path

from .machines import BOOT, Machine
from .waiting import wait_for

LIMITS = {"memory": {"memory.limit_in_bytes": "2G"}, "pids": {"pids.max": "1200"}, "cpu": {}, "freezer": {}}
# A flush of a loop device writes its whole file, which would be far slower than on a real disk.
DISKS = """
for disk in lib:1G:40000 tmp:200M:20000; do
    IFS=: read -r name size inodes <<<$disk
    [ -e $name.img ] || { truncate -s $size $name.img; mkfs.ext4 -q -b 4096 -N $inodes $name.img; }
    mkdir -p $name; mount -o loop,nobarrier $name.img $name
done
[ -d etc ] || { cp -a /etc etc; mkdir lib/home log; chmod 1777 tmp; }
"""
MOUNTS = f"""
mount -t tmpfs -o size=1G none /dev/shm; mount -t tmpfs none /sys/fs/cgroup
for kind in {" ".join(LIMITS)}; do
    mkdir /sys/fs/cgroup/$kind
    mount -t cgroup -o "$(cut -d: -f2 /proc/self/cgroup | grep -w $kind)" none /sys/fs/cgroup/$kind
done
mount --bind /var/lib/home /home; mount --bind /var/tmp /tmp
"""


class SmallMachine(Machine):
    """It has the `LIMITS`, and ext4 file systems of 1G for `/var/lib` and 200M for `/tmp`. Only the machine itself sees their files."""

    resources = ("--worker-env=DRIGS_GPUS=simulated:2xT4", "--worker-env=DRIGS_CPUS=8")
    boot_script = DISKS + BOOT + MOUNTS
    namespaces = (*Machine.namespaces, "--cgroup", "--ipc")

    def boot(self):
        joins = "".join(f"echo $$ >{self._cgroup(kind)}/cgroup.procs; " for kind in LIMITS)
        super().boot(["sh", "-ec", joins + 'exec "$@"', "sh"])

    def _cgroup(self, kind):
        own = re.search(rf"^\d+:[^:]*\b{kind}\b[^:]*:(.*)", Path("/proc/self/cgroup").read_text(), re.M)
        if not own:
            raise unittest.SkipTest("needs cgroup v1")
        group = Path(f"/sys/fs/cgroup/{kind}{own[1]}") / f"machine-{self.disk.name}"
        if not group.exists():
            group.mkdir()
            remove = ["find", group, "-depth", "-type", "d", "-delete"]
            self.callback(wait_for, f"{group} to be empty", lambda: not subprocess.run(remove, capture_output=True).returncode)
            for file, value in LIMITS[kind].items():
                (group / file).write_text(value)
        return group

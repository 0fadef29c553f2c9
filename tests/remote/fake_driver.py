"""Workers with the mock NVIDIA driver of `tests/fake-nvml`, installed as the system's driver would be."""

import json
import os
import shutil
import stat
import uuid

from drigs_testing import DRIGS, wait_for

LIBRARIES = ("libnvidia-ml.so.1", "libcuda.so.1", "libnvcuvid.so.1")


def card(name="NVIDIA GeForce RTX 4090", gib=24, capability=(8, 9), **more):
    return {"uuid": f"GPU-{uuid.uuid4()}", "name": name, "memory": gib << 30, "capability": capability, **more}


class Driver:
    """Create it before the worker starts, which needs `--gpus auto`."""

    def __init__(self, cluster, worker, gpus, **state):
        self.cluster, self.worker, self.gpus, self.dir = (cluster, worker, gpus, worker.dir / "driver")
        (self.dir / "procs").mkdir(parents=True)
        (self.dir / "contexts").touch()
        for name in "procs", "contexts":
            (self.dir / name).chmod(0o777)
        worker.env["LD_LIBRARY_PATH"] = str(self.dir)
        self.install(**state)

    def set(self, **state):
        """Changes the driver's answers, also to the entries of `gpus`."""
        (self.dir / "new").write_text(json.dumps({"gpus": self.gpus, **state}))
        (self.dir / "new").rename(self.dir / "state.json")

    def install(self, **state):
        """Like `set`, but also replaces the libraries, as a package manager does."""
        self.set(**state)
        built = [DRIGS.parent / it / "libfake_nvml.so" for it in ("deps", ".")]
        for name in LIBRARIES:
            os.rename(shutil.copy(next(it for it in built if it.exists()), self.dir / "new"), self.dir / name)

    def add_nodes(self, mode, group=0):
        """Gives the machine its own `/dev`, with a node for each GPU."""
        devices = self.worker.dir / "dev"
        devices.mkdir()
        for minor in range(len(self.gpus)):
            node = devices / f"nvidia{minor}"
            os.mknod(node, stat.S_IFCHR, os.makedev(195, minor))
            os.chown(node, 0, group)
            node.chmod(mode)
            (self.dir / node.name).symlink_to(f"/dev/{node.name}")
        self.worker.shell(
            f"cd {devices}; mkdir new; mount -t tmpfs -o mode=755 dev new; mkdir -m 1777 new/shm; "
            "cp -a nvidia* /dev/null /dev/zero /dev/full /dev/urandom new; mount --move new /dev"
        )

    def contexts(self, index):
        """Returns the uid of each process that has created a context on a GPU."""
        lines = map(str.split, (self.dir / "contexts").read_text().splitlines())
        return [int(uid) for gpu, uid in lines if gpu == self.gpus[index]["uuid"]]

    def views(self):
        return self.cluster.json("gpus", "--worker", self.worker.name)

    def wait_for(self, states, reason=""):
        """`states` has the first letter of each GPU's state. One GPU must have the `reason`."""

        def matches():
            views = self.views()
            return "".join(it["state"][0] for it in views) == states and any(reason in (it["reason"] or "") for it in views)

        wait_for(lambda: f"{states} with {reason!r}: {self.views()}", matches)

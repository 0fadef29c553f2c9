"""A worker's data uses the links of all controllers that work, and no link at all if a controller is on its machine."""

from drigs_testing.machines import MachinesTest

SIZE = 48 << 20
WRITE = f"head -c {SIZE} /dev/urandom >data; sha256sum data >sum"


def sent(machine):
    lines = machine.run("cat", "/proc/net/dev").stdout.splitlines()
    return next(int(it.split(":")[1].split()[8]) for it in lines if "eth0:" in it)


class Links(MachinesTest):
    def setUp(self):
        super().setUp()
        self.voters = self.lab("abc")
        self.user = self.voters[0]
        self.user.wait_for_roles(a="voter", b="voter", c="voter")
        self.worker = self.network.add("d")
        self.worker.env["DRIGS_CACHE_SIZE"] = "0"
        self.worker.start("join", self.line, "--worker-only")

    def job(self, worker, *args):
        """Returns the job, and the bytes that each controller has sent meanwhile, in multiples of the data's size."""
        before = [sent(it) for it in self.voters]
        job = self.user.submit("--empty-dir", "-l", f"worker={worker}", *args)
        self.user.wait_for_state(job, "COMPLETED")
        return job, [(sent(it) - old) / SIZE for it, old in zip(self.voters, before, strict=True)]

    def write(self, worker):
        return self.job(worker, "--artifacts", "data", "--artifacts", "sum", "--", "sh", "-c", WRITE)

    def read(self, worker, job):
        return self.job(worker, "--input", f"{job}:data=.", "--input", f"{job}:sum=.", "--", "sha256sum", "-c", "sum")[1]

    def test_transfers_are_spread_and_survive_a_blocked_controller(self):
        job, shares = self.write("d")
        self.assertLess(max(shares), 1.7, shares)
        # This also copies the chunks that a slow controller has missed.
        self.user.drigs("storage", "gc")
        for name in "abc":
            self.assertLess(sum(shares := self.read(name, job)), 0.5, shares)
        self.assertLess(max(shares := self.read("d", job)), 0.8, shares)

        self.worker.shell(f"ip route add blackhole {self.voters[2].host}")
        self.read("d", self.write("d")[0])

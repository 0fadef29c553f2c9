"""`drigs init`, `join` and `leave`: their defaults, repetition and bad input."""

from drigs_testing import TIMEOUT, wait_for
from drigs_testing.machines import DIR, MachinesTest, hide_line


class Setup(MachinesTest):
    def refused(self, machine, message, *args, prefix=()):
        args, line = hide_line(args)
        done = machine.run(*prefix, "drigs", *args, "--foreground", input=line, root=True, check=False)
        self.assertNotEqual(done.returncode, 0, done.stderr)
        self.assertIn(message, done.stderr.splitlines()[-1], done.stderr)
        self.assertFalse(machine.dir.exists(), "the command left files behind")

    def test_one_machine_is_safe_by_default_and_can_be_set_up_again(self):
        a = self.network.add("a")
        a.shell("ip link add second up type bridge; ip addr add 10.79.0.1/24 dev second")
        self.assertIn("does not run systemd", a.error("init", root=True))
        self.refused(a, "not an address of this machine", "init", "--address=10.78.0.99")
        self.refused(a, "the controller keeps exiting", "init", "--controller-env=DRIGS_LEASE=never")
        for value, message in [("", "absolute path"), ("worker", "absolute path"), ("/none # old", "check its DRIGS_DATA_DIR")]:
            a.shell(f"echo 'DRIGS_DATA_DIR={value}' >/var/tmp/worker.env")
            self.refused(a, message, "init", "--adopt=/var/tmp")
        line = a.init()
        self.assertIn("using the address 10.78.0.1 of eth0", a.log.read_text())
        self.assertIn("fair-share", a.drigs("policy").stdout)
        self.assertIs(a.json("settings")["private_jobs"], True)
        job = a.store_data()
        wait_for("a backup", lambda: list(a.dir.glob("backups/2*")))

        # Root lists the files, so that those in directories which a job cannot list are tried too.
        public = f"-path {DIR}/programs -o -name ca.pem -o -path {DIR}/worker/attempts -o -path {DIR}/worker/finished"
        files = a.shell(f"find {DIR} '(' {public} ')' -prune -o -type f -size +0 -print").split()
        self.assertLessEqual({f"{DIR}/controller/log.db", f"{DIR}/controller-config/secret"}, set(files))
        script = 'id -un; env | grep DRIGS_TOKEN; for file; do [ ! -r "$file" ] || echo "$file"; done'
        self.assertEqual(a.drigs("run", "--", "sh", "-c", script, "-", *files).stdout, "pat\n")

        def daemons():
            return a.shell("pgrep -of '/drigs controller$'; pgrep -of '/drigs worker$'")

        before = daemons()
        self.assertIn("sudo drigs join drigs1_", a.on_terminal("init", root=True))
        self.assertEqual(a.drigs("init", root=True).stdout, "")
        self.assertNotIn("logged in", a.drigs("join", line, root=True).stderr)
        self.assertEqual(daemons(), before)
        a.drigs("join", "--worker-env=DRIGS_LABEL=disk=nvme", root=True)
        refusal = a.error("join", "--worker-env=DRIGS_GPUS=nonsense", root=True)
        self.assertRegex(refusal, "(?s)returning to the previous settings.*the worker keeps exiting")
        for command in (["init"], ["join", line], ["leave"], ["leave", "--force", f"--dir={DIR}"]):
            self.assertIn("repeat the command with sudo", a.error(*command))
        a.drigs("run", "-l", "disk=nvme", "-G", 1, "--", "true")
        self.assertIn("which is fixed", a.error("init", "--replace-after=1h", root=True))
        self.assertIn("the cluster still works", a.error("init", "--recover", root=True))

        a.cut_power()
        a.boot()
        a.shell(f"cp -a {DIR} /var/lib/large")
        self.assertIn(f"replace {DIR} with a link", a.error("join", "--moved-data", "--dir=/var/lib/large", "--foreground", root=True))
        a.shell(f"rm -r {DIR}; ln -s large {DIR}")
        a.start("join", until="run `sudo drigs join --moved-data`")
        a.drigs("join", "--moved-data", root=True)
        a.check_data(job)

        wait_for("the worker to be idle", lambda: not list(a.dir.glob("worker/attempts/*.*.*")))
        self.assertIn("would end the cluster", a.error("leave", root=True))
        a.drigs("leave", "--force", root=True)
        self.assertEqual(a.services[-1].wait(TIMEOUT), 0)
        (archive,) = a.dir.iterdir()
        self.assertTrue((archive / "controller/log.db").exists())
        self.assertIn("nothing to do", a.drigs("leave", root=True).stderr)

    def test_a_refused_join_installs_nothing(self):
        (a,) = self.lab("a")
        b, c = self.network.add("b"), self.network.add("c")
        expiring, once = a.invite("--expires=1s"), a.invite("--worker-only", "--uses=1")
        self.refused(b, "needs a join line", "join")
        seen = b.run("timeout", 60, "drigs", "join", self.line, "--foreground", root=True, check=False)
        self.assertIn("would stay in the command line of `timeout`", seen.stderr)
        self.refused(b, "cannot reach 127.0.0.1:7070", "join", self.line, "--address=127.0.0.1")
        self.assertIn("you are not logged in", b.error("status", "--deadline=1s"))
        self.assertIn("omit sudo", a.error("status", root=True))
        self.assertIn("`drigs user create NAME`", b.error("login", once))
        self.refused(b, "truncated", "join", self.line[:-9])
        self.refused(b, "is for `drigs login`", "join", a.drigs("user", "create", "ann").stdout.split()[-1])
        self.refused(b, "only for workers", "join", once, "--controller")
        self.refused(b, "already has a machine named a", "join", once, "--name=a")
        self.refused(b, "not a valid name", "join", once, "--name=a b")
        self.refused(b, "cannot set DRIGS_TOKEN", "join", once, "--worker-env=DRIGS_TOKEN=x")
        self.refused(b, "jobs as root", "join", once, "--worker-env=DRIGS_RUN_AS=agent")
        for offset, message in [("+1h", "clock differs"), ("-400d", "clock is wrong")]:
            self.refused(b, message, "join", once, prefix=["env", "DONT_FAKE_MONOTONIC=1", "faketime", "-f", offset])
        b.shell("busybox httpd -p 8000 -h /var/tmp")
        self.refused(b, "choose another --http-port", "join", self.line)
        self.refused(b, "port 8000, which is also vLLM's default", "join", self.line)
        self.refused(b, "the worker keeps exiting", "join", self.line, "--ephemeral", "--worker-env=DRIGS_GPUS=nonsense")
        wait_for("the line to expire", lambda: "EXPIRED" in a.drigs("token", "list").stdout)
        self.refused(c, "has expired", "join", expiring)

        b.start("join", once)
        self.refused(c, "used up", "join", once)
        self.assertEqual(list((b.dir / "controller-config").iterdir()), [])
        output = c.start("join", self.line, root=False)
        self.assertIn("never run a controller, because without root", output)
        self.assertIn("takes only the jobs of pat", output)
        self.assertEqual(list(c.disk.glob("lib/home/**/management.json")), [])
        a.wait_for_roles(a="voter", b="worker", c="worker")
        self.assertIn("belongs to another cluster", b.error("join", self.network.add("d").init(root=False), root=True))

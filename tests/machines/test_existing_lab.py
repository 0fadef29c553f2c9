"""Machines that already have servers, proxies and a small root disk."""

import json

from drigs_testing import wait_for
from drigs_testing.machines import DIR, MachinesTest
from drigs_testing.small_machines import SmallMachine

PROXY = "http://10.78.0.1:3128"


def variables(client, *args):
    return dict(line.partition("=")[::2] for line in client.drigs("run", *args, "--", "env").stdout.splitlines())


class ExistingLab(MachinesTest):
    def health(self, machine, name, port):
        """Returns whether the HTTP API answers under this name, with a certificate for it."""
        options = f"-sf --max-time 5 --cacert {DIR}/ca.pem --resolve {name}:{port}:{machine.host}".split()
        return machine.run("curl", *options, f"https://{name}:{port}/v1/health", check=False).returncode == 0

    def test_a_taken_http_port_is_listed_and_can_be_moved(self):
        """A conflict left Ray's head node unusable (ray-project/ray#14098), and its retries flooded the log (#15346)."""
        a, b = self.lab("ab")
        self.assertIn("which is also vLLM's default", a.log.read_text())
        a.wait_for_roles(a="voter", b="copy")
        for machine in (b, a):
            machine.cut_power()
            machine.boot()
            machine.shell("busybox httpd -p 8000 -h /var/tmp; busybox httpd -p 8200 -h /var/tmp")
            machine.start("join", until="starting")
        for name in "ab":
            wait_for(f"the problem of {name}", lambda name=name: f"{name}: controller" in a.drigs("status", check=False).stdout)
        a.wait_for_status(r"b: controller \d+ has no dashboard.* port 8000: .*\n.*`drigs cluster http-port PORT`")
        a.drigs("run", "--", "true")
        self.assertEqual(a.log.read_text().count("continuing without a port"), 1)

        b.shell("kill $(pgrep -f '^busybox httpd -p 8000')")
        wait_for("b to take its port", lambda: self.health(b, "b", 8000))
        self.assertIn("choose another --http-port", b.error("join", "--http-port=8200", root=True))
        self.assertIn("admin", a.add_user("ann").error("cluster", "http-port", 8100))
        for args, message in [([80], "1024"), ([7070], "other than that of"), ([8100, "c"], "c is no machine"), ([8200], "port 8200: ")]:
            self.assertIn(message, a.error("cluster", "http-port", *args))
        self.assertTrue(self.health(b, "b", 8000), "the move went on after it had failed")
        self.assertEqual(a.json("cluster", "http-port", 8100), {"port": 8100, "machines": ["a", "b"]})
        for machine in (a, b):
            wait_for("the new port", lambda it=machine: self.health(it, it.name, 8100))
            self.assertIn(":61000 ", machine.shell("ss -ltn"))
        self.assertNotIn("has no dashboard", a.drigs("status", check=False).stdout)
        # The calls that failed while b's controller restarted are a problem until a has reported again.
        wait_for("no problem with a port", lambda: all(it["kind"] != "port" for it in a.json("status")["problems"]))

    def test_the_certificate_follows_the_machines_names(self):
        """Clients use the short or the full name (wazuh/wazuh#37242), which may be unusual (hashicorp/vault#31925, Azure/iotedge#802)."""
        a = self.network.add("a")
        a.init("--name=4090_Box")
        self.assertEqual([self.health(a, it, 8000) for it in ("a", "4090_box", "gpu1")], [True, True, False])
        a.shell("hostname gpu1.lab.example")
        wait_for("a new certificate", lambda: self.health(a, "gpu1", 8000) and self.health(a, "gpu1.lab.example", 8000))
        a.shell("printf 'caf\\303\\251..' >/proc/sys/kernel/hostname")
        wait_for("a certificate without the name", lambda: not self.health(a, "gpu1", 8000) and self.health(a, "4090_box", 8000))

    def test_jobs_get_the_proxy_and_reach_the_cluster_directly(self):
        """Nodes were called through the proxy (kubernetes/kubernetes#48792, deckhouse/deckhouse#8528)."""
        a, b = self.network.add("gpu1"), self.network.add("gpu2")
        a.shell(f"echo 'http_proxy=\"{PROXY}\"' >/etc/environment; touch /var/tmp/ca.pem; install -m 600 /dev/null /var/tmp/own.pem")
        shell = {"no_proxy": ".site", "SSL_CERT_FILE": "/var/tmp/ca.pem", "PIP_CERT": "/var/tmp/own.pem"}
        plain, a.env = a.env, a.env | shell | {"ftp_proxy": "http://ann:sesame@proxy"}
        line = a.init("--worker-env=DRIGS_LABEL=is=a")
        a.env = plain
        self.assertRegex(a.log.read_text(), "(?s)do not get PIP_CERT.*do not get ftp_proxy, because it has a password.*--worker-env")
        self.assertNotIn("ftp_proxy", variables(a))
        self.assertEqual(a.shell(f"grep -rlD skip sesame {DIR} --exclude-dir=programs || true"), "")

        a.cut_power()
        a.boot()
        a.shell(": >/etc/environment")
        a.start("join", until="starting")
        a.wait_for_roles(gpu1="voter")
        b.start("join", line, "--worker-only", "--worker-env=DRIGS_LABEL=is=b")
        on_a = ("-l", "is=a")
        wait_for("the new machine to bypass the proxy", lambda: "gpu2" in variables(a, *on_a)["no_proxy"].split(","))
        env = variables(a, *on_a)
        self.assertEqual((env["http_proxy"], env["SSL_CERT_FILE"], env["NO_PROXY"]), (PROXY, "/var/tmp/ca.pem", env["no_proxy"]))
        self.assertLessEqual({".site", "localhost", "127.0.0.1", "::1", "gpu1", a.host, b.host}, set(env["no_proxy"].split(",")))
        self.assertNotIn("PIP_CERT", env)
        b.shell("echo direct >/var/tmp/index.html; busybox httpd -p 8080 -h /var/tmp")
        self.assertEqual(a.drigs("run", *on_a, "--", "curl", "-sS", f"http://{b.host}:8080/").stdout, "direct\n")
        self.assertEqual(variables(a, *on_a, "-e", "no_proxy=mine")["no_proxy"], "mine")
        self.assertEqual([it for it in variables(a, "--empty-dir", "-l", "is=b") if it.lower().endswith("_proxy")], [])

        a.shell(f"echo http_proxy={PROXY} >/etc/environment")
        a.drigs("join", "--worker-env=http_proxy=", "--worker-env=ftp_proxy=http://ann:sesame@proxy", root=True)
        a.drigs("join", root=True)
        env = variables(a, *on_a)
        self.assertEqual((env.get("http_proxy"), env["ftp_proxy"]), (None, "http://ann:sesame@proxy"))

    def test_dir_has_new_homes_and_temporary_files(self):
        a = self.network.add("a", kind=SmallMachine)
        a.shell("install -d -m 775 /var/lib/shared")
        self.assertIn("mount --bind /var/lib/shared/drigs /var/lib/drigs", a.error("init", "--dir=/var/lib/shared/drigs", root=True))
        a.init()
        a.drigs("run", "--user=ann", "--", "sh", "-ec", "echo old >~/file; test ! -L $TMPDIR")
        a.drigs("leave", "--force", root=True)
        a.shell("mkdir /var/lib/large; mount -t tmpfs -o size=2G,mode=755 none /var/lib/large")
        where = "--dir=/var/lib/large/drigs"
        a.init(where)
        large = a.shell("stat -c %d /var/lib/large")

        script = "cat ~/file; realpath ~"
        self.assertEqual(a.drigs("run", "--user=ann", "--", "sh", "-ec", script).stdout, "old\n/var/lib/drigs-users/drigs-ann\n")
        script = """mkdir -p $TORCHINDUCTOR_CACHE_DIR; echo new >~/file; mktemp >/dev/null; echo $HOME $TMPDIR
            stat -Lc %d ~ $TMPDIR $TORCHINDUCTOR_CACHE_DIR $TMPDIR/torchinductor_*; realpath $TMPDIR $TORCHINDUCTOR_CACHE_DIR"""
        paths, *devices, temporary, cache = a.drigs("run", "--user=bob", "--", "sh", "-ec", script).stdout.splitlines()
        self.assertRegex(paths, "^/var/lib/drigs-users/drigs-bob /tmp/drigs-tmp-[0-9a-f]{10}$")
        self.assertEqual(set(devices), {large.strip()})
        self.assertTrue(temporary.startswith("/tmp/") and cache.startswith("/tmp/"), "a job's own container would not see them")
        wait_for("the TMPDIR to go", lambda: not a.shell("find /tmp/ -name 'drigs-tmp-*'"))
        self.assertIn("denied", a.error("run", "--user=ann", "--", "cat", "/var/lib/drigs-users/drigs-bob/file"))

        a.drigs("run", "--user=cat", "--", "sh", "-c", "echo new >~/file")
        a.drigs("user", "delete", "cat", "--yes")
        wait_for("the home to be emptied", lambda: a.shell("find /var/lib/large/drigs/job-homes -name file").count("file") == 1)
        self.assertIn("/job-tmp ", a.shell("cat /proc/self/mountinfo"))
        a.drigs("leave", "--force", where, root=True)
        self.assertNotIn("/job-tmp ", a.shell("cat /proc/self/mountinfo"))
        self.assertEqual(a.shell("cat /var/lib/drigs-users/drigs-bob/file"), "new\n")

    def test_without_root_only_the_installers_jobs_use_the_saved_login(self):
        a = self.network.add("a")
        a.init("--worker-env=DRIGS_RUN_AS=agent", root=False)
        ann, whoami = a.add_user("ann"), ("run", "--", "drigs", "whoami", "-o", "json", "--deadline=2s")
        self.assertEqual(json.loads(a.drigs(*whoami).stdout)["user"], "pat")
        self.assertIn("not logged in", str(ann.drigs(*whoami, check=False)))

"""Machines for `drigs init` and `drigs join`, on one private network. Needs root and `ip`.

Each has its own network, processes, host name, accounts and `/var/lib`, and no systemd or cgroups. Its disk outlasts a power cut.
"""

import contextlib
import json
import os
import re
import shlex
import shutil
import signal
import subprocess
import sys
import tempfile
import unittest
from pathlib import Path

from .client import Client
from .paths import DRIGS
from .waiting import TIMEOUT, wait_for

DIR = "/var/lib/drigs"
PATH = "/run/bin:/usr/local/bin:/usr/bin:/bin:/usr/sbin:/sbin"
RESOURCES = [f"--worker-env=DRIGS_{it}" for it in ("GPUS=simulated:1xT4", "CPUS=8", "MEMORY=32G")]
BOOT = """
mount -t tmpfs -o mode=755 run /run; mkdir /run/bin; touch /run/bin/drigs; mount --bind "$1" /run/bin/drigs
[ -d etc ] || { cp -a /etc etc; mkdir -p lib/home log; mkdir -m 1777 tmp; }
cat /proc/sys/kernel/random/uuid >/run/boot_id; mount --bind /run/boot_id /proc/sys/kernel/random/boot_id
mount --bind etc /etc; for dir in lib log tmp; do mount --bind $dir /var/$dir; done
mount -t tmpfs -o ro none /sys/fs/cgroup
# The host's Docker daemon is out of reach, and each worker would keep calling it.
for client in $(type -ap docker); do mount --bind /dev/null "$client"; done
hostname "$0"
[ -d /var/lib/home/pat ] || useradd -l -u 41000 -m -d /var/lib/home/pat pat
"""
RELEASE = """
#include <stdlib.h>
#include <string.h>
#include <unistd.h>
const char name[] = "%(name)s";
int main(int count, char **args) {
    if (count > 1 && !strcmp(args[1], "controller")) { %(statements)s; }
    return execv("/run/bin/drigs", args);
}
"""


def hide_line(args):
    """Returns `args` with `-` for the join line, and the text for standard input."""
    args = [str(it) for it in args]
    return ["-" if it.startswith("drigs1_") else it for it in args], "".join(it for it in args if it.startswith("drigs1_"))


class Machine(Client):
    """Commands run as the ordinary user `pat`, who may use `sudo`."""

    program = "drigs"
    # A subclass can change the worker's flags, the shell commands at boot, and the namespaces.
    resources, boot_script, namespaces = RESOURCES, BOOT, ("--net", "--mount", "--uts", "--pid")

    def __init__(self, network, number, name, binary=DRIGS):
        """`binary` is the installed `drigs` command."""
        super().__init__()
        self.binary = binary
        self.network, self.name, self.host = network, name, f"10.78.0.{number}"
        self.disk = Path(tempfile.mkdtemp(dir=network.dir))
        self.dir, self.log, self.services = self.disk / "lib/drigs", self.disk.with_suffix(".log"), []
        self.env = {"PATH": PATH, "HOME": "/var/lib/home/pat", "LANG": "C.UTF-8", "DRIGS_NO_TOOLS": "true"}
        self.boot()
        self.callback(self.cut_power)

    def boot(self, wrapper=()):
        """`wrapper` is a command that starts all of the machine's processes."""
        command = [*wrapper, "unshare", *self.namespaces, "--kill-child", "--mount-proc", "bash", "-ec"]
        command += [self.boot_script + "echo ready; cat; exit", self.name, self.binary]
        self.holder = subprocess.Popen(command, cwd=self.disk, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=subprocess.STDOUT)
        assert (line := self.holder.stdout.readline()) == b"ready\n", line
        self.pid = int(subprocess.check_output(["pgrep", "-P", str(self.holder.pid)]))
        self.prefix = [*wrapper, "nsenter", "--target", str(self.pid), *self.namespaces]
        self.link = f"m{self.pid}"
        mac = f"02:00:00:00:00:{int(self.host.split('.')[3]):02x}"
        self.network.shell(f"ip link add {self.link} up master lan type veth peer name eth0 address {mac} netns {self.pid}")
        self.shell(f"ip link set lo up; ip addr add {self.host}/24 dev eth0; ip link set eth0 up; ip route add default dev eth0")

    def run(self, *command, root=False, **options):
        return super().run(*self._as(root), *command, **options)

    def _as(self, root):
        user = ["setpriv", "--reuid=pat", "--regid=pat", "--clear-groups", "env", "-C", self.env["HOME"]]
        return [*self.prefix, *(["env", "SUDO_USER=pat", "HOME=/nonexistent"] if root else user)]

    def shell(self, script):
        return self.run("sh", "-ec", script, root=True).stdout

    def start(self, *args, root=True, until=" is ready: "):
        """Runs `drigs ARGS --foreground` in the background, and returns its output up to the pattern `until`."""
        args, line = hide_line(args)
        with self.log.open("ab") as log, tempfile.TemporaryFile(buffering=0) as stdin:
            os.pwrite(stdin.fileno(), line.encode(), 0)
            command, offset = [*self._as(root), "drigs", *args, "--foreground", *self.resources], log.tell()
            self.services.append(subprocess.Popen(command, env=self.env, stdin=stdin, stdout=log, stderr=log))

        def output():
            text = self.log.read_bytes()[offset:].decode(errors="replace")
            assert self.services[-1].poll() is None, text
            return re.search(until, text) and text

        return wait_for(f"{self.name} to print {until!r}", output, timeout=2 * TIMEOUT)

    def init(self, *args, **options):
        """Creates a cluster, and returns its join line."""
        self.start("init", *args, until="drigs cluster invite|sudo drigs join ", **options)
        return self.invite()

    def invite(self, *args):
        return self.json("cluster", "invite", *args)["line"]

    def add_user(self, name):
        """Returns the client of a new user, who works on a laptop, and has a file `code` to upload."""
        laptop = self.network.add(f"laptop-{name}", binary=self.binary)
        laptop.drigs("login", self.json("user", "create", name)["login"].split()[-1])
        laptop.run("touch", "code")
        return laptop

    def cut_power(self):
        """Unplugs the machine, and kills all its processes. The others get no notice."""
        if self.holder.returncode is None:
            self.network.shell(f"ip link del {self.link}")
            os.kill(self.pid, signal.SIGKILL)
            self.holder.communicate()
            for service in self.services:
                service.wait(TIMEOUT)

    def http_status(self, url):
        """Returns the status of a GET, without waiting for its body."""
        return int(self.run("curl", "--path-as-is", "--max-filesize", 1, "-so", "/dev/null", "-w", "%{http_code}", url, check=False).stdout)

    def unplug(self):
        self.network.shell(f"ip link set {self.link} nomaster")

    def plug_in(self):
        self.network.shell(f"ip link set {self.link} master lan")

    def answer(self, text, *args):
        """Runs `sudo drigs ARGS` on a terminal, on which `text` is typed. Returns what the terminal shows."""
        script = ["script", "-qec", shlex.join(["drigs", *args]), "/dev/null"]
        return self.run(*script, root=True, check=False, input=text).stdout

    def on_terminal(self, *args, root=False):
        """Runs `drigs ARGS`, and returns what a person sees."""
        return self.run("script", "-qec", shlex.join(["drigs", *args]), "/dev/null", root=root).stdout.replace("\r\n", "\n")

    def release(self, name, statements="", level=None):
        """Returns the path of a new program. It is /run/bin/drigs without a limit on the feature level, or with `level`, and runs the C
        `statements` before it starts as a controller."""
        limit = f'setenv("DRIGS_MAX_FEATURE_LEVEL", "{level}", 1)' if level else 'unsetenv("DRIGS_MAX_FEATURE_LEVEL")'
        source = RELEASE % {"name": name, "statements": f"{limit}; {statements}"}
        subprocess.run(["cc", "-xc", "-", "-o", self.disk / "tmp" / name], input=source, text=True, check=True)
        return f"/var/tmp/{name}"

    def power_on(self):
        self.boot()
        self.start("join", until="starting")

    def destroy(self):
        self.cut_power()
        shutil.rmtree(self.disk)

    def machines(self):
        """Returns the rows of `drigs cluster machines` by name; none while there is no leader."""
        return {it["name"]: it for it in self.query("cluster", "machines")}

    def query(self, *args):
        """Returns the JSON output of a command, or `{}` while the cluster does not answer."""
        printed = json.loads(self.drigs("-o", "json", *args, check=False).stdout or "{}")
        return {} if isinstance(printed, dict) and printed.keys() == {"error"} else printed

    def wait_for_problem(self, kind, machine):
        def find():
            return next((it for it in self.query("status").get("problems", []) if (it["kind"], it["machine"]) == (kind, machine)), None)

        return wait_for(lambda: f"a problem of the kind {kind} on {machine}: {self.drigs('status', check=False)}", find, interval=1)

    def wait_for_status(self, pattern):
        def status():
            return self.drigs("status", check=False).stdout

        wait_for(lambda: f"{pattern!r} in {status()}", lambda: re.search(pattern, status()), interval=1)

    def wait_for_roles(self, **roles):
        def works(it):
            is_connected = it["online"] and it["worker"] and it["worker"]["last_heartbeat_ms_ago"] is not None
            return is_connected and (it["controller_ready"] or it["role"] in ("spare", "worker"))

        def have_roles():
            return roles.items() <= {name: it["role"] for name, it in self.machines().items() if works(it)}.items()

        wait_for(lambda: f"{roles}: {self.drigs('cluster', 'machines', check=False)}", have_roles, interval=1)

    def store_data(self):
        """Stores a secret and an artifact, and returns the job for `check_data`."""
        self.drigs("secret", "set", "KEY", input="open sesame")
        job = self.submit("--artifacts", "out", "--", "sh", "-c", "echo weights >out")
        self.wait_for_state(job, "COMPLETED")
        return job

    def check_data(self, job):
        assert self.run("sh", "-ec", f"cd $(mktemp -dp .); drigs cp {job}:out . >&2; cat out").stdout == "weights\n"
        self.drigs("run", "--secret", "KEY", "--", "sh", "-c", 'test "$KEY" = "open sesame"')


class Network(contextlib.ExitStack):
    def __init__(self):
        super().__init__()
        if os.geteuid() != 0:
            raise unittest.SkipTest("needs root")
        self.dir, self.machines = Path(self.enter_context(tempfile.TemporaryDirectory(prefix="drigs-machines-"))), []
        command = ["unshare", "--net", "sh", "-ec", "ip link add lan up type bridge; echo ready; exec cat"]
        self.switch = self.enter_context(subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE))
        assert self.switch.stdout.readline() == b"ready\n", "cannot create a bridge"

    def shell(self, script):
        subprocess.run(["nsenter", "--target", str(self.switch.pid), "--net", "sh", "-ec", script], check=True)

    def add(self, name, number=None, binary=DRIGS, kind=Machine):
        self.machines.append(self.enter_context(kind(self, number or len(self.machines) + 1, name, binary)))
        return self.machines[-1]

    def print_logs(self):
        for machine in (it for it in self.machines if it.log.exists()):
            print(f"--- {machine.name}", *machine.log.read_text(errors="replace").splitlines()[-25:], sep="\n", file=sys.stderr)


class MachinesTest(unittest.TestCase):
    """Gives each test `self.network`. A failure prints the end of the machines' logs."""

    def run(self, result):
        self.failures = lambda: len(result.failures) + len(result.errors)
        super().run(result)

    def setUp(self):
        self.network, before = self.enterContext(Network()), self.failures()
        self.addCleanup(lambda: self.failures() > before and self.network.print_logs())

    def lab(self, names, *args, kind=Machine):
        """Returns one machine for each letter, in a cluster that the first creates."""
        first, *others = machines = [self.network.add(name, kind=kind) for name in names]
        self.line = first.init(*args)
        for machine in others:
            machine.start("join", self.line)
        return machines

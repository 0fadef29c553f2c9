"""Debian's Slurm with the same nodes as `harness.SlurmCluster`, in a private network namespace. Needs root and `slurm-wlm`.

The cluster has its own configuration and munge key, and uses nothing of a Slurm that the machine may run. With `accounting`, it also
needs `slurmdbd` and `mariadb-server`.
"""

import contextlib
import os
import secrets
import shutil
import stat
import subprocess
import sys
import tempfile
from pathlib import Path

from drigs_testing import TIMEOUT, wait_for
from harness import FEATURES, NODE_CPUS, NODE_GPUS, NODE_MEMORY_MIB, NODES, private_hosts, private_network, shell

# Slurm reserves the name `default`, which the default queue of DRIGS has. This name has the same width.
DEFAULT_PARTITION = "primary"
PATH = "/usr/bin:/bin:/usr/sbin:/sbin"
CONFIG = """\
ClusterName=drigs
SlurmctldHost={host}(10.77.0.9)
SlurmUser=root
AuthInfo=socket={dir}/munge.socket
StateSaveLocation={dir}/state
SlurmctldPidFile={dir}/slurmctld.pid
SlurmdPidFile={dir}/%n.pid
SlurmdSpoolDir={dir}/%n
SlurmdParameters=config_overrides
MailProg=/bin/true
ProctrackType=proctrack/linuxproc
TaskPlugin=task/none
MpiDefault=none
SelectType=select/cons_tres
SelectTypeParameters=CR_Core_Memory
GresTypes=gpu
ReturnToService=2
FirstJobId={first_id}
MaxJobCount=20000
"""
ACCOUNTING = """\
AccountingStorageType=accounting_storage/slurmdbd
AccountingStorageHost=localhost
AccountingStoragePass={dir}/munge.socket
AccountingStorageTRES=gres/gpu
AccountingStoreFlags=job_comment
"""
DATABASE_CONFIG = """\
AuthInfo=socket={dir}/munge.socket
DbdHost=localhost
SlurmUser=root
PidFile={dir}/slurmdbd.pid
StorageType=accounting_storage/mysql
StorageHost=127.0.0.1
StorageUser=root
"""


class RealSlurm(contextlib.ExitStack):
    """Use in a `with` statement. Slurm's commands reach the cluster if they run with `env`. `settings` are lines for slurm.conf."""

    def __init__(self, first_id=1, accounting=False, settings=()):
        super().__init__()
        for program in ["munged", "slurmctld", "slurmd", *(["slurmdbd", "mariadbd"] if accounting else [])]:
            if not shutil.which(program, path=PATH):
                sys.exit(f"{program} is missing: apt-get install slurm-wlm slurmdbd mariadb-server")
        try:
            self._start(first_id, accounting, settings)
        except BaseException:
            for log in self.dir.glob("*.log"):
                print(f"--- {log.name}", *log.read_text().splitlines()[-15:], sep="\n", file=sys.stderr)
            self.close()
            raise

    def _start(self, first_id, accounting, settings):
        self.dir = self.shared = Path(self.enter_context(tempfile.TemporaryDirectory(prefix="real-slurm-")))
        self.dir.chmod(0o755)
        self.enter_context(private_network())
        self.enter_context(private_hosts({os.uname().nodename: "10.77.0.9", **NODES}))
        self.env = {"PATH": PATH, "LANG": "C.UTF-8", "HOME": str(self.dir), "USER": "root", "LOGNAME": "root"}
        self.env["SLURM_CONF"] = str(self.dir / "slurm.conf")
        self._configure(first_id, [ACCOUNTING.format(dir=self.dir) if accounting else "", *settings])

        self._write_private("munge.key", secrets.token_hex(64))
        files = [f"--{name}-file={self.dir}/munge.{name}" for name in ("key", "pid", "seed")]
        self._daemon("munged", "munged", "--foreground", f"--socket={self.dir}/munge.socket", *files)
        wait_for("munged", (self.dir / "munge.socket").exists)
        if accounting:
            self._start_accounting()
        self._daemon("slurmctld", "slurmctld", "-D")
        for name, address in NODES.items():
            shell(f"ip addr add {address} dev lo")
            self._daemon(name, "unshare", "--uts", "sh", "-ec", 'hostname "$0"; exec slurmd -D -N "$0"', name)
        wait_for("idle nodes", lambda: self._run("sinfo", "-h", "-p", DEFAULT_PARTITION, "-o", "%t %D").stdout == f"idle {len(NODES)}\n")
        self.callback(self._cancel_all)

    def _configure(self, first_id, settings):
        lines = [CONFIG.format(dir=self.dir, host=os.uname().nodename, first_id=first_id), *settings]
        for port, name in enumerate(NODES, 6820):
            resources = f"Sockets=1 CoresPerSocket={NODE_CPUS} ThreadsPerCore=1 RealMemory={NODE_MEMORY_MIB} Gres=gpu:t4:{NODE_GPUS}"
            lines.append(f"NodeName={name} Port={port} {resources} Features={','.join(FEATURES[name])}")
        lines += [f"PartitionName={DEFAULT_PARTITION} Nodes=ALL Default=YES", "PartitionName=short Nodes=ALL", ""]
        (self.dir / "slurm.conf").write_text("\n".join(lines))
        # Slurm only requires that a GPU's file is a device, so each GPU is a copy of /dev/null.
        for index in range(NODE_GPUS):
            os.mknod(self.dir / f"nvidia{index}", stat.S_IFCHR | 0o666, os.makedev(1, 3))
        (self.dir / "gres.conf").write_text(f"Name=gpu Type=t4 File={self.dir}/nvidia[0-{NODE_GPUS - 1}] Flags=nvidia_gpu_env\n")

    def _start_accounting(self):
        options = ["--no-defaults", "--user=root", f"--datadir={self.dir}/database"]
        self._run("mariadb-install-db", *options).check_returncode()
        self._daemon("mariadbd", "mariadbd", *options, "--skip-grant-tables", f"--socket={self.dir}/database.socket")
        wait_for("the database", (self.dir / "database.socket").exists)
        self._write_private("slurmdbd.conf", DATABASE_CONFIG.format(dir=self.dir))
        self._daemon("slurmdbd", "slurmdbd", "-D")
        wait_for("slurmdbd", lambda: self._run("sacctmgr", "list", "cluster").returncode == 0)

    def _write_private(self, name, text):
        (self.dir / name).touch(0o600)
        (self.dir / name).write_text(text)

    def _run(self, *command):
        return subprocess.run(command, env=self.env, capture_output=True, text=True, timeout=TIMEOUT)

    def _daemon(self, name, *command):
        with (self.dir / f"{name}.log").open("wb") as log:
            process = subprocess.Popen(command, env=self.env, cwd=self.dir, stdin=subprocess.DEVNULL, stdout=log, stderr=log)
        self.callback(process.wait, TIMEOUT)
        self.callback(process.terminate)

    def _cancel_all(self):
        self._run("scancel", "--user=root")
        wait_for("the jobs to end", lambda: not self._run("squeue", "-h").stdout)

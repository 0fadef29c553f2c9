"""Helpers for tests and benchmarks of `drigs port-forward`."""

import socket
import subprocess
import tempfile
from pathlib import Path

from drigs_testing import DRIGS, TIMEOUT, wait_for


class Forward:
    """A running `drigs port-forward` from a free local port to the port `remote` of a job."""

    def __init__(self, cluster, job, remote, *flags, **options):
        directory = Path(tempfile.mkdtemp(dir=cluster.dir))
        self.out, self.err = directory / "out", directory / "err"
        with self.out.open("w") as out, self.err.open("w") as err:
            self.process = cluster.spawn(DRIGS, "port-forward", job, f"0:{remote}", *flags, stdout=out, stderr=err, **options)

    @property
    def port(self):
        """Waits until the command is ready, and returns its local port."""
        wait_for("port-forward to listen", lambda: self.out.read_text() or self.process.poll() is not None)
        assert self.out.read_text().startswith("Forwarding from 127.0.0.1:"), self.err.read_text()
        return int(self.out.read_text().split()[2].split(":")[1])

    def connect(self):
        return socket.create_connection(("127.0.0.1", self.port), TIMEOUT)

    def wait_for_message(self, text):
        wait_for(f"port-forward to print {text!r}", lambda: text in self.err.read_text() or self.process.poll() is not None)
        assert text in self.err.read_text(), self.err.read_text()


def prepare_ssh(directory):
    """Creates a key in `directory`. Returns the commands of an sshd that accepts only that key, and of an ssh client that uses it."""
    key, known_hosts, config = directory / "key", directory / "known_hosts", directory / "ssh_config"
    subprocess.run(["ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", key], check=True)
    known_hosts.write_text("* " + key.with_suffix(".pub").read_text())
    config.write_text(f"IdentityFile {key}\nIdentityAgent none\nUserKnownHostsFile {known_hosts}\nBatchMode yes\n")
    # sshd needs /run/sshd, which gets created in a private mount.
    private_run = ["unshare", "--mount", "sh", "-ec", 'mount -t tmpfs run /run; mkdir -m 755 /run/sshd; exec "$@"', "sh"]
    options = [f"-oAuthorizedKeysFile={key}.pub", "-oStrictModes=no", "-oAuthenticationMethods=publickey"]
    return [*private_run, "/usr/sbin/sshd", "-D", "-e", "-f", "/dev/null", "-h", key, *options], ["ssh", "-F", config]

"""A machine on which DRIGS is not installed."""

from .machines import BOOT, Machine

# Its /tmp and sudo are set up as on a hardened RHEL.
WITHOUT_DRIGS = """
umount /run/bin/drigs; rm /run/bin/drigs
mkdir /run/upper /run/work; mount -t overlay -o lowerdir=/usr/bin,upperdir=/run/upper,workdir=/run/work bin /usr/bin
rm -f /usr/bin/drigs; mount -t tmpfs -o mode=755 local /usr/local; mkdir /usr/local/bin
mount -t tmpfs -o noexec tmp /tmp
echo 127.0.0.1 "$0" >>/etc/hosts
printf '%s\\n' 'Defaults secure_path=/sbin:/bin:/usr/sbin:/usr/bin, umask=077, !pam_session, !pam_acct_mgmt, logfile=/var/log/sudo' \\
    'pat ALL=(ALL) NOPASSWD: ALL' >/etc/sudoers
"""


class BareMachine(Machine):
    """`pat` has the real `sudo`, and what is installed in /usr/local and /usr/bin stays on this machine."""

    boot_script = BOOT + WITHOUT_DRIGS

    def paste(self, line, shell="sh", **options):
        """Runs a line as `pat`. It goes through standard input, so that it is not among the shell's arguments."""
        return self.run(shell, input=line + "\n", **options)

    def as_user(self):
        """Returns the prefix of a command that `pat` runs."""
        return self._as(root=False)

    def installed(self):
        """Returns the programs that were installed, and any files that a download has left."""
        home = self.env["HOME"]
        return self.shell(f"find /usr/local/bin /usr/bin/drigs {home}/.local/bin /tmp ! -type d 2>/dev/null | sort").split()

    def serve(self, directory, port):
        """Serves a directory of this machine over HTTP, and returns the URL."""
        self.shell(f"busybox httpd -p {port} -h {directory}")
        return f"http://{self.host}:{port}"

    def hide(self, program):
        self.shell(f"rm /usr/bin/{program}")

    def fake(self, program, script):
        self.shell(f"rm -f /usr/bin/{program}; cat >/usr/bin/{program} <<'END'\n#!/bin/sh\n{script}\nEND\nchmod 755 /usr/bin/{program}")

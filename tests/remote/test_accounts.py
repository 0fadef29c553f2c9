"""The accounts that jobs run as, and the doctor's check of them. Each worker has its own `/etc` and `/var/lib`."""

import json
import subprocess
import sys

from cluster import ClusterTest
from drigs_testing import DRIGS
from squashed_mount import squashed_mount

PRIVATE_FILES = """
mkdir {0}; mount -t tmpfs etc {0}; mkdir {0}/upper {0}/work
mount -t overlay etc -o lowerdir=/etc,upperdir={0}/upper,workdir={0}/work /etc
mount -t tmpfs -o mode=755 lib /var/lib
mount -t tmpfs -o mode=755 log /var/log
touch /var/log/lastlog
for name in drigs drigs-controller; do getent passwd $name >/dev/null || useradd --system --no-log-init $name; done
"""
# Files on shared disks carry this uid, so it must never change.
ANN = 2_027_066_480


class Accounts(ClusterTest):
    options = {"controllers": 1, "workers": 0, "run_as": "per-user"}

    def machine(self, setup="", args=()):
        worker = self.cluster.add_worker(args, start=False)
        self.addCleanup(worker.destroy)
        worker.shell(PRIVATE_FILES.format(worker.dir / "etc") + setup)
        worker.start()
        self.cluster.wait_for_worker(worker)
        return worker

    def restart(self, worker, script):
        """Runs `script` while the agent is down, which also empties its cache of accounts."""
        worker.kill()
        worker.shell(script)
        worker.start()

    def job(self, worker, user, script, check=True):
        options = [f"--user={user}", "--chdir=/", "-l", f"worker={worker.name}"]
        done = self.cluster.drigs("run", *options, "--", "sh", "-ec", script, check=check)
        return done.stdout.strip() if check else done.stderr

    def doctor(self, worker):
        report = self.cluster.run(*worker.prefix, DRIGS, "doctor", "--local", "-o", "json", check=False).stdout
        (check,) = (it for it in json.loads(report) if it["name"] == "accounts")
        return f"{check['status']}: {check['message']}; {check['fix']}"

    def test_a_new_user_gets_a_passwd_entry_and_a_private_home(self):
        worker = self.machine()
        script = f"id; stat -c '%n %a %U' ~; touch ~/mine; test ! -r {worker.data}/token"
        expected = f"uid={ANN}(drigs-ann) gid={ANN}(drigs-ann) groups={ANN}(drigs-ann)\n/var/lib/drigs-users/drigs-ann 700 drigs-ann"
        self.assertEqual(self.job(worker, "ann", script), expected)
        self.job(worker, "bob", "test ! -r ~drigs-ann/mine")
        worker.shell(f"test -s {worker.data}/token; test ! -s /var/log/lastlog; grep -q '^drigs-ann:!.*:1:$' /etc/shadow")
        # Whichever part is deleted, the user gets the same account again.
        for deletion in ["userdel drigs-ann", "sed -i /^drigs-ann:/d /etc/passwd /etc/shadow", "rm -r /var/lib/drigs-users"]:
            self.restart(worker, deletion)
            self.assertEqual(self.job(worker, "ann", script), expected)

    def test_the_next_person_with_a_name_gets_another_uid_on_every_worker(self):
        """systemd/systemd#15802: a new user with a deleted user's uid could read that user's files."""
        first = self.machine()
        bystander, uids = self.job(first, "kim", "touch ~/mine; id -u"), set()
        for _ in range(3):
            if uids:
                self.cluster.drigs("user", "delete", "joe", "--yes")
            script = "for it in /var/tmp/joe.* ~/mine; do test ! -r $it; done; mktemp /var/tmp/joe.XXX >~/mine; id -un; id -u"
            name, uid = self.job(first, "joe", script).split()
            self.assertEqual((name, uid in uids), ("drigs-joe", False))
            uids.add(uid)
        self.restart(first, "true")
        self.assertEqual(self.job(first, "joe", "test -s ~/mine; id -u"), uid)
        self.assertEqual(self.job(self.machine(), "joe", "id -u"), uid)
        self.assertEqual(self.job(first, "kim", "test -e ~/mine; id -u"), bystander)

    def test_an_account_has_a_substitute_until_its_home_exists(self):
        """pam_mkhomedir acts only at a login (SSSD/sssd#5240). Root may be refused a home that exists (gravitational/teleport#10177)."""
        accounts = "useradd -l -u 41000 -d /var/lib/eve eve; useradd -l -u 41001 -d /var/lib/nfs/group/bob bob"
        worker = self.machine(f"{accounts}; mkdir /var/lib/nfs")
        self.enterContext(squashed_mount(worker, "/var/lib/nfs"))
        self.assertEqual(self.job(worker, "bob", "echo ~"), "/var/lib/nfs/group/bob")
        script = "mkdir -p ~/.cache/models; stat -c '%n %a %U' ~"
        warning, home = self.job(worker, "eve", script, check=False), self.job(worker, "eve", script)
        self.assertEqual(home, "/var/lib/drigs-users/substitute-41000 700 eve")
        self.assertIn("the home directory of eve does not exist", warning)
        worker.shell("test ! -e /var/lib/eve; install -d -o eve /var/lib/eve")
        self.assertEqual(self.job(worker, "eve", script), "/var/lib/eve 755 eve")

    def test_a_dataset_that_root_cannot_reach_is_mounted_read_only(self):
        """apptainer/singularity#1100"""
        worker = self.machine("useradd -l -u 41000 -d / eve; mkdir /var/lib/nfs")
        self.enterContext(squashed_mount(worker, "/var/lib/nfs"))
        path, token = "/var/lib/nfs/group/images", self.cluster.token("eve")
        self.cluster.drigs("dataset", "create", "images", "--worker-path", path, token=token)
        options = "--chdir=/", "-l", f"worker={worker.name}", "--dataset", "images"
        done = self.cluster.drigs("run", *options, "--", "sh", "-ec", f"ls {path}; grep -F ' {path} ' /proc/self/mountinfo", token=token)
        self.assertEqual(done.stdout.split()[5][:3], "ro,")

    def test_no_two_users_share_an_account(self):
        worker = self.machine("useradd -l -u 41000 -d / eve; useradd -l -o -u 41000 alias; useradd -l -u 41001 drigs-bob")
        self.assertEqual(self.job(worker, "eve", "id -u"), "41000")
        users = ["root", "daemon", "nobody", "drigs", "drigs-controller", "controller", "sudo", "alias", "bob", "ann", "drigs-ann"]
        users += ["Ann", "../a b:c", "-o", "0", "zoë@example.org", "x" * 40, "x" * 41]
        ids = {int(self.job(worker, user, 'test "$(id -un) $(id -G)" = "$USER $(id -u)"; touch ~/file; id -u')) for user in users}
        self.assertEqual(len(ids), len(users))
        self.assertGreaterEqual(min(ids), 2_010_000_000)

    def test_a_uid_that_someone_has_or_had_is_not_used(self):
        worker = self.machine(f"useradd -l -u {ANN} other 2>/dev/null")
        second = self.job(worker, "ann", "id -u")
        self.assertNotEqual(second, str(ANN))
        self.restart(worker, "userdel -f other; userdel drigs-ann")
        self.assertEqual(self.job(worker, "ann", "id -u"), second)
        self.restart(worker, f"userdel drigs-ann; useradd -l -u {second} other 2>/dev/null")
        self.assertIn("now belongs to `other`", self.job(worker, "ann", "true", check=False))
        self.restart(worker, f"userdel other; cd /var/lib/drigs-users; rm -r drigs-ann .uids/*; printf gone >.uids/{ANN}")
        self.assertEqual(self.job(worker, "ann", "id -u"), second)

    def test_a_read_only_etc_fails_only_the_jobs_of_new_users(self):
        worker = self.machine("useradd -l -u 41000 -d / eve; mount -o remount,bind,ro /etc")
        self.assertIn("ProtectSystem=yes", self.job(worker, "ann", "true", check=False))
        self.job(worker, "eve", "true")
        worker.shell("mount -o remount,bind,rw /etc")
        self.assertEqual(self.job(worker, "ann", "id -u"), str(ANN))

    def test_the_controllers_account_is_refused(self):
        worker = self.machine(args=["--run-as", "same-name"])
        self.assertIn("the controller's files", self.job(worker, "drigs-controller", "true", check=False))
        command = [DRIGS, "worker", "--join", self.cluster.controllers[0].address, "--run-as", "drigs-controller"]
        self.assertIn("the controller's files", self.cluster.run(*worker.prefix, *command, check=False).stderr)
        # This mode does run jobs as other system accounts.
        worker.shell("install -D -m 640 -g drigs /dev/null /etc/drigs/token")
        self.assertIn("warning: jobs that run as `drigs` can read /etc/drigs/token", self.doctor(worker))

    def test_the_doctor_tries_the_accounts_of_jobs(self):
        worker = self.machine("useradd -l -u 41000 -d / eve; install -D -m 640 -g drigs-controller /dev/null /etc/drigs/token")
        self.assertRegex(self.doctor(worker), "^ok")
        worker.shell("usermod -aG drigs-controller eve")
        self.assertRegex(self.doctor(worker), "^warning: jobs that run as `eve` can read /etc/drigs/token; .*chmod 600")
        worker.shell("echo DRIGS_JOIN=drigs1_x >/etc/drigs/worker.env; chmod 644 /etc/drigs/worker.env")
        self.assertRegex(self.doctor(worker), "^warning: all jobs can read /etc/drigs/worker.env;")
        worker.shell("chmod 700 /etc/drigs")
        self.assertRegex(self.doctor(worker), "^ok")

    def test_the_doctor_reports_an_account_that_can_use_docker(self):
        worker = self.machine("useradd -l -u 41000 -d / eve; groupadd -f docker; mount -t tmpfs -o mode=755 run /run")
        listen = "import socket, time; s = socket.socket(socket.AF_UNIX); s.bind('/run/docker.sock'); s.listen(); print(); time.sleep(3600)"
        self.cluster.spawn(*worker.prefix, sys.executable, "-uc", listen, stdout=subprocess.PIPE).stdout.readline()
        worker.shell("chgrp docker /run/docker.sock; chmod 660 /run/docker.sock; gpasswd -M '' docker")
        self.assertRegex(self.doctor(worker), "^ok")
        worker.shell("usermod -aG docker eve")
        self.assertRegex(self.doctor(worker), "^warning: jobs that run as `eve` can use Docker.*gpasswd -d")

    def test_the_doctor_reports_a_shared_account(self):
        self.assertRegex(self.doctor(self.machine(args=["--run-as", "agent"])), "^warning: jobs run as `root`.*--run-as per-user")

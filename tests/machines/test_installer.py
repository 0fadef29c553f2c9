"""The scripts that make a release, and its install.sh. The packages are made up; `deploy/package/check` tries real ones."""

import hashlib
import platform
import subprocess
import tarfile

from drigs_testing.bare_machine import BareMachine
from drigs_testing.machines import MachinesTest
from drigs_testing.paths import ROOT

SCRIPTS = ROOT / "deploy/package"


class Installer(MachinesTest):
    def setUp(self):
        super().setUp()
        self.machine = self.network.add("a", kind=BareMachine)
        self.served, self.url = self.machine.disk / "tmp", self.machine.serve("/var/tmp", 8001)

    def packages(self, version, architecture):
        directory, name = self.network.dir / f"{version}-{architecture}", f"drigs-{version}-linux-{architecture}"
        program = directory / name / "bin/drigs"
        program.parent.mkdir(parents=True, exist_ok=True)
        program.write_text(f"#!/bin/sh\necho {version} {architecture}\n")
        program.chmod(0o755)
        tarball = directory / f"{name}.tar.gz"
        with tarfile.open(tarball, "w:gz") as archive:
            archive.add(directory / name, name)
        (directory / "SHA256SUMS").write_text(f"{hashlib.sha256(tarball.read_bytes()).hexdigest()}  {tarball.name}\n")
        return directory

    def script(self, name, *args, **options):
        return subprocess.run([SCRIPTS / name, *args], capture_output=True, text=True, check=False, **options)

    def release(self, version):
        """Returns the text of the release's installer."""
        directories = [self.packages(version, it) for it in ("aarch64", "x86_64")]
        done = self.script("release", f"v{version}", f"{self.url}/{version}", self.served / version, *directories)
        self.assertEqual(done.returncode, 0, done.stderr)
        return (self.served / version / "install.sh").read_text()

    def check_refusal(self, installer, message, installed=()):
        done = self.machine.run("sudo", "sh", input=installer, check=False)
        self.assertRegex(done.stderr, message)
        self.assertEqual((bool(done.returncode), self.machine.installed()), (True, list(installed)))

    def test_sudo_finds_the_program_and_a_later_release_replaces_it(self):
        for version in ("1.0.0", "1.1.0"):
            self.release(version)
            self.assertEqual(self.machine.paste(f"curl -fsSL {self.url}/{version}/install.sh | sudo sh").stderr, "")
            for prefix in ([], ["sudo"]):
                self.assertEqual(self.machine.run(*prefix, "drigs").stdout, f"{version} {platform.machine()}\n")
            self.assertEqual(self.machine.installed(), ["/usr/bin/drigs", "/usr/local/bin/drigs"])

    def test_without_root_or_curl_it_installs_in_the_home(self):
        self.machine.hide("curl")
        self.machine.run("sh", "-c", "mkdir -p .local dotfiles; ln -s ../dotfiles .local/bin")
        self.assertRegex(self.machine.run("sh", input=self.release("1.0.0")).stderr, r"put \S+/.local/bin on your PATH\n")
        self.assertIn("1.0.0", self.machine.run("dotfiles/drigs").stdout)

    def test_nothing_is_installed_from_a_bad_download_or_on_an_unsuitable_machine(self):
        installer, tarball = self.release("1.0.0"), self.served / f"1.0.0/drigs-1.0.0-linux-{platform.machine()}.tar.gz"
        self.check_refusal((SCRIPTS / "install.sh").read_text(), "template")
        self.check_refusal(installer.rstrip("}\n"), "(?i)syntax error")
        content = tarball.read_bytes()
        # The changed byte is in gzip's timestamp, so only the hash shows it.
        for wrong in (content[:4] + bytes([content[4] ^ 1]) + content[5:], content[:-9]):
            tarball.write_bytes(wrong)
            self.check_refusal(installer, "wrong SHA-256")
        tarball.unlink()
        self.check_refusal(installer, f"cannot download {self.url}")
        self.machine.fake("drigs", "")
        self.check_refusal(installer, "belongs to another installation", ["/usr/bin/drigs"])
        self.machine.hide("drigs")
        for script, found in [("echo glibc 2.9", "glibc 2.9"), ("exit 1", "another C library")]:
            self.machine.fake("getconf", script)
            self.check_refusal(installer, f"needs glibc 2.28 or later, and this machine has {found}")
        self.machine.fake("uname", "case $1 in -s) echo Linux ;; -m) echo riscv64 ;; *) echo Linux riscv64 ;; esac")
        self.check_refusal(installer, "no package for Linux riscv64")

    def test_a_release_has_the_version_of_its_tag_and_all_files_are_attached(self):
        packages, out = self.packages("1.0.0", "x86_64"), self.served / "refused"
        self.assertIn("not version 1.0.1", self.script("release", "v1.0.1", self.url, out, packages).stderr)
        self.assertIn("special characters", self.script("release", "v1.0.0", f"{self.url}/'x", out, packages).stderr)
        next(packages.glob("*.tar.gz")).write_text("changed")
        self.assertIn("have changed", self.script("release", "v1.0.0", self.url, out, packages).stderr)
        self.assertFalse(out.exists())

        self.release("1.0.0")
        gh = self.network.dir / "gh"
        gh.write_text('#!/bin/sh\nprintf "%s\\n" "$@"\n')
        gh.chmod(0o755)
        out = self.served / "1.0.0"
        arguments = self.script("publish", "v1.0.0", out, env={"PATH": f"{gh.parent}:/usr/bin:/bin"}).stdout.splitlines()
        files = ["SHA256SUMS", "drigs-1.0.0-linux-aarch64.tar.gz", "drigs-1.0.0-linux-x86_64.tar.gz", "install.sh"]
        self.assertEqual(arguments[:3] + arguments[-4:], ["release", "create", "v1.0.0", *(str(out / it) for it in files)])
        self.assertIn(f"{self.url}/1.0.0/install.sh", arguments[-5])
        self.assertEqual((out / "SHA256SUMS").read_text().split()[1::2], files[1:])

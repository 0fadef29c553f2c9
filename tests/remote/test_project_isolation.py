"""A job's changes to its packages reach all of its own processes and no other job, and its shells keep its environment."""

import shutil

from project_helpers import ProjectTest, on, sh, tool, until_exists
from terminal import Terminal

PATCH = "echo 'VERSION = \"patched\"' | tee -a $VIRTUAL_ENV/lib/*/site-packages/{}/__init__.py"


class Isolation(ProjectTest):
    @classmethod
    def setUpClass(cls):
        super().setUpClass()
        cls.mounting, cls.copying = cls.add_worker(per_user=True), cls.add_worker(can_mount=False)

    def test_a_patch_reaches_neither_a_running_nor_a_later_job(self):
        self.write_requirements("shared")
        self.index.add_wheel("late")
        self.cluster.drigs("dataset", "create", "words", "--command", "touch a")
        for worker in self.mounting, self.copying:
            flags = ["--project", *on(worker)]
            running = self.cluster.submit(*flags, *sh(f"echo started; {until_exists('patched')}; python main.py"))
            self.wait_for_log(running, "started")
            self.assertEqual("copying the packages" in self.logs(running), worker is self.copying)
            script = f"{PATCH.format('shared')}; uv pip install late; {PATCH.format('late')}; python main.py"
            self.assertEqual(self.got(self.cluster.submit(*flags, *sh(script))), ["patched"])
            more = ["--setup", PATCH.format("shared"), "--dataset", "words", "-N", "1", "--ranks", "2"]
            ranks = self.cluster.submit(*flags, *more, *sh(f"python main.py; {until_exists('patched')}"))
            self.wait_for_log(ranks, "got ")
            self.assertEqual(self.cluster.drigs("exec", ranks, "--", "python", "main.py").stdout, "got patched\n")
            (worker.dir / "scratch/patched").touch()
            self.assertEqual([self.got(running), self.got(ranks)], [["1.0"], ["patched"] * 2])
            later = self.cluster.submit(*flags, "--with", "late", *sh("python main.py; sed s/shared/late/ main.py | python"))
            self.assertEqual(self.got(later), ["1.0", "1.0"])

    def test_a_patch_of_a_conda_package(self):
        self.index.add_conda_package("compiled")
        self.write_conda_file("compiled")
        plain = self.add_worker()
        for worker in plain, self.copying:
            for patch, expected in ("echo echo patched >$CONDA_PREFIX/bin/compiled", "patched"), (":", "1.0"):
                self.assertEqual(self.got(self.cluster.submit("--project", *on(worker), *sh(f"{patch}; echo got $(compiled)"))), [expected])

    def test_with_installs_into_a_conda_environment(self):
        self.write_requirements("added")
        self.index.add_conda_package("first")
        workspace = f"[workspace]\nchannels = ['{self.index.url}/conda']\nplatforms = ['linux-64', 'linux-aarch64']\n"
        # The test's channel has no Python, so the activation adds the machine's.
        self.write({"pixi.toml": f"{workspace}[activation]\nscripts = ['python.sh']\n[dependencies]\nfirst = '*'\n"})
        self.write({"python.sh": '/usr/bin/python3 -m venv --without-pip "$CONDA_PREFIX"'})
        self.cluster.run(tool("pixi"), "lock")
        job = self.cluster.submit("--with", "added", *on(self.copying), *sh("python main.py; echo got $(first)"))
        self.assertEqual(self.got(job), ["1.0", "1.0"])

    def test_startup_files_run_but_do_not_replace_python(self):
        self.write_requirements("active")
        self.write({"main.py": "import active, os; print('got', active.VERSION, os.environ.get('RC'))"})
        self.write({"config": self.cluster.drigs("ssh-config").stdout})
        home = self.copying.dir / "scratch/home"
        (home / ".config/fish").mkdir(parents=True)
        (home / "python").symlink_to("/bin/false")
        for name in ".bashrc", ".profile", ".zshenv", ".zshrc", ".config/fish/config.fish":
            (home / name).write_text('export PATH="/var/tmp/home:/usr/bin:/bin" RC=read\n')
        for shell in map(shutil.which, ["bash", "zsh", "fish"]):
            flags = ["--project", *on(self.copying), "-e", "HOME=/var/tmp/home", "-e", f"SHELL={shell}", "-e", "TERM=dumb"]
            job = self.cluster.submit(*flags, *sh("echo started; sleep 600"))
            self.wait_for_log(job, "started")
            for args in ["shell", *flags], ["exec", job, "-it", "--", shell], ["exec", job, "-it", "--", shell, "-l"]:
                with self.subTest(args):
                    terminal = Terminal(self.cluster, *args)
                    terminal.type("python main.py; exit\n")
                    terminal.expect("got 1.0 read")
                    self.assertEqual(terminal.wait(), 0)
            with self.subTest(shell):
                self.assertEqual(self.cluster.drigs("exec", job, "--", shell, "-lc", "python main.py").stdout, "got 1.0 read\n")
                ssh = ["ssh", "-F", "config", f"{job}.drigs"]
                self.assertIn("got 1.0", self.cluster.run(*ssh, "python main.py").stdout)
                self.assertIn("got 1.0", self.cluster.run(*ssh, input="python main.py\n").stdout)
                self.assertIn("got 1.0 read", self.cluster.run(*ssh, "-tt", input="python main.py; exit\n").stdout)
            self.cluster.drigs("cancel", job)

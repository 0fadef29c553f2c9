"""Jobs from a laptop, whose paths do not exist on the workers. DRIGS_LAPTOP gives the Linux program the rules of macOS."""

import io
import json
import os
import sys
import tarfile
import unicodedata
import warnings
from pathlib import Path
from unittest import mock

from drigs_testing import ROOT, TIMEOUT
from project_helpers import ProjectTest, drigs, sh
from terminal import Terminal

CALLER = """\
import os, pathlib, sys, drigs, helper

def work(path):
    return helper.VALUE, path.read_text(), __file__, sys.path, dict(os.environ)

if __name__ == "__main__":
    with drigs.Executor(files=".") as pool:
        print(pool.submit(work, pathlib.Path("data/x")).result())
        pool.submit(work, pathlib.Path.home() / "x")
"""


class Laptop(ProjectTest):
    @classmethod
    def setUpClass(cls):
        super().setUpClass()
        cls.worker, cls.home = cls.add_worker(), cls.cluster.env["HOME"]
        path = f"/opt/homebrew/bin:{cls.cluster.env['PATH']}"
        cls.variables = {"HOME": cls.home, "VIRTUAL_ENV": "/opt/laptop-venv", "PATH": path}
        cls.cluster.env.update(cls.variables, DRIGS_LAPTOP="1")

    def python_client(self, platform):
        self.enterContext(mock.patch.dict(os.environ, self.variables))
        self.enterContext(mock.patch("sys.platform", platform))
        return drigs.Client(self.cluster.controllers[0].url, self.ann)

    def assert_has_no_laptop_path(self, text):
        for path in self.home, "laptop-venv", "homebrew":
            self.assertNotIn(path, text)

    def output(self, job):
        """Returns a job's lines once it has completed, without a warning and without a path of the laptop in its record."""
        self.finish(job)
        record = self.cluster.json("inspect", job)
        self.assert_has_no_laptop_path(json.dumps(record["spec"]))
        self.assertFalse(record.get("warnings"))
        return self.cluster.drigs("logs", job).stdout.splitlines()

    # https://github.com/JuliaLang/Distributed.jl/issues/44, https://github.com/mlr-org/batchtools/issues/105
    def test_a_job_without_files_gets_an_empty_directory(self):
        done = self.cluster.drigs("submit", "--parsable", *sh("ls -A | wc -l"))
        self.assertIn("the job gets no files from this laptop; to send this directory, add --project", done.stderr)
        self.assertEqual(self.output(done.stdout.strip()), ["0"])
        self.assertIn("empty", self.cluster.drigs("submit", "--dry-run", "--", "true").stdout)
        self.assertEqual(self.output(self.cluster.submit("--chdir", "/var/tmp", *sh("pwd"))), ["/var/tmp"])

    def test_linux_still_sends_its_paths(self):
        job = self.cluster.submit("--", "true", env={"DRIGS_LAPTOP": "0"})
        spec = json.dumps(self.cluster.json("inspect", job)["spec"])
        self.assertIn(str(self.dir), spec)
        self.assertIn("/opt/laptop-venv", spec)

    def test_a_project_and_its_rerun(self):
        self.write_requirements("portable")
        job = self.cluster.submit("--project", "--", "python", "main.py")
        self.assertIn("got 1.0", self.output(job))
        self.assertIn("got 1.0", self.output(self.cluster.json("rerun", job)["job_id"]))

    def test_a_script_finds_its_uploaded_neighbours_but_no_venv(self):
        script = '#!/bin/bash\ncat "$(dirname "$0")/word"; ls\n'
        self.write({"tools/job.sh": script, "tools/word": "beside\n", "env/pyvenv.cfg": "", "env/bin/python": ""})
        for typed in "tools/job.sh", self.dir / "tools/job.sh":
            done = self.cluster.drigs("submit", "--parsable", "--files", ".", typed)
            self.assertIn("left out the virtual environment `env`", done.stderr)
            self.assertEqual(self.output(done.stdout.strip()), ["beside", "tools"])

    def test_slurm_scripts(self):
        start = "#!/bin/bash\n#SBATCH -o out.txt\ncd $SLURM_SUBMIT_DIR\n"
        self.write({"plain.sh": start + "cat word", "steps.sh": start + "srun cat word", "bare.sh": start + "srun pwd"})
        self.write({"word": "uploaded\n"})
        for script in "plain.sh", "steps.sh":
            self.assertEqual(self.output(self.cluster.submit("--files", ".", script)), ["uploaded"])
        self.assertEqual(self.output(self.cluster.submit(self.dir / "bare.sh")), [str(self.worker.dir)])

    def test_shell(self):
        self.write({"word": "uploaded"})
        Terminal(self.cluster, "shell", "--files", ".", "--", "cat", "word").expect("uploaded")
        Terminal(self.cluster, "shell", "--", "cat", "./word").expect("`./word` is a file on this laptop")

    # https://github.com/ansys/pyaedt/issues/4501, https://github.com/ansys/pyaedt/issues/5771
    def test_laptop_paths_are_refused_with_a_remedy(self):
        header = "#!/bin/sh\n#SBATCH "
        self.write({"train.py": "", "venv.py": "#!/opt/laptop-venv/bin/python", "out.sh": f"{header}-o {self.home}/log\ntrue"})
        self.write({"all.sh": header + "--export=ALL\nsrun true", "path.sh": header + "--export=PATH\nsrun true"})
        before = self.cluster.json("jobs", "--all")
        for args, message in [
            (["--", "python", "train.py"], "`train.py` is a file on this laptop; to send this directory, add --project"),
            (["--files", ".", "--", "python", self.dir / "train.py"], "is a directory of this laptop; use --project and relative"),
            (["venv.py"], "`/opt/laptop-venv` is a directory of this laptop"),
            (["-e", f"DATA={self.home}/data", "--", "true"], f"execution.env.DATA: `{self.home}` is a directory of this laptop"),
            (["--container", "a", "--volume", f"{self.home}:/data", "--", "true"], "runtime.volumes: "),
            (["out.sh"], f"#SBATCH: `{self.home}`"),
            (["-e", "PATH", "--", "true"], "PATH: this laptop's value does not fit"),
            (["path.sh"], "PATH: this laptop's value does not fit"),
            (["--export", "ALL", "--", "true"], "--export: ALL would send this laptop's PATH"),
            (["all.sh"], "ALL would send this laptop's PATH"),
            (["--chdir", "sub", "--", "true"], "--chdir: a relative path is on this laptop"),
            (["--checkpoint-dir", "saves", "--", "true"], "add --checkpoint-sync"),
        ]:
            with self.subTest(args):
                self.assertIn(message, self.cluster.error("submit", *args))
        outside_home = self.cluster.error("submit", "--files", ".", "--", self.dir / "train.py", env={"HOME": "/Users/ann"})
        self.assertIn("give it relative to the current directory", outside_home)
        self.write({"mount.sh": header + "--container-image=a --container-mounts=./data:/data\ntrue"})
        self.assertIn("/data` is a path on this laptop", self.cluster.error("submit", "mount.sh", env={"HOME": "/Users/ann"}))
        for command in "sbatch", "srun", "salloc":
            self.assertIn("from a laptop, use `drigs submit --project SCRIPT`", self.cluster.error("slurm", command, "all.sh"))
        self.assertIn("DRIGS_LAPTOP: `mac` is invalid", self.cluster.error("submit", "--", "true", env={"DRIGS_LAPTOP": "mac"}))
        self.assertEqual(len(self.cluster.json("jobs", "--all")), len(before))

    def test_an_earlier_result_or_a_file_of_the_workers_is_not_refused(self):
        self.write({"out.txt": ""})
        for args in ["--artifacts", "out.txt"], ["--chdir", "/var/tmp"], ["--container", "image"]:
            self.cluster.drigs("submit", "--dry-run", *args, "--", "touch", "out.txt")

    def test_python_on_macos(self):
        self.write_requirements("viapython")
        client = self.python_client("darwin")
        self.assertIn("got 1.0", self.output(client.submit("python main.py", project=True)))
        with self.assertWarnsRegex(UserWarning, "the job gets no files from this laptop"):
            job = client.submit("ls -A | wc -l")
        self.assertEqual(self.output(job), ["0"])
        for call, message in [
            (lambda: client.submit("python main.py"), "`main.py` is a file on this laptop; to send this directory, pass project=True"),
            (lambda: client.submit(["/opt/laptop-venv/bin/python", "main.py"], files="."), "is a directory of this laptop"),
            (lambda: client.submit("true", working_dir=os.getcwd()), "execution.working_dir: .* is a directory of this laptop"),
            (lambda: client.submit("true", env={"PATH": os.environ["PATH"]}), "PATH: this laptop's value"),
            (lambda: client.submit("true", export="ALL"), "would send this laptop's PATH"),
            (lambda: client.rerun(job, env={"DATA": f"{self.home}/data"}), "execution.env.DATA"),
        ]:
            with self.subTest(message):
                self.assertRaisesRegex(ValueError, message, call)
        self.assertRaisesRegex(drigs.DrigsError, "LocalController needs Linux", drigs.LocalController)

    # https://github.com/dask/dask/issues/5600, https://github.com/PrefectHQ/prefect/issues/12974
    def test_executor_imports_from_the_upload(self):
        self.write({"src/caller.py": CALLER, "src/helper.py": "VALUE = 7", "data/x": "text"})
        env = {"PYTHONPATH": str(ROOT / "python"), "DRIGS_URL": self.cluster.controllers[0].url}
        done = self.cluster.run(sys.executable, self.dir / "src/caller.py", env=env, check=False)
        self.assertIn("(7, 'text', 'src/caller.py', ", done.stdout, done.stderr)
        self.assert_has_no_laptop_path(done.stdout)
        self.assertNotIn(str(ROOT / "python"), done.stdout)
        self.assertIn(f"the call: `{self.home}/x` is a path on this laptop", done.stderr)

    # https://github.com/pulumi/pulumi/pull/23566, https://github.com/jelmer/dulwich/pull/2133
    def test_macos_uploads_precomposed_names(self):
        self.write({".drigsignore": "privé"})
        for name in "café", "privé":
            self.write({name: ""})
            os.link(name, unicodedata.normalize("NFD", name))
        # As on APFS, both forms name one file, and a directory lists only the decomposed one.
        listdir = os.listdir
        with mock.patch("os.listdir", lambda path: [it for it in listdir(path) if unicodedata.is_normalized("NFD", it)]):
            job = self.python_client("darwin").submit("ls", files=".")
        self.assertEqual(self.output(job), ["café"])

    # https://github.com/docker/docker-py/issues/1206, https://github.com/rundeck/rundeck/issues/993
    def test_scripts_from_windows_are_executable_and_crlf_is_reported(self):
        self.write({"good.sh": "#!/bin/sh\necho ran\n", "bad.sh": "#!/bin/sh\r\necho ran\r\n"})
        client = self.python_client("win32")
        with warnings.catch_warnings(action="error", category=UserWarning):
            self.assertEqual(self.output(client.submit("./good.sh", files=".")), ["ran"])
        with self.assertWarnsRegex(UserWarning, "bad.sh has CRLF line endings"):
            client.wait(client.submit("./bad.sh", files="."), TIMEOUT)

    # https://github.com/laurent22/joplin/issues/11476
    def test_downloads_that_the_disk_cannot_hold_are_refused(self):
        def extract(*names):
            members = b"".join(tarfile.TarInfo(name).tobuf() for name in names)
            drigs.download.extract(io.BytesIO(members + bytes(1024)), Path("out"))

        with mock.patch("sys.platform", "win32"):
            for name in "..\\x", "C:x", "logs/12:30.txt", "nul.txt", "x.", ".. /x":
                self.assertRaisesRegex(drigs.DrigsError, "not a valid file name on Windows", extract, name)
            extract("console.txt", ".hidden/a b")
        with mock.patch("os.path.lexists", lambda it: it.with_name(it.name.lower()).exists()):
            self.assertRaisesRegex(drigs.DrigsError, "ignores case", extract, "model", "Model")
        self.assertEqual(sorted(os.listdir("out")), [".hidden", "console.txt"])

"""The Python client on Windows. `test_wine.py` runs this file."""

import os
import subprocess
import sys
import tempfile
import unittest
from pathlib import Path

# https://github.com/spotify/snakebite/issues/162, https://github.com/Jtewen/ynab-mcp/issues/4
import drigs

CALLER = """\
import pathlib, drigs, helper

def work(path):
    return helper.VALUE + path.read_text() + __file__

if __name__ == "__main__":
    with drigs.Executor(files=".") as pool:
        print(pool.submit(work, pathlib.Path("data", "x")).result())
"""


def write(files):
    for name, text in files.items():
        Path(name).parent.mkdir(parents=True, exist_ok=True)
        Path(name).write_bytes(text.encode())


class Windows(unittest.TestCase):
    def setUp(self):
        self.assertEqual(sys.platform, "win32")
        os.chdir(tempfile.mkdtemp(prefix="my project "))
        self.client = drigs.Client()

    def run_job(self, command, **settings):
        return self.client.wait(self.client.submit(command, **settings), 120, check=True)

    # https://github.com/pycondor/pycondor/issues/125, https://github.com/docker/docker-py/issues/1206
    def test_uploads_have_the_names_and_modes_of_linux(self):
        write({"bin/run.sh": "#!/bin/sh\nfind . -type f | LC_ALL=C sort\n", "a/b/größe.txt": "", "a/b/c.log": "", "a/raw/x": ""})
        write({".gitignore": "*.log\r\n", ".drigsignore": "a/raw/\r\n", ".venv/pyvenv.cfg": "", ".venv/Scripts/python.exe": ""})
        with self.assertWarnsRegex(UserWarning, "left out the virtual environment"):
            job = self.run_job("bin/run.sh", files=".")
        self.assertEqual(list(self.client.logs(job)), ["./.drigsignore", "./.gitignore", "./a/b/größe.txt", "./bin/run.sh"])
        self.assertEqual(list(self.client.logs(self.run_job("ls a/b", files=Path("a", "b")))), ["größe.txt"])

    def test_downloads_are_exact_and_replace_files(self):
        script = r"mkdir -p out/sub bad; printf 'a\nb\r\n\032' >out/sub/ü; touch bad/A bad/a bad/12:30"
        job = self.run_job(["sh", "-ec", script], working_dir="/var/tmp", artifacts=[Path("out", "sub"), "bad"])
        for _ in range(2):
            self.client.download(job, Path("out", "sub"), "results")
            self.assertEqual(Path("results/sub/ü").read_bytes(), b"a\nb\r\n\x1a")
        self.assertRaisesRegex(drigs.DrigsError, "not a valid file name on Windows", self.client.download, job, "bad")
        job = self.run_job("rm bad/12:30", working_dir="/var/tmp", artifacts="bad")
        self.assertRaisesRegex(drigs.DrigsError, "ignores case", self.client.download, job, "bad")

    def test_datasets_keep_their_directories(self):
        write({"data/train/x": "text"})
        self.client.create_dataset("tree", "data")
        job = self.run_job('cat "$DRIGS_DATASET_TREE/train/x"', datasets="tree", working_dir="/var/tmp")
        self.assertIn("text", self.client.logs(job))

    # https://github.com/PrefectHQ/prefect/issues/12974
    def test_a_call_with_a_windows_path(self):
        write({"src/caller.py": CALLER.replace("\n", "\r\n"), "src/helper.py": "VALUE = 'a '", "data/x": "b "})
        done = subprocess.run([sys.executable, "src\\caller.py"], capture_output=True, text=True)
        self.assertEqual(done.stdout, "a b src/caller.py\n", done.stderr)

    def test_paths_of_windows_are_refused(self):
        write({"src/train.py": ""})
        for command, message in [
            ([sys.executable, "src/train.py"], "is a directory of this laptop"),
            (["cat", Path.home().as_posix().upper() + "/x"], "is a directory of this laptop"),
            ("python src\\train.py", "write `src/train.py`"),
        ]:
            self.assertRaisesRegex(drigs.Invalid, message, self.client.submit, command, files=".")

    def test_what_needs_the_program_says_so(self):
        self.assertRaisesRegex(drigs.DrigsError, "needs Linux", drigs.LocalController)
        done = subprocess.run([sys.executable, "-m", "drigs"], capture_output=True, text=True)
        self.assertRegex(done.stderr, "^drigs: .* has only the Python client")


if __name__ == "__main__":
    unittest.main()

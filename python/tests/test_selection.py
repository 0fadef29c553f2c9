"""The Python client, with and without the program, and `drigs submit --files` select the same files as Git, and warn alike."""

from __future__ import annotations

import contextlib
import json
import os
import random
import re
import shutil
import subprocess
import tempfile
import unittest
import warnings
from pathlib import Path
from unittest import mock

import local
from drigs import ignore, program
from drigs.errors import Invalid
from drigs.links import Links
from drigs.selection import Selection
from drigs.upload import select

SEEDS = 200 if os.environ.get("DRIGS_TEST_EXTENDED") else 2
NAMES = "a b ab a1 B .env x.pt y.log data logs é {a,b} #a !a - ] [a] * a\\".split() + ["a b", "a ", " a", "a\r", "a\nb", "\udcff"]
GLOBS = (
    r"a b ab .env data logs é * * ** *** ? ?? a* *b *.pt .* *.{pt,log} {a,b} [ab] [!a] [^a]* a[0-9] a[[:digit:]] [[:upper:]b] []a]".split()
)
GLOBS += r"[a-] [a\-c] [\]] [!]] [{] \#a \!a #a \[a] \* a\\ a[ **b".split() + ["a b", "a\\ ", "a  "]


def write(files: dict[str, str] | str) -> None:
    for name, text in (dict.fromkeys(files.split(), "") if isinstance(files, str) else files).items():
        Path(name).parent.mkdir(parents=True, exist_ok=True)
        Path(name).write_text(text)


def git(*words: str | Path) -> str:
    settings = ["-c", "user.name=a", "-c", "user.email=a@example.org", "-c", "protocol.file.allow=always"]
    return os.fsdecode(subprocess.run(["git", *settings, *words], check=True, capture_output=True).stdout)


def is_valid(line: bytes) -> bool:
    with contextlib.suppress(re.error, KeyError):
        return not line or ignore._rule(line, Path()) is not None
    return False


def ls_files(directory: Path) -> set[str]:
    """What Git lists, also inside submodules and nested clones."""
    paths = [directory / it for it in git("-C", directory, "ls-files", "-zco", "--exclude-standard").split("\0") if it]
    return {name for it in paths for name in (ls_files(it) if it.is_dir() and not it.is_symlink() else [str(it)])}


def grow(rng: random.Random, directory: Path, depth: int, has_clones: bool) -> None:
    """Fills a directory with random files and ignore rules."""
    directory.mkdir(exist_ok=True)
    for name in rng.sample(NAMES, 8):
        if depth and rng.random() < 0.35:
            grow(rng, directory / name, depth - 1, has_clones)
        elif rng.random() < 0.1:
            (directory / name).symlink_to("missing")
        else:
            (directory / name).touch()
    if rng.random() < 0.7:
        # Some versions of Git take `a**/b` for `a/**/b`, against their manual, so no glob ends with two stars.
        globs = ["/".join(rng.choices(GLOBS, k=rng.choice([1, 1, 1, 2, 3]))) for _ in range(5)]
        lines = [rng.choice(["", "", "", "!", "/", "!/"]) + it + rng.choice(["", "", "", "/"]) for it in globs]
        (directory / ".gitignore").write_bytes((rng.choice(["", "\ufeff"]) + rng.choice(["\n", "\r\n"]).join(lines)).encode())
    if has_clones and depth == 2 and rng.random() < 0.3:
        git("init", directory)


class Files(unittest.TestCase):
    maxDiff = None

    def setUp(self) -> None:
        self.cluster = local.controller().environment
        self.assertIsNotNone(program.own())
        self.transfers = local.controller()._transfers
        self.enterContext(mock.patch.object(self.transfers, "is_direct", return_value=False))
        stack = contextlib.ExitStack()
        self.addCleanup(stack.close)
        self.top = Path(stack.enter_context(tempfile.TemporaryDirectory())).resolve()
        env = {"PATH": os.environ["PATH"], "DRIGS_BIN": os.path.abspath(program.find()), "HOME": str(self.top), "GIT_CONFIG_NOSYSTEM": "1"}
        stack.enter_context(mock.patch.dict(os.environ, env, clear=True))
        stack.callback(os.chdir, os.getcwd())
        self.enter("project")

    def enter(self, name: str) -> None:
        (self.top / name).mkdir(parents=True, exist_ok=True)
        os.chdir(self.top / name)

    def dry_run(self, *words: str) -> subprocess.CompletedProcess[str]:
        command = [program.find(), "submit", "--dry-run", *words]
        done = subprocess.run(command, env={**os.environ, **self.cluster}, capture_output=True, text=True)
        self.assertEqual(done.returncode, 0, done.stderr)
        return done

    def check(self, paths: str, expected: set[str] | str | None, warning: str | None = "", command: str = "true", **env: str) -> None:
        """Checks the files and warnings of all clients. An empty `warning` means none, and None means any."""
        job = {"execution": {"entrypoint": command, "env": env}}
        found = []
        # Only the program looks for the originals that a job would import.
        for path in [program.own(), *([] if "editable install" in (warning or "") or "PYTHONPATH" in env else [None])]:
            with mock.patch("drigs.program.own", return_value=path), warnings.catch_warnings(record=True, action="always") as caught:
                upload = select(paths.split(), job, None, False, self.transfers)
            found.append((f"Python with {path}", map(str, upload.files), "\n".join(str(it.message) for it in caught)))
        flags = [*(f"--files={it}" for it in paths.split()), *(f"--env={name}={value}" for name, value in env.items())]
        done = self.dry_run("--output=json", *flags, "--", "sh", "-c", command)
        sent = [it["path"] for it in json.loads(done.stdout)["files"]["sent"]]
        for client, names, text in *found, ("CLI", sent, done.stderr):
            if expected is not None:
                wanted = expected.split() if isinstance(expected, str) else expected
                self.assertEqual(*({it.replace("\udcff", "\ufffd") for it in side} for side in (names, wanted)), client)
            if warning is not None:
                self.assertRegex(text, warning or r"\A\Z", client)

    def test_random_trees_match_git(self) -> None:
        for seed in range(SEEDS):
            with self.subTest(seed=seed):
                self.enter(f"tree{seed}")
                rng, here = random.Random(seed), Path()
                for index in range(6):
                    grow(rng, here / str(index), 2, has_clones=seed % 2 == 1)
                git("init")
                write({".git/info/exclude": "y.log\n", "../.config/git/ignore": "a1\n", "kept": ""})
                expected = ls_files(here)
                with mock.patch.dict(os.environ, PATH=""):
                    self.check(".", expected, "Install `git`")
                ignored = [it for it in git("ls-files", "-zoi", "--exclude-standard").split("\0")[:-1] if not it.endswith("/")]
                git("--literal-pathspecs", "add", "--force", "--", *rng.sample(ignored, min(10, len(ignored))))
                self.check(".", ls_files(here), None)
                if seed % 2 == 0:
                    for name in ".git/info/exclude", ".git/index", "../.config/git/ignore":
                        Path(name).unlink(missing_ok=True)
                    expected = ls_files(here)
                    shutil.rmtree(".git")
                    self.check(".", expected, None)
                    for file in list(here.rglob(".gitignore")):
                        # Git skips an invalid line, and DRIGS refuses it.
                        valid = [it for it in file.read_bytes().split(b"\n") if is_valid(it)]
                        file.with_name(".drigsignore").write_bytes(b"\n".join(valid))
                        file.unlink()
                    names = {it for it in expected if not it.endswith(".gitignore")}
                    # Some patterns tell the names of the two ignore files apart.
                    listed = {str(it) for it in Selection(["."]).files if it.name == ".drigsignore"}
                    self.check(".", names | listed, None)

    def test_submodules_and_nested_clones_have_their_own_rules(self) -> None:
        write({"../library/.gitignore": ".env", "../library/a.log": "", ".gitignore": "*.log", "tracked.log": "", "deleted": ""})
        for words in ["init"], ["add", "."], ["commit", "-m", "one"]:
            git("-C", "../library", *words)
        git("init")
        git("submodule", "add", "../library", "module")
        git("clone", "../library", "clone")
        git("add", "--force", "tracked.log", "deleted")
        os.remove("deleted")
        write("module/.env module/new.log clone/.env other.log")
        expected = ".gitignore .gitmodules tracked.log module/.gitignore module/a.log module/new.log clone/.gitignore clone/a.log"
        self.check(".", expected)
        with mock.patch.dict(os.environ, GIT_DIR=os.path.abspath(".git"), GIT_INDEX_FILE=os.path.abspath(".git/index")):
            self.check(".", expected)

    def test_a_repository_that_git_refuses_keeps_its_ignore_rules(self) -> None:
        git("init")
        write({".gitignore": ".env", "src/.env": "", "src/a": ""})
        self.enter("project/src")
        git("config", "core.repositoryFormatVersion", "99")
        self.check(".", "a", "Git cannot list the files.*Git says: fatal")

    def test_a_named_path_is_uploaded_although_it_is_ignored(self) -> None:
        write({".gitignore": "data/\nraw/*\n.env", "data/.gitignore": "tmp", "cache/.gitignore": "*"})
        write("data/a data/tmp raw/a cache/a .env src/.env src/a")
        for _ in "outside a repository", "inside":
            self.check("data raw cache .env src", "data/.gitignore data/a raw/a cache/.gitignore cache/a .env src/a")
            git("init")
        write({".drigsignore": "src/a"})
        self.check("src", "", "all files in .* are left out")
        self.enter("project/raw")
        self.check(".", "a", "Git ignores everything")

    def test_a_named_directory_is_uploaded_although_git_tracks_a_placeholder_in_it(self) -> None:
        """userfrosting/UserFrosting#679, aicoe-aiops/project-template#11, directus/v8-archive#564."""
        rules = ["/data/", "/data/*\n!/data/.gitkeep", "/data/**\n!/data/**/\n!/data/**/.gitkeep"]
        for number, (file, rule) in enumerate([*((".gitignore", it) for it in rules), ("data/.gitignore", "*\n!.gitignore")]):
            self.enter(f"project{number}")
            write({".git/info/exclude": "*.pyc", file: rule})
            write("data/.gitkeep data/a data/raw/.gitkeep data/raw/b src/a src/a.pyc")
            git("init")
            git("add", "--force", "data/.gitkeep", "data/raw/.gitkeep")
            tracked = f"{file} data/.gitkeep data/raw/.gitkeep src/a"
            self.check(". src", tracked)
            self.check(". data", f"{tracked} data/a data/raw/b")

    def test_a_project_that_lists_its_files_as_exceptions_keeps_that_list(self) -> None:
        write({".gitignore": "*\n!*/\n!*.py", "src/a.py": "", "src/model.pt": ""})
        git("init")
        self.check("src", "src/a.py")

    def test_a_named_link_is_followed(self) -> None:
        write({"../store/a": "", "../store/b": "", "../store/c.tmp": "", ".drigsignore": "data/*.tmp"})
        os.symlink("../store", "data")
        self.check("data/", "data/a data/b")
        self.check("data .", ".drigsignore data/a data/b")
        self.check(". data/a", ".drigsignore data/a", "link .?data.? becomes a directory")
        self.assertIn("add --files data.", self.dry_run("--files=.", "--", "true").stderr)
        os.symlink("../store/a", "file")
        for paths in ". data file", "file data .":
            self.check(paths, ".drigsignore data/a data/b file")
            self.assertEqual(Selection(paths.split()).files[Path("file")], self.top / "store/a")

    def test_links_to_uploaded_files_become_relative(self) -> None:
        write("conf/a src/b ../data/c")
        here = self.top / "project"
        links = {"src/a": here / "conf/a", "d": "../data", "up": "../project/conf", "mid": "src/../conf/a", "src/top": here}
        for name, target in links.items():
            os.symlink(target, name)
        expected = {"src/a": "../conf/a", "d": "data", "up": "conf", "mid": "conf/a", "src/top": ".."}
        self.assertEqual({str(name): it for name, it in Links(Selection([".", "../data"])).targets.items()}, expected)
        self.check(". ../data", {*links, "conf/a", "src/b", "data/c"})

    def test_all_links_to_files_that_are_not_uploaded_are_named(self) -> None:
        write({".gitignore": "*.csv", "data/a": "", "data/b.csv": "", "../store/c": ""})
        os.symlink("data/b.csv", "latest")
        self.check(".", None, "`latest` is a symbolic link to `data/b.csv`, which is not uploaded")
        os.symlink(self.top / "project/data", "a")
        for name in "bcdefg":
            os.symlink("../store", name)
        expected = "not uploaded: `a` -> `/.*/data`, `b` -> `../store`, .*`e` -> `../store` and 2 more"
        self.assertRegex(self.dry_run("--files=.", "--", "true").stderr, expected + ".*add --files a --files b")
        self.assertRaisesRegex(Invalid, expected, Links(Selection(["."])).check)

    def test_an_ignored_file_in_the_command_causes_a_warning(self) -> None:
        write({".gitignore": "data/", "data/train.csv": "", "data/my file": "", "a": ""})
        for command in "cat data/train.csv", "train --input=./data/train.csv", "cat 'data/my file'", "ls data; true":
            self.check(".", ".gitignore a", "the command names .*data.*ignored by Git", command)
        self.check(".", None, "", "train --out data/new.csv a")
        self.check(". data/train.csv", None, "", "cat data/train.csv")
        self.assertEqual(self.dry_run("--files=.", "--artifacts=data", "--", "train", "--out=data").stderr, "")

    def test_a_dry_run_lists_what_is_sent_and_left_out(self) -> None:
        git("init")
        write({".gitignore": "data/\n", ".drigsignore": ".*\n", "data/a": "", "src/a": "12345"})
        os.mkdir("empty")
        os.mkfifo("pipe")
        expected = """\
Files        src/a (5B)
Left out     .drigsignore (ignored by .drigsignore)
             .gitignore (ignored by .drigsignore)
             data/ (ignored by Git's rules)
             pipe (a FIFO, socket or device)
"""
        self.assertIn(expected, self.dry_run("--files=.", "--", "true").stdout)

    def test_an_editable_install_of_the_upload_causes_a_warning(self) -> None:
        venv, project = str(self.top / "venv"), self.top / "project"
        site = f"{venv}/lib/python3.12/site-packages"
        write("src/pkg/a.py data/a")
        write({f"{site}/pkg.pth": f"import os\n\n{project}/src\n"})
        self.check(".", None, "src.? is an editable install.*PYTHONPATH.*src", DRIGS_VIRTUAL_ENV=venv)
        self.check(".", None, "editable install", f"{venv}/bin/python -m pkg.a")
        self.check(".", None, "editable install", DRIGS_VIRTUAL_ENV=venv, PYTHONPATH=".")
        self.check(".", None, "", DRIGS_VIRTUAL_ENV=venv, PYTHONPATH="./src")
        self.check("data", None, "", DRIGS_VIRTUAL_ENV=venv)
        self.check(".", None, "an entry of PYTHONPATH", PYTHONPATH=f"{project}/src:src")
        os.remove(f"{site}/pkg.pth")
        write({f"{site}/pkg-1.dist-info/direct_url.json": json.dumps({"url": project.as_uri(), "dir_info": {"editable": True}})})
        for hook, warning in ("__editable___pkg_finder.py", ""), ("_pkg_editable_loader.py", "install it in the job"):
            write({f"{site}/pkg-1.dist-info/RECORD": f"{hook},,\n", f"{site}/{hook}": f"MAPPING = {{'pkg': '{project}/src/pkg'}}\n"})
            self.check(".", None, "editable install", DRIGS_VIRTUAL_ENV=venv)
            self.check(".", None, warning, DRIGS_VIRTUAL_ENV=venv, PYTHONPATH="src")

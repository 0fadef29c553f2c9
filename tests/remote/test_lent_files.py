"""The promise: a job that borrows its upload from a finished one finds exactly the upload, and the lender still shows what it left."""

import json
import random
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

from loop_disk import loop_disk
from project_helpers import ProjectTest, leave_free, on, sh, until_exists

#: Prints what a directory has, and then does the changes in its argument.
PROGRAM = """
import fcntl, json, mmap, os, shutil, sys
from pathlib import Path

def describe(it):
    found = it.lstat()
    if it.is_symlink():
        return os.readlink(it)
    if it.is_dir():
        return [found.st_mode & 0o700, os.listxattr(it)]
    return [found.st_mode & 0o700, os.listxattr(it), it.read_text(), found.st_mtime_ns, found.st_nlink]

def overwrite(it, write):
    before = it.stat()
    with it.open("r+b") as file:
        write(file)
    os.utime(it, ns=(before.st_atime_ns, before.st_mtime_ns))

def through_map(file):
    with mmap.mmap(file.fileno(), 0) as memory:
        memory[0] ^= 1

CHANGES = {
    "write": lambda it: overwrite(it / "0", lambda file: file.write(b"!")),
    "map": lambda it: overwrite(it / "1", through_map),
    "rename": lambda it: it.rename(it.with_name(it.name + "-moved")),
    "link": lambda it: os.link(it / "2", "linked-" + it.name),
    "symlink": lambda it: os.symlink(it / "3", "latest-" + it.name),
    "delete": lambda it: (it / "4").unlink(),
    "replace": lambda it: (shutil.rmtree(it), it.write_text("a file now")),
    "add": lambda it: (it / "result").write_text("new"),
    "protect": lambda it: it.chmod(0o500),
    "mark": lambda it: os.setxattr(it / "5", "user.seen", b"1"),
    "lock": lambda it: fcntl.flock(os.open(it / "6", os.O_RDWR), fcntl.LOCK_EX | fcntl.LOCK_NB),
}
found = sorted(Path().rglob("*"))
print(json.dumps([{str(it): describe(it) for it in found}, [it.lstat().st_ino for it in found if it.is_file()]]))
for change, path in json.loads(sys.argv[1]):
    CHANGES[change](Path(path))
"""
CHANGES = ["write", "map", "rename", "link", "symlink", "delete", "replace", "add", "protect", "mark", "lock"]
PARTS = [f"data/{group}/part{group}{number}" for group in "abc" for number in range(4)]


def contents(top):
    read = lambda it: str(it.readlink()) if it.is_symlink() else it.is_dir() or it.read_text()  # noqa: E731
    return {str(it.relative_to(top)): read(it) for it in top.rglob("*")}


class Lending(ProjectTest):
    @classmethod
    def setUpClass(cls):
        super().setUpClass()
        cls.worker = cls.add_worker(has_tools=False, per_user=True)

    def setUp(self):
        super().setUp()
        # The padding gives each part chunks of its own.
        padding = lambda name: random.Random(name).randbytes(4000).hex()  # noqa: E731
        self.write({f"{part}/{number}": padding(f"{part}{number}") for part in PARTS for number in range(50)} | {"main.py": PROGRAM})
        (self.dir / "current").symlink_to("data/a")

    def run_program(self, changes=(), *flags, **options):
        """Returns the job, what it found, and the inodes of its files."""
        command = ["--", "/usr/bin/python3", "-B", "main.py", json.dumps(changes)]
        job = self.cluster.drigs("submit", "--parsable", "--files", ".", *flags, *command, **options).stdout.strip()
        self.cluster.drigs("wait", job, **options)
        found, inodes = json.loads(self.cluster.drigs("logs", job, **options).stdout)
        return job, found, set(inodes)

    def by_hand(self, changes=()):
        """Returns what the program finds in a copy of the project, and what it leaves."""
        with tempfile.TemporaryDirectory() as top:
            copy = shutil.copytree(self.dir, Path(top, "copy"), symlinks=True)
            printed = subprocess.check_output([sys.executable, "-B", "main.py", json.dumps(changes)], cwd=copy)
            return json.loads(printed)[0], contents(copy)

    def fetched(self, job, path=""):
        with tempfile.TemporaryDirectory() as top:
            self.cluster.drigs("cp", f"{job}:{path}", target := Path(top, "copy"))
            return contents(target)

    def outputs(self, job):
        return self.cluster.json("artifacts", "--output-files", job)[0]["files"]

    def edit(self, rng):
        """bazelbuild/bazel#19935: a reused directory was where a file was needed."""
        path = self.dir / rng.choice(PARTS) / str(rng.randrange(10, 50))
        old = path.is_file() and path.read_text()
        shutil.rmtree(path) if path.is_dir() else path.unlink(missing_ok=True)
        match rng.randrange(4):
            case 0:
                self.write({path / "inner": "a directory now"})
            case 1:
                path.write_text((old or "ab")[::-1])
            case 2:
                path.write_text(old or "ab")
                path.chmod(0o755)

    def test_generated_histories(self):
        """projectbluefin/lab#637: writes in place reached later builds. ccache/ccache#1175: reused files had the wrong times.
        bazelbuild/bazel#31042: a directory could not be renamed. #26846: a read-only one broke the reuse. #27626: old outputs stayed.
        """
        for seed in range(3):
            rng, history, last = random.Random(seed), [], set()
            for step in range(8):
                with self.subTest(seed=seed, step=step):
                    for _ in range(rng.choice([0, 0, 1, 3])):
                        self.edit(rng)
                    changes = [(rng.choice(CHANGES), part) for part in rng.sample(PARTS, rng.choice([0, 1, 4]))]
                    (job, found, inodes), (expected, left) = self.run_program(changes), self.by_hand(changes)
                    self.assertEqual(found, expected)
                    self.assertGreaterEqual(len(inodes & last), len(last) // 5, "the files were copied")
                    history.append((job, left, self.outputs(job)))
                    last = inodes
            for job, left, outputs in history:
                self.assertEqual(self.outputs(job), outputs, f"seed {seed}")
                self.assertEqual(self.fetched(job), left, f"seed {seed}")
                self.assertEqual(self.outputs(job), outputs, f"seed {seed}")

    def test_a_borrowed_directory_is_newer_than_the_files_as_a_copied_one_is(self):
        """Otherwise `make` would skip a rule that depends on the directory."""
        self.run_program()
        self.write({"list": ""})
        (self.dir / PARTS[0]).touch()
        self.finish(self.cluster.submit("--files", ".", *sh(f"test ! list -nt {PARTS[0]}")))

    def test_another_user_gets_a_copy(self):
        _, _, first = self.run_program()
        _, found, second = self.run_program(token=self.bob)
        self.assertEqual((found, first & second), (self.by_hand()[0], set()))
        self.assertEqual(self.run_program()[2], first)

    def test_an_input_that_replaces_an_uploaded_file_is_not_passed_on(self):
        self.finish(source := self.cluster.submit("--files", "main.py", *sh(f"mkdir -p {PARTS[0]}; echo other >{PARTS[0]}/0")))
        self.assertEqual(self.run_program((), "--input", f"{source}=.")[1][f"{PARTS[0]}/0"][2], "other\n")
        self.assertEqual(self.run_program()[1], self.by_hand()[0])

    def test_a_lender_can_be_resumed_and_its_uploaded_files_named_as_artifacts(self):
        job, _, first = self.run_program([("delete", PARTS[0])])
        self.assertGreater(len(self.run_program()[2] & first), 500)
        resumed = self.cluster.drigs("rerun", "--resume", "--parsable", job, "--", "true").stdout.strip()
        self.finish(resumed)
        self.assertEqual(self.fetched(resumed), self.by_hand([("delete", PARTS[0])])[1])
        self.cluster.drigs("update", job, "--artifacts", "data/b/*/7")
        stored = self.cluster.drigs("cp", "--from", "store", f"{job}:{PARTS[4]}/7", "-").stdout
        self.assertEqual(stored, (self.dir / PARTS[4] / "7").read_text())

    def test_an_absolute_link_to_a_lent_file_is_stored(self):
        self.finish(job := self.cluster.submit("--files", ".", *sh(f"ln -s $PWD/{PARTS[0]}/0 chosen; touch result")))
        self.run_program()
        reader = self.cluster.submit("--empty-dir", "--input", f"{job}=.", *sh("echo got $(readlink chosen)"))
        self.assertEqual(self.got(reader), [f"{PARTS[0]}/0"])

    def test_a_full_disk_does_not_block_a_lenders_output_files(self):
        self.disk = self.enterContext(loop_disk())
        worker = self.add_worker(has_tools=False, disk=self.disk)
        self.addCleanup(self.cluster.drigs, "worker", "drain", worker.name, token=self.cluster.secret)
        job, _, first = self.run_program([("add", PARTS[0])], *on(worker))
        self.assertGreater(len(self.run_program((), *on(worker))[2] & first), 500)
        leave_free(self, 1 << 20)
        self.assertIn("uploaded files are left out", self.cluster.drigs("cp", f"{job}:", "rescued").stderr)
        self.assertEqual((self.dir / "rescued" / PARTS[0] / "result").read_text(), "new")

    def test_a_resume_copies_large_files_only_while_they_are_as_they_were_stored(self):
        script = "[ -e model ] || { yes | head -c 3M >model; truncate -s 9M sparse; }; echo got $(head -c 1 model) $(du -k sparse)"
        job = self.cluster.submit("--files", ".", *sh(script + "; printf n | dd of=model conv=notrunc"))
        self.assertEqual(self.got(job), ["y 0 sparse"])
        resume = lambda: self.cluster.drigs("rerun", "--resume", "--parsable", job).stdout.strip()  # noqa: E731
        self.assertEqual(self.got(resume()), ["n 0 sparse"])
        (model,) = (self.worker.data / "finished").glob(f"{job}.*/files/model")
        self.worker.shell(f"cd /var/tmp; touch -r {model} time; printf x | dd of={model} conv=notrunc status=none; touch -r time {model}")
        self.assertEqual(self.got(resume()), ["n 0 sparse"])

    def test_a_retry_takes_over_a_directory_that_has_lent_its_files(self):
        script = "if [ -e state ]; then echo got $(cat state) $(find data -type f | wc -l); else echo saved >state; sleep 3; exit 1; fi"
        self.finish(job := self.cluster.submit("--files", ".", "--resumable", *sh(script)), "FAILED")
        self.run_program()
        self.cluster.drigs("requeue", job)
        self.assertEqual(self.got(job), ["saved 600"])
        self.assertIn("continuing from the files of attempt", self.cluster.drigs("logs", job).stdout)

    def test_a_directory_that_something_still_has_mounted_stays(self):
        job, _, first = self.run_program()
        (part,) = (self.worker.data / "finished").glob(f"{job}.*/files/data/a")
        self.worker.shell(f"mkdir /var/tmp/container; mount --bind {part} /var/tmp/container")
        self.addCleanup(self.worker.shell, "umount /var/tmp/container")
        self.assertEqual(self.run_program()[2] & first, set())

    def test_a_running_job_keeps_its_files(self):
        script = f"touch /var/tmp/started; {until_exists('go')}; echo got $(find data -type f | wc -l)"
        job = self.cluster.submit("--files", ".", *sh(script))
        self.worker.shell(until_exists("started"))
        self.assertEqual(self.run_program()[1], self.by_hand()[0])
        self.worker.shell("touch /var/tmp/go")
        self.assertEqual(self.got(job), ["600"])

    def test_nothing_is_lent_on_tmpfs_which_does_not_date_mapped_writes(self):
        mount = lambda it: it.shell(f"mkdir -p {it.data}; mount -t tmpfs data {it.data}")  # noqa: E731
        worker = self.add_worker(has_tools=False, prepare=mount)
        self.addCleanup(self.cluster.drigs, "worker", "drain", worker.name, token=self.cluster.secret)
        _, _, first = self.run_program([("map", PARTS[0])], *on(worker))
        _, found, second = self.run_program((), *on(worker))
        self.assertEqual((found, first & second), (self.by_hand()[0], set()))

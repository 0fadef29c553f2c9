"""A snapshot has a job's whole directory, is taken between saves, and files arrive as they were. `test_instants.py` has busy programs."""

import contextlib
import functools
import hashlib
import io
import os
import re
import signal
import sqlite3
import stat
import tarfile
import tempfile
import textwrap
import threading
import urllib.error
import urllib.request
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from cluster import ClusterTest
from drigs_testing import TIMEOUT, wait_for
from histories.lab import HTTP
from project_helpers import drigs, on

# What comes before each job's program. `pause()` prints the number of pauses so far, and waits for the test.
PRELUDE = """
import itertools, mmap, os, signal, sqlite3, subprocess, time
signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGUSR2])
def sh(script): subprocess.run(["sh", "-ec", script], check=True)
def pause(numbers=itertools.count(1)):
    print("pause", next(numbers), "of", os.getpid(), flush=True)
    signal.sigwait([signal.SIGUSR2])
if "ONLY_PAUSE" in os.environ: pause()
"""
UPLOADED = b"uploaded"
# Less than the minute for which a sign of an unfinished save can delay a snapshot.
SOON = 45
TREE = """sh('''mkdir -p out/empty out/sealed; cd out; echo 900 >step-900.pt; echo 1000 >step-1000.pt; echo key >sealed/key; echo : >run
    truncate -s 8M sparse; echo data >>sparse; truncate -s 16M sparse; ln -s step-1000.pt last
    chmod 600 sealed/key; chmod 775 run; chmod 500 sealed; chmod 710 empty
    touch -d @1600000000.123456789 step-900.pt empty sealed; touch -d @1600000000.123456790 step-1000.pt''')"""
SCENARIOS = []
# If all jobs were submitted at once, a busy machine would answer too late.
STARTING = threading.Semaphore(4)


def concurrent(test):
    """Makes a test start with its class, because these tests mostly wait."""
    SCENARIOS.append(test)
    return functools.wraps(test)(lambda self: self.results[test].result())


def listing(top, has_times=True):
    """Describes each entry below `top`, except the job's program and the files of DRIGS."""
    found = {}
    for path in Path(top).rglob("*"):
        name, status = str(path.relative_to(top)), path.lstat()
        if path.is_symlink():
            found[name] = os.readlink(path), has_times and status.st_mtime_ns
        elif name != "job.py" and not name.startswith(".drigs-"):
            data = path.read_bytes() if path.is_file() else b""
            contents = data if len(data) < 40 else hashlib.sha256(data).hexdigest()
            found[name] = contents, stat.filemode(status.st_mode), has_times and status.st_mtime_ns
    return found


class Job:
    """A Python program on the first worker, whose directory the test can see while it pauses."""

    def __init__(self, test, program, *flags, upload=(), worker=0, **options):
        self.cluster, self.pauses = test.cluster, 0
        project = test.directory()
        (project / "job.py").write_text(PRELUDE + textwrap.dedent(program))
        for name in upload:
            (project / name).write_bytes(UPLOADED)
        flags = ["--files", ".", "-c", "0.1", *on(self.cluster.workers[worker]), *flags]
        with STARTING:
            self.id = self.cluster.submit(*flags, "--", "python3", "-S", "job.py", cwd=project, **options)

    def paused(self):
        """Waits for the next pause, and returns the working directory."""

        def find():
            output = self.cluster.drigs("logs", self.id, check=False).stdout
            assert "Traceback" not in output, output
            return re.search(rf"pause {self.pauses} of (\d+)\n", output)

        self.pauses += 1
        self.pid = int(wait_for(f"pause {self.pauses} of job {self.id}", find, interval=1)[1])
        return Path(f"/proc/{self.pid}/cwd")

    def go_on(self):
        os.kill(self.pid, signal.SIGUSR2)

    def get(self, query):
        """Returns the headers and body of a download."""
        url = f"{self.cluster.controllers[0].url}/v1/jobs/{self.id}/artifacts/download?{query}"
        with HTTP.open(urllib.request.Request(url, headers={"Authorization": f"Bearer {self.cluster.secret}"}), timeout=TIMEOUT) as answer:
            return answer.headers, answer.read()

    def snapshot(self):
        """Returns the first bytes of each file in the snapshot."""
        try:
            _, archive = self.get("kind=checkpoint")
        except urllib.error.HTTPError as error:
            with error:
                assert error.code == 404, error.read()
            return {}
        with tarfile.open(fileobj=io.BytesIO(archive)) as tar:
            return {it.name: tar.extractfile(it).read(9).strip() for it in tar if it.isfile() and not it.name.startswith(".drigs-")}

    def wait_until_stored(self, expected, allowed=None, timeout=TIMEOUT):
        """Waits for a snapshot with just these files. Until then, each snapshot must be one of the `allowed`."""

        def is_stored():
            found = self.snapshot()
            assert allowed is None or found in [*allowed, expected], f"the snapshot has {found}"
            return found == expected

        wait_for(lambda: f"the snapshot to be {expected}, and not {self.snapshot()}", is_stored, timeout, interval=0.5)


class Snapshots(ClusterTest):
    options = {"controllers": 1, "workers": 1, "run_as": "daemon", "controller_args": ["--lease", "20s"]}
    maxDiff = None

    @classmethod
    def setUpClass(cls):
        super().setUpClass()
        cls.cluster.add_worker(["--checkpoint-budget", "3M"])
        pool = cls.enterClassContext(ThreadPoolExecutor(len(SCENARIOS)))
        cls.results = {it: pool.submit(it, cls(it.__name__)) for it in SCENARIOS}

    def directory(self):
        return Path(tempfile.mkdtemp(dir=self.cluster.cwd))

    def restored(self, first, second, upload=()):
        """Checks the snapshot after each of two programs, and returns the equal directory of a job that resumes on another worker."""
        job = Job(self, "\n".join([textwrap.dedent(first), "pause()", textwrap.dedent(second), "pause()"]), "--resumable", upload=upload)
        self.wait_until_equal(job, job.paused())
        job.go_on()
        self.wait_until_equal(job, directory := job.paused())
        expected = listing(directory)
        self.cluster.drigs("cancel", job.id)
        self.cluster.wait_for_state(job.id, "CANCELLED")
        job.id, job.pauses = (
            self.cluster.json("rerun", job.id, "--resume", "-e", "ONLY_PAUSE=1", *on(self.cluster.workers[1]))["job_id"],
            0,
        )
        self.assertEqual(listing(directory := job.paused()), expected)
        return directory

    def wait_until_equal(self, job, directory):
        def stored():
            with tempfile.TemporaryDirectory() as copy:
                self.cluster.drigs("cp", "--checkpoint", f"{job.id}:", copy, check=False)
                return listing(copy, has_times=False)

        expected = {name: it for name, it in listing(directory, has_times=False).items() if it[0] != UPLOADED}
        wait_for(lambda: f"the snapshot to be {expected}, and not {stored()}", lambda: stored() == expected, interval=2)

    @concurrent
    def test_an_open_database_has_the_rows_in_its_write_ahead_log(self):
        """mmeyerlein/meclaw#60, markmhendrickson/neotoma#2075: the log was missing from a backup, or was of another moment."""
        first = """
            database = sqlite3.connect("study.db", isolation_level=None)
            database.executescript("pragma journal_mode = wal; create table trials (n); insert into trials values (1)")"""
        directory = self.restored(first, "database.execute('insert into trials values (2)')")
        for it in directory.glob("study.db*"):
            (self.cluster.cwd / it.name).write_bytes(it.read_bytes())
        with contextlib.closing(sqlite3.connect(self.cluster.cwd / "study.db")) as database:
            self.assertEqual(database.execute("select n from trials").fetchall(), [(1,), (2,)])

    @concurrent
    def test_a_write_through_a_mapping_is_a_change(self):
        """gorakhargosh/watchdog#1073, oetiker/rrdtool-1.x#603: it causes no event, and need not change the file's time."""
        first = """
            with open("table.npy", "w+b") as file:
                file.truncate(8192)
                table = mmap.mmap(file.fileno(), 0)
            table[0] = 1"""
        self.assertEqual((self.restored(first, "table[0] = 2") / "table.npy").read_bytes()[0], 2)

    @concurrent
    def test_new_contents_with_the_same_size_and_time_are_a_change(self):
        """restic/restic#2179, borgbackup/borg#911."""
        directory = self.restored(*(f"sh('echo {it} >state; touch -d @1600000000 state')" for it in "ab"))
        self.assertEqual((directory / "state").read_text(), "b\n")

    @concurrent
    def test_a_deletion_alone_is_a_change(self):
        """sandboxie-plus/Sandboxie#3015: deleted files came back."""
        directory = self.restored("sh('echo 1 >last.ckpt; touch run.lock')", "sh('rm run.lock')")
        self.assertEqual([*listing(directory)], ["last.ckpt"])

    @concurrent
    def test_a_deleted_or_renamed_upload_does_not_return(self):
        """containerd/containerd#13030: files that a later layer had deleted were present."""
        directory = self.restored("sh('rm a; echo 1 >count')", "sh('mv b done; echo 2 | tee count >>done')", upload="abc")
        self.assertEqual(sorted(listing(directory)), ["c", "count", "done"])

    @concurrent
    def test_a_directory_that_is_made_again_lacks_its_old_files(self):
        """containers/fuse-overlayfs#136."""
        directory = self.restored("sh('mkdir -p a/b; echo old >a/b/file')", "sh('rm -r a; mkdir -p a/b')")
        self.assertEqual(sorted(listing(directory)), ["a", "a/b"])

    @concurrent
    def test_a_path_can_change_its_type(self):
        """pgbackrest/pgbackrest#1588: a directory stayed where the backup had a link."""
        first = "sh('mkdir a b; echo 1 | tee a/x b/x >c; ln -s c d')"
        directory = self.restored(first, "sh('rm -r a b c d e; ln -s c a; echo 2 >b; mkdir c d e; echo 3 | tee c/x d/x >e/x')", upload="e")
        self.assertEqual((directory / "a/x").read_text(), "3\n")

    @concurrent
    def test_each_name_of_a_hard_link_has_the_new_contents(self):
        """Tarsnap/tarsnap#18, grke/burp#218: a second name could not be restored without the first."""
        directory = self.restored("sh('echo 1 >a; ln a b; ln a c')", "sh('echo 2 >a; rm a')")
        self.assertEqual([(directory / it).read_text() for it in "bc"], ["2\n"] * 2)

    @concurrent
    def test_a_read_only_directory_has_its_files_and_a_new_mode_is_a_change(self):
        """restic/restic#656, rustic-rs/rustic#66, bit-team/backintime#265."""
        directory = self.restored("sh('mkdir -p a/b; echo 1 >a/b/x')", "sh('chmod 400 a/b/x; chmod 500 a/b a')")
        self.assertEqual((directory / "a/b").stat().st_mode & 0o777, 0o500)

    @concurrent
    def test_a_sparse_file_stays_sparse(self):
        """restic/restic#79, teejee2008/timeshift#864: a restore filled the disk."""
        self.assert_sparse(self.restored("sh('truncate -s 8M array')", "sh('echo data >>array; truncate -s 16M array')") / "array")

    def assert_sparse(self, path):
        self.assertLess(path.stat().st_blocks * 512, 1 << 20, path)

    @concurrent
    def test_files_that_were_saved_together_are_not_stored_apart(self):
        program = """
            for step in 1, 2, 3:
                sh(f"echo {step} >model.pt; sleep 5; echo {step} >optimizer.pt")
                time.sleep(9) if step < 3 else pause()"""
        job = Job(self, program, "--resumable")
        saves = [{"model.pt": it, "optimizer.pt": it} for it in (b"1", b"2", b"3")]
        # Nothing tells that the first save has a second half.
        job.wait_until_stored(saves[-1], allowed=[{}, {"model.pt": b"1"}, *saves])

    @concurrent
    def test_a_file_that_is_not_in_each_save_delays_a_snapshot_only_briefly(self):
        program = """
            for step in 1, 2, 3:
                sh(f"echo {step} >last.pt; [ {step} = 3 ] || cp last.pt best.pt")
                pause()"""
        job = Job(self, program, "--resumable")
        for last, best in (b"1", b"1"), (b"2", b"2"), (b"3", b"2"):
            job.paused()
            job.wait_until_stored({"last.pt": last, "best.pt": best}, timeout=SOON)
            job.go_on()

    @concurrent
    def test_the_only_checkpoint_stays_stored_until_the_next_is_written(self):
        job = Job(self, "sh('echo 1 >step-1.pt'); pause(); sh('rm step-1.pt; sleep 4; echo 2 >step-2.pt'); pause()", "--resumable")
        job.paused()
        job.wait_until_stored(first := {"step-1.pt": b"1"})
        job.go_on()
        job.wait_until_stored({"step-2.pt": b"2"}, allowed=[first])

    @concurrent
    def test_a_status_file_and_a_log_delay_nothing(self):
        loop = "while sleep 0.5; do date +%N | tee status >>progress; done"
        job = Job(self, f"subprocess.Popen({loop!r}, shell=True); sh('echo 100 >last.ckpt'); pause()", "--resumable")
        job.paused()
        wait_for("a snapshot", lambda: sorted(job.snapshot()) == ["last.ckpt", "progress", "status"], SOON, interval=1)
        self.cluster.drigs("cancel", job.id)

    @concurrent
    def test_a_snapshot_that_exceeds_the_quota_leaves_the_previous_one_whole(self):
        self.cluster.drigs("storage", "settings", "--user", "ann", "--quota", "3M")
        program = """
            sh("echo 1 | tee part-1.npy >count"); pause()
            sh("head -c 5M /dev/urandom >part-2.npy; echo 3 | tee part-3.npy >count"); pause()
            sh("rm part-2.npy; echo 4 >count"); pause()"""
        job = Job(self, program, "--resumable", token=(token := self.cluster.token("ann")))
        job.paused()
        job.wait_until_stored(first := {"part-1.npy": b"1", "count": b"1"})
        job.go_on()
        job.paused()
        wait_for("the warning", lambda: "quota" in self.cluster.drigs("inspect", job.id, token=token).stdout, interval=2)
        self.assertEqual(job.snapshot(), first)
        job.go_on()
        job.wait_until_stored({"part-1.npy": b"1", "part-3.npy": b"3", "count": b"4"}, allowed=[first])

    @concurrent
    def test_the_budget_drops_only_from_the_checkpoint_directory(self):
        program = """
            for step in 1, 2, 3:
                sh(f"mkdir -p out; for name in $DRIGS_CHECKPOINT_DIR/step-{step}.pt out/embeddings-{step}.npy; do "
                   "head -c 2M /dev/urandom >$name; done; sleep 3")"""
        job = Job(self, program, "--resumable", "--checkpoint-sync", worker=1)
        self.cluster.wait_for_state(job.id, "COMPLETED")
        names = sorted(Path(it).name for it in job.snapshot())
        self.assertEqual(names, ["embeddings-1.npy", "embeddings-2.npy", "embeddings-3.npy", "step-3.pt"])

    @concurrent
    def test_a_retry_on_the_same_worker_takes_over_the_directory(self):
        program = """
            sh("[ -e model.pt ] || { echo 1 >model.pt; ln model.pt best.pt; sleep 3; }; stat -c 'inode %i' model.pt best.pt")
            raise SystemExit(os.environ["DRIGS_ATTEMPT"] == "1")"""
        job = Job(self, program, "--resumable", "--retry", 1)
        self.cluster.wait_for_state(job.id, "COMPLETED")
        first, second = (self.cluster.drigs("logs", job.id, "--attempt", it) for it in (1, 2))
        self.assertEqual(re.findall(r"inode \d+", second.stdout), [first.stdout.splitlines()[0]] * 2)
        self.assertEqual((second.stdout + second.stderr).count("drigs: continuing from"), 1)

    @concurrent
    def test_output_files_arrive_as_they_were(self):
        """buildkite/agent#980, actions/upload-artifact#38: a later step got other permissions."""
        self.check_arrival()

    @concurrent
    def test_artifacts_arrive_as_they_were(self):
        self.check_arrival("--artifacts", "out")

    def check_arrival(self, *flags):
        job = Job(self, f"{TREE}; pause()", *flags)
        expected = listing(job.paused() / "out")
        job.go_on()
        self.cluster.wait_for_state(job.id, "COMPLETED")
        copies = {it: self.directory() for it in ("cp", "Python", "HTTP")}
        self.cluster.drigs("cp", f"{job.id}:out", copies["cp"])
        copies["--input"] = Job(self, "pause()", "--input", f"{job.id}=in", worker=1).paused() / "in"
        if not flags:
            # Python and HTTP read only artifacts.
            self.cluster.drigs("update", job.id, "--artifacts", "out")
            wait_for("the artifacts", lambda: self.cluster.drigs("cp", "--from", "store", f"{job.id}:out/run", "-", check=False).stdout)
        drigs.Client(self.cluster.controllers[0].url, self.cluster.secret).download(job.id, "out", copies["Python"])
        self.cluster.run("tar", "-xpC", copies["HTTP"], input=job.get("path=out")[1], text=False)
        for way, copy in copies.items():
            self.assertEqual(listing(copy / "out"), expected, way)
            # An archive has zeros in place of holes.
            if way != "HTTP":
                self.assert_sparse(copy / "out/sparse")
        self.assertEqual(job.get("path=out/step-900.pt")[0]["Last-Modified"], "Sun, 13 Sep 2020 12:26:40 GMT")

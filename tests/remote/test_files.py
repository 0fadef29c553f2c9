"""`--files`, `drigs cp` and `drigs artifacts`."""

import io
import itertools
import json
import os
import random
import re
import signal
import subprocess
import tarfile
import tempfile
import time
from pathlib import Path

from cluster import ClusterTest
from drigs_testing import DRIGS, TIMEOUT, wait_for
from drigs_testing.chunks import copies
from storage_helpers import collect

RESULTS = r"mkdir -p out/empty; echo model >out/model; ln -s model out/latest; echo x >out/$(printf '\377'); chmod 4755 out/model"


class Files(ClusterTest):
    options = {"workers": 2}

    def setUp(self):
        self.dir = self.cluster.cwd = Path(tempfile.mkdtemp(dir=self.cluster.dir))
        self.drigs, self.error = self.cluster.drigs, self.cluster.error

    def finish(self, script, *flags):
        return self.cluster.submit("--wait", *flags, "--", "sh", "-ec", script)

    def start(self, script, *flags):
        job = self.cluster.submit("--artifacts", "out", *flags, "--", "sh", "-ec", f"{script}; echo ready; exec sleep 600")
        self.addCleanup(self.drigs, "cancel", job, check=False)
        self.cluster.wait_for_output(job, "ready")
        self.cluster.wait_for_state(job, "RUNNING")
        return job

    def sent(self):
        """Submits the working directory, and returns the number of bytes that the client reports as sent."""
        number, unit = re.search(r"sent ([\d.]+)(.)", self.drigs("submit", "--hold", "--files", ".", "--", "true").stderr).groups()
        return float(number) * 1024 ** "BKM".index(unit)

    def test_git_selects_the_files_for_the_flag_and_the_job_file(self):
        script = "git init -q; mkdir lib empty; touch lib/a lib/b.log; echo '*.log' >.gitignore; ln -s lib/a link; mkfifo pipe"
        subprocess.run(["sh", "-ec", script], cwd=self.dir, check=True)
        listed = self.drigs("run", "--files", ".", "--", "find", "-mindepth", "1", "-printf", "%P:%y\n").stdout
        self.assertEqual(sorted(listed.split()), [".gitignore:f", "empty:d", "lib/a:f", "lib:d", "link:l"])
        (self.dir / "job.yaml").write_text("files: [lib, lib/a, lib/b.log]\nexecution: {entrypoint: ls lib}\n")
        self.assertEqual(self.drigs("run", "job.yaml").stdout.split(), ["a", "b.log"])

    def test_an_interrupted_upload_resumes_and_an_edit_sends_little(self):
        data = random.Random(1).randbytes(48 << 20)
        (self.dir / "data").write_bytes(data)

        def chunks():
            return sum(len(copies(it.data)) for it in self.cluster.controllers)

        before = chunks()
        client = self.cluster.spawn(DRIGS, "submit", "--hold", "--files", ".", "--", "true", stdout=subprocess.DEVNULL)
        wait_for("a part of the upload", lambda: chunks() > before + 200)
        client.kill()
        self.assertLess(self.sent(), 46 << 20)
        edited = data[: 20 << 20] + b"one more line\n" + data[20 << 20 :]
        (self.dir / "data").write_bytes(edited)
        self.assertLess(self.sent(), 700_000)
        job = self.finish("true", "--files", ".", "--artifacts", "data")
        self.assertTrue(self.drigs("cp", f"{job}:data", "-", text=False).stdout == edited)

    def test_unchanged_files_are_not_read_and_no_change_is_missed(self):
        """https://github.com/restic/restic/issues/2179: an edit that keeps the size and restores the modification time."""
        cache, path = Path(tempfile.mkdtemp(dir=self.cluster.dir)), self.dir / "train.py"
        (self.dir / "weights").write_bytes(os.urandom(20 << 20))
        path.write_text("old")
        wait_for("the files to age", lambda: time.time() > path.stat().st_ctime + 2.1)

        def run(home=cache):
            """Returns the job's output, and whether the client read the large file."""
            script = 'drigs submit --parsable --wait --files . -- sh -c "cat train.py; wc -c <weights"; grep rchar /proc/$$/io'
            env = {**self.cluster.env, "XDG_CACHE_HOME": str(home)}
            job, _, read = subprocess.check_output(["sh", "-ec", script], cwd=self.dir, env=env, text=True, timeout=TIMEOUT).split()
            jobs.append(job)
            return self.drigs("logs", job).stdout.strip(), int(read) > 20 << 20

        jobs = []
        self.assertEqual([run(), run()], [("old20971520", True), ("old20971520", False)])
        before = path.stat()
        path.write_text("new")
        os.utime(path, ns=(before.st_atime_ns, before.st_mtime_ns))
        self.assertEqual(run(), ("new20971520", False))
        self.drigs("storage", "delete", *jobs)
        collect(self.cluster, "--discard-uploads")
        self.assertEqual(run(), ("new20971520", True))
        (saved,) = cache.glob("drigs/uploads/*")
        saved.write_bytes(saved.read_bytes()[:-1])
        self.assertEqual([run(), run(home=saved)], [("new20971520", True)] * 2)

    def test_each_document_of_a_job_file_is_a_job(self):
        (self.dir / "data").write_text("text")
        documents = [
            "# first\nname: plain\nexecution: {entrypoint: echo $SHARED}",
            "",
            "files: [data]\nexecution: {entrypoint: cat data}",
            "execution:\n  entrypoint: [echo, 3.10]",
        ]
        (self.dir / "jobs.yaml").write_text("\n---\n".join(documents))
        submit = ["submit", "jobs.yaml", "-e", "SHARED=flag", "--key", self.id()]
        self.assertEqual([it["job_id"] for it in self.cluster.json(*submit, "--dry-run")], [None] * 3)
        jobs = self.drigs(*submit, "--wait", "--parsable").stdout.split()
        self.assertEqual([self.drigs("logs", job).stdout.splitlines()[-1] for job in jobs], ["flag", "text", "3.10"])
        self.assertEqual(self.drigs(*submit).stdout, "".join(f"submitted job {job}\n" for job in jobs))
        self.assertIn("takes one job", self.error("run", "jobs.yaml"))
        (self.dir / "jobs.yaml").write_text(documents[0])
        self.assertEqual(self.drigs(*submit, "--parsable").stdout.split(), jobs[:1])

        (self.dir / "jobs.yaml").write_text(f"{documents[0]}\n---\nnmae: b")
        self.assertIn("jobs.yaml:5:1: unknown key `nmae`", self.error("submit", "jobs.yaml"))
        (self.dir / "jobs.yaml").write_text(f"queue: none\n{documents[0]}\n---\n{documents[0]}")
        partial = self.drigs("submit", "jobs.yaml", "-o", "json", check=False)
        self.assertRegex(partial.stderr, "jobs.yaml:1:1: .*none.*\n(.*\n)?.*rejected 1 of the 2 jobs")
        self.assertEqual([int(it["job_id"]) for it in json.loads(partial.stdout)], [int(jobs[-1]) + 1])
        self.assertNotEqual(partial.returncode, 0)

    def test_a_refusal_names_the_cause(self):
        submit = ["submit", "--files", ".", "--", "true"]
        self.assertIn("does not exist", self.error("submit", "--files", "none", "--", "true"))
        (self.dir / "outside").symlink_to("../client")
        self.assertRegex(self.drigs(*submit).stderr, "warning: .*not uploaded: `outside` -> `../client`")
        (self.dir / "data").write_bytes(os.urandom(5 << 20))
        self.assertIn("lead to files that are not uploaded", self.error(*submit))
        os.truncate(self.dir / "data", 3 << 30)
        self.assertRegex(self.error(*submit), r"the limit is 2G.*Largest files: data \(3G\)")

    def test_an_absolute_link_leads_to_the_uploaded_copy(self):
        (self.dir / "model").touch()
        (self.dir / "latest").symlink_to(self.dir / "model")
        run = ["run", "--files", ".", "--", "readlink", "latest"]
        self.assertEqual(self.drigs(*run).stdout, "model\n")
        # This link makes the files travel inside the job.
        (self.dir / "outside").symlink_to("../client")
        self.assertEqual(self.drigs(*run).stdout, "model\n")

    def test_files_that_the_job_will_not_get_cause_a_warning(self):
        subprocess.run(["sh", "-ec", "mkdir a b here; touch a/x b/x here/model; ln -s model here/latest"], cwd=self.dir, check=True)

        def warnings(*paths):
            return self.drigs("submit", "--dry-run", *(f"--files={path}" for path in paths), "--", "true", cwd=self.dir / "here").stderr

        self.assertIn("the same name", self.error("submit", "--files=../a/x", "--files=../b/x", "--", "true", cwd=self.dir / "here"))
        self.assertEqual(warnings("latest") + warnings("latest", "."), "")
        (self.dir / "here/.drigsignore").write_text("model")
        self.assertIn("link to `model`, which is not uploaded", warnings("."))

    def test_a_project_without_git_leaves_out_its_venv_and_ignored_files(self):
        script = "mkdir .venv logs; touch .venv/pyvenv.cfg .env logs/a main.py; truncate -s 300M .venv/lib; ln -s /bin/sh .venv/python"
        subprocess.run(["sh", "-ec", script], cwd=self.dir, check=True)
        (self.dir / ".gitignore").write_text(".env\nlogs/\n")
        warnings = self.drigs("submit", "--dry-run", "--files", ".", "--", "true").stderr
        self.assertRegex(warnings, "left out the virtual environment `.venv`")
        self.assertIn("lead to files that are not uploaded", self.error("submit", "--files", ".venv", "--", "true"))
        (self.dir / ".gitignore").rename(self.dir / ".drigsignore")
        self.assertEqual(self.drigs("run", "--files", ".", "--", "ls", "-A").stdout.split(), [".drigsignore", "main.py"])
        self.assertEqual(self.drigs("run", "--files", "logs", "--", "ls", "logs").stdout, "a\n")
        self.assertIn("repeat the flag: --files logs", self.error("submit", "--files", "main.py", "logs", "--", "true"))

    def test_a_small_upload_keeps_its_venv_and_its_links_to_the_outside_as_released(self):
        subprocess.run(["/usr/bin/python3", "-m", "venv", "--without-pip", self.dir / "env"], check=True)
        (self.dir / "env/.gitignore").unlink(missing_ok=True)
        self.assertEqual(self.drigs("run", "--files", ".", "--", "env/bin/python", "-c", "print(7)").stdout, "7\n")

    def test_a_copy_says_when_it_waits_for_the_worker(self):
        job, agent = self.start("touch out", "-l", "worker=worker-1"), self.cluster.workers[0].process
        self.assertIn("takes no patterns", self.error("cp", f"{job}:*.pt", "."))
        agent.send_signal(signal.SIGSTOP)
        self.addCleanup(agent.send_signal, signal.SIGCONT)
        client = self.cluster.spawn(DRIGS, "cp", f"{job}:out", ".", stderr=subprocess.PIPE)
        self.assertIn("waiting for the worker", client.stderr.readline())

    def test_destinations_work_as_in_cp_for_running_and_finished_jobs(self):
        for job in self.start(RESULTS), self.finish(RESULTS, "--artifacts", "out"):
            self.setUp()
            for source, dest, expected in [
                ("out/model", ".", "model"),
                ("out/latest", "renamed", "renamed"),
                ("out/model", "renamed", "renamed"),
                ("out/model", "new/", "new/model"),
                ("out", "copy", "copy/model"),
                ("./out/", "copy", "copy/out/latest"),
                ("out/.", "new", "new/latest"),
                ("", "all", "all/out/model"),
            ]:
                self.drigs("cp", f"{job}:{source}", dest)
                self.assertEqual((self.dir / expected).read_text(), "model\n")
            self.assertEqual(sorted(os.listdir(self.dir)), ["all", "copy", "model", "new", "renamed"])
            self.assertEqual(sorted(os.listdir(bytes(self.dir / "all/out"))), [b"empty", b"latest", b"model", b"\xff"])
            self.assertEqual((self.dir / "model").stat().st_mode & 0o7100, 0o100)
            self.assertEqual(self.drigs("cp", f"{job}:out/model", "-").stdout, "model\n")
            with tarfile.open(fileobj=io.BytesIO(self.drigs("cp", f"{job}:out", "-", text=False).stdout)) as archive:
                self.assertEqual(archive.getnames()[:4], ["out", "out/empty", "out/latest", "out/model"])
            self.assertEqual(self.drigs("cp", f"{job}:out/none", "model", check=False).returncode, 3)
            self.assertIn("is not a directory", self.error("cp", f"{job}:out", "model"))
            self.assertIn("points outside the directory", self.error("cp", f"{job}:../../launch.json", "model"))
            self.assertIn("does not exist", self.error("cp", f"{job}:../launch.json", "model"))
            stranger = self.cluster.token(f"stranger{job}")
            self.assertEqual(self.drigs("cp", f"{job}:out/model", "-", token=stranger, check=False).returncode, 5)
            self.assertEqual((self.dir / "model").read_text(), "model\n")
        self.assertRegex(self.drigs("artifacts", job).stdout, r"out/latest -> model\n *6B +out/model\n")
        self.assertEqual(self.drigs("artifacts", job, token=stranger, check=False).returncode, 5)

    def test_links_that_leave_and_special_files_are_not_copied(self):
        job = self.start("mkdir out; touch top out/kept; ln -s .. up; ln -s ../top out/link; mkfifo out/pipe")
        self.assertIn("points outside the directory", self.error("cp", f"{job}:up/launch.json", "."))
        self.assertIn("FIFO", self.error("cp", f"{job}:out/pipe", "."))
        self.assertRegex(self.drigs("cp", f"{job}:out", ".").stderr, "(?s)(?=.*FIFO).*skipped the symbolic link `out/link`")
        self.assertEqual(sorted(path.name for path in self.dir.rglob("*")), ["kept", "out"])

    def test_an_interrupted_copy_leaves_the_destination(self):
        job = self.start("mkdir out; truncate -s 100G huge")
        (self.dir / "huge").write_text("old")
        client = self.cluster.spawn(DRIGS, "cp", f"{job}:huge", ".")
        wait_for("the copy to start", lambda: any(self.dir.glob(".drigs-partial-*/huge")))
        client.send_signal(signal.SIGINT)
        self.assertEqual(client.wait(TIMEOUT), 130)
        self.assertEqual([path.read_text() for path in self.dir.iterdir()], ["old"])

    def test_a_chunk_that_is_corrupt_everywhere_leaves_the_destination(self):
        job = self.finish("head -c 9000 /dev/urandom >out", "--artifacts", "out")
        data = self.drigs("cp", f"{job}:out", "-", text=False).stdout

        def replicas():
            chunks = [chunk for it in self.cluster.controllers for chunk in copies(it.data).values()]
            return [chunk for chunk in chunks if chunk[0].size < 10_000 and data in chunk[0].read()]

        wait_for("three replicas", lambda: len(replicas()) == 3)
        for copy in itertools.chain(*replicas()):
            copy.corrupt()
        (self.dir / "out").write_text("old")
        self.assertIn("chunk", self.error("cp", f"{job}:out", "."))
        self.assertEqual([path.read_text() for path in self.dir.iterdir()], ["old"])

    def test_each_task_of_an_array_gets_a_directory(self):
        job = self.finish("mkdir out; [ $DRIGS_TASK_ID = 2 ] || echo $DRIGS_TASK_ID >out/id", "--array", "1-3", "--artifacts", "out")
        self.assertIn(f"not in the artifacts of job {job}.2", self.drigs("cp", f"{job}:out/id", "sweep").stderr)
        self.assertEqual({path.parent.name: path.read_text() for path in self.dir.glob("sweep/*/id")}, {"1": "1\n", "3": "3\n"})
        self.assertEqual(self.drigs("cp", f"{job}.3:out/id", "-").stdout, "3\n")
        self.assertEqual([it["task"] for it in self.cluster.json("artifacts", job, "out/id")], [1, 3])

    def test_the_nodes_of_a_job_are_merged(self):
        script = "mkdir out; echo $DRIGS_NODE | tee out/rank >out/shard$DRIGS_NODE"
        for job in self.start(script, "--nodes", 2), self.finish(script, "--nodes", 2, "--artifacts", "out"):
            self.setUp()
            wait_for("node 0", lambda job=job: self.drigs("cp", "--node", 0, f"{job}:out/rank", "-", check=False).stdout == "0\n")
            wait_for("node 1", lambda job=job: self.drigs("cp", f"{job}:out/shard1", "-", check=False).stdout == "1\n")
            self.assertIn("several nodes of the job have a file at `out/rank`", self.drigs("cp", f"{job}:out", ".").stderr)
            self.assertEqual({it.name: it.read_text() for it in self.dir.glob("out/*")}, {"rank": "0\n", "shard0": "0\n", "shard1": "1\n"})
            self.assertEqual(self.drigs("cp", "--node", 1, f"{job}:out/rank", "-").stdout, "1\n")

    def test_the_synced_checkpoint_can_be_copied(self):
        job = self.finish('echo saved >"$DRIGS_CHECKPOINT_DIR/step-1.pt"', "--checkpoint-sync")
        self.assertEqual(self.drigs("cp", "--checkpoint", f"{job}:step-1.pt", "-").stdout, "saved\n")
        self.assertIn("--artifacts PATH", self.error("cp", f"{job}:out", "."))

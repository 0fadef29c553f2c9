"""Datasets: their sources, versions and sharing, how workers fill and protect them, and placement."""

import os
import re

from docker_worker import add_docker_worker
from drigs_testing import wait_for
from loop_disk import loop_disk
from project_helpers import ProjectTest, drigs, leave_free, on, sh, until_exists

# Tries each kind of change to `$d/rows`, also after asking for the permission, and then reports the contents.
WRITE = """chmod -R u+w $d/ || true
for change in "echo x >>$d/rows" "touch $d/new" "rm -f $d/rows" "mv $d/rows $d/moved"; do sh -c "$change" && exit 1; done
echo got $(ls $d/) $(cat $d/rows)"""


class DatasetTest(ProjectTest):
    def create(self, name, *args, **options):
        return self.cluster.json("dataset", "create", name, *args, **options)["id"]["version"]

    def read(self, dataset, *flags, **options):
        """Submits a job that reports the dataset's file `rows`."""
        return self.cluster.submit("--dataset", f"{dataset}=data", *flags, *sh("echo got $(cat data/rows)"), **options)


class Datasets(DatasetTest):
    @classmethod
    def setUpClass(cls):
        super().setUpClass()
        cls.first, cls.second = cls.add_worker(has_tools=False), cls.add_worker(has_tools=False)

    def test_a_local_directory_is_uploaded_whole_and_given_without_a_copy(self):
        self.write({"set/.gitignore": "*", "set/a/rows": "uploaded\n", "data/stale": "", "one.csv": "single"})
        (self.dir / "set/empty").mkdir()
        (self.dir / "set/link").symlink_to("a/rows")
        self.create("local-set", "set")
        self.create("file", "one.csv")
        script = "echo got $(ls -A data/) $(cat data/link $DRIGS_DATASET_FILE/one.csv); test data -ef $DRIGS_DATASET_LOCAL_SET"
        flags = [*on(self.first), "--files", ".", "--dataset", "local-set=data", "--dataset", "file"]
        jobs = [self.cluster.submit(*flags, *sh(f"{script}; echo got $(stat -c %i data/a/rows)")) for _ in range(2)]
        first, second = map(self.got, jobs)
        self.assertEqual(first[0], ".gitignore a empty link uploaded single")
        self.assertEqual(first, second)

    def test_the_quota_limits_an_upload_and_the_limit_of_files_does_not(self):
        self.write({"set/rows": "large\n", "set/padding": "x" * (3 << 20)})
        self.addCleanup(self.cluster.drigs, "storage", "settings", "--max-files-size", "2G", "--quota", "none", token=self.cluster.secret)
        self.cluster.drigs("storage", "settings", "--max-files-size", "1M", "--quota", "2M", token=self.cluster.secret)
        self.assertIn("storage quota of 2M", self.cluster.error("dataset", "create", "large", "set"))
        self.cluster.drigs("storage", "settings", "--quota", "none", token=self.cluster.secret)
        self.create("large", "set")
        self.assertEqual(self.got(self.read("large", *on(self.first))), ["large"])

    def test_artifacts_outlast_their_job_as_a_dataset(self):
        job = self.cluster.submit(*on(self.first), "--artifacts", "out", *sh("mkdir -p out/part; echo made >out/part/rows; touch out/log"))
        self.finish(job)
        self.create("made", "--from-job", f"{job}:out/part")
        self.assertIn("nothing", self.cluster.error("dataset", "create", "wrong", "--from-job", f"{job}:nothing"))
        self.assertIn(f"job {job}", self.cluster.error("dataset", "create", "theirs", "--from-job", job, token=self.bob))
        self.cluster.drigs("storage", "delete", job)
        self.assertEqual(self.got(self.read("made", *on(self.second))), ["made"])

    def test_a_command_fills_once_and_no_task_sees_a_part(self):
        """clearml/clearml#708: processes must wait for the one that downloads a dataset."""
        command = f'test -z "$(ls -A)$WORD"; echo x >>/var/tmp/fills; echo first >rows; {until_exists("filled")}; echo last >>rows'
        self.create("slow", "--command", command)
        job = self.read("slow", *on(self.first), "-a", "0-3", "-e", "WORD=job")

        def count_waiting():
            return sum("waiting for another task" in self.cluster.drigs("logs", f"{job}.{it}", check=False).stdout for it in range(4))

        wait_for("three tasks to wait", lambda: count_waiting() == 3)
        (self.first.dir / "scratch/filled").touch()
        self.assertEqual(self.got(job), ["first last"] * 4)
        self.assertEqual((self.first.dir / "scratch/fills").read_text(), "x\n")

    def test_a_worker_path_is_used_where_it_exists(self):
        self.second.shell("mkdir /var/tmp/existing; echo there >/var/tmp/existing/rows")
        self.create("existing", "--worker-path", "/var/tmp/existing")
        job = self.read("existing")
        self.assertEqual((self.got(job), self.ran_on(job)), (["there"], [self.second.name]))
        message = self.start_failure(self.read("existing", *on(self.first)))
        self.assertRegex(message, "dataset ann/existing@1: cannot read `/var/tmp/existing`: [Nn]o such file")

    def test_a_version_has_one_content(self):
        # `.git` and `.cache` differ too, and do not count.
        fill = "mkdir .git .cache; date +%N >.git/$RANDOM; touch .cache/$RANDOM; cat /var/tmp/source >rows"
        for name, second in [("equal", "one"), ("unequal", "longer")]:
            self.first.shell("echo one >/var/tmp/source")
            self.second.shell(f"echo {second} >/var/tmp/source")
            self.create(name, "--command", fill)
            self.assertEqual(self.got(self.read(name, *on(self.first))), ["one"])
            job = self.read(name, *on(self.second))
            self.cluster.wait_for_state(job, "COMPLETED" if name == "equal" else "FAILED")
        self.assertRegex(self.cluster.drigs("explain", job).stdout, "differs here from its first copy: .*rows")

    def test_a_job_keeps_its_version_and_numbers_are_not_reused(self):
        self.assertEqual(self.create("growing", "--command", "echo one >rows"), 1)
        early = self.read("growing", "--hold")
        self.assertEqual(self.create("growing", "--command", "echo two >rows"), 2)
        self.assertIn(f"is used by job {early}", self.cluster.error("dataset", "delete", "growing@1"))
        self.cluster.drigs("release", early)
        jobs = [early, self.cluster.json("rerun", early)["job_id"], self.read("growing@1"), self.read("growing")]
        self.assertEqual([self.got(job) for job in jobs], [["one"], ["one"], ["one"], ["two"]])
        self.cluster.drigs("dataset", "delete", "growing")
        self.assertIn("no dataset `growing`", self.cluster.error("dataset", "delete", "growing"))
        self.assertEqual(self.create("growing", "--command", "echo three >rows"), 3)
        self.assertIn("no dataset `ann/growing@1`", self.cluster.error("rerun", early))

    def test_a_job_waits_for_the_worker_that_has_the_data_until_it_is_released(self):
        self.create("near", "--command", "echo near >rows")
        self.finish(self.read("near", *on(self.second)))
        blocker = self.cluster.submit(*on(self.second), "-c", "16", *sh(f"echo started; {until_exists('free')}"))
        self.addCleanup((self.second.dir / "scratch/free").touch)
        self.wait_for_log(blocker, "started")

        def submit():
            # On a busy machine the workers may answer too late.
            job = self.read("near", "--begin", "now+1h")
            return "waits up to 1m for the workers that had its datasets" in self.explain(job) and job

        waiting, released = wait_for("a preference", submit), wait_for("a preference", submit)
        for job in waiting, released:
            self.cluster.drigs("update", job, "--begin", "now")
        self.cluster.drigs("release", released)
        self.assertEqual(self.ran_on(released), [self.first.name])
        (self.second.dir / "scratch/free").touch()
        self.assertEqual(self.ran_on(waiting), [self.second.name])

    def test_a_failed_fill_leaves_nothing_and_the_next_job_tries_again(self):
        """codalab/codalab-worksheets#952 and #986: a failed download kept failing all later runs on that worker."""
        self.create("flaky", "--command", "echo half >>rows; touch flaky-part; cat /var/tmp/rest >>rows")
        job = self.read("flaky", *on(self.first))
        self.assertIn("cannot provide the dataset ann/flaky@1: its command failed (exit status: 1)", self.start_failure(job))
        self.assertIn("/var/tmp/rest: No such file", self.logs(job))
        self.assertEqual(list(self.first.data.glob("datasets/*/data/flaky-part")), [])
        (self.first.dir / "scratch/rest").write_text("whole")
        self.assertEqual(self.got(self.read("flaky", *on(self.first))), ["half whole"])

    def test_the_fill_of_a_cancelled_job_starts_again_in_an_empty_directory(self):
        """huggingface/huggingface_hub#3371: after an interrupted download, the next call returned the partial directory."""
        self.create("halted", "--command", f"echo half >>rows; echo halfway; {until_exists('resumed')}; echo whole >>rows")
        cancelled = self.read("halted", *on(self.first))
        self.wait_for_log(cancelled, "halfway")
        waiting = self.read("halted", *on(self.first))
        self.wait_for_log(waiting, "waiting for another task")
        self.cluster.drigs("cancel", cancelled)
        self.finish(cancelled, "CANCELLED")
        (self.first.dir / "scratch/resumed").touch()
        self.assertEqual(self.got(waiting), ["half whole"])

    def test_not_even_root_can_write_to_a_dataset(self):
        self.write({"rows": "kept"})
        self.first.shell("mkdir /var/tmp/writable; echo kept >/var/tmp/writable/rows")
        jobs = []
        for source in ["."], ["--command", "echo kept >rows"], ["--worker-path", "/var/tmp/writable"]:
            self.create("fixed", *source)
            jobs.append(self.cluster.submit(*on(self.first), "--dataset", "fixed=data", "-e", "d=data", *sh(WRITE)))
        for job in jobs:
            self.assertEqual(self.got(job), ["rows kept"])
            self.assertIn("Read-only file system", self.logs(job))
        self.first.shell("touch /var/tmp/writable/new")

    def test_exec_sees_the_dataset_and_cannot_write_to_it(self):
        self.create("entered", "--command", "echo kept >rows")
        job = self.cluster.submit("--dataset", "entered", *sh("echo started; sleep 600"))
        self.addCleanup(self.cluster.drigs, "cancel", job)
        self.wait_for_log(job, "started")
        self.assertEqual(self.cluster.drigs("exec", job, *sh(f"d=$DRIGS_DATASET_ENTERED; {WRITE}")).stdout, "got rows kept\n")

    def test_invalid_requests_are_rejected(self):
        self.create("valid", "--command", "true")
        for args, expected in [
            (["dataset", "create", "Upper", "--command", "true"], "lowercase letters"),
            (["dataset", "create", "a", "missing"], "cannot read `missing`"),
            (["dataset", "create", "a", "--command", " "], "the command is empty"),
            (["dataset", "create", "a", "--worker-path", "relative"], "absolute"),
            (["submit", "--dataset", "unknown", "--", "true"], "no dataset `unknown`"),
            (["submit", "--dataset", "valid@2", "--", "true"], "no dataset `valid@2`"),
            (["submit", "--dataset", "valid@1=a", "--dataset", "valid@2=b", "--", "true"], "each name once"),
            (["submit", "--dataset", "valid=../up", "--", "true"], ".."),
            (["submit", "--dataset", "valid=/data", "--", "true"], "only a container"),
        ]:
            with self.subTest(args):
                self.assertIn(expected, self.cluster.error(*args))

    def test_python_client(self):
        self.write({"set/rows": "path"})
        self.second.shell("mkdir /var/tmp/python; echo worker >/var/tmp/python/rows")
        made = self.finish(self.client.submit(["sh", "-c", "echo job >rows"], artifacts="rows"))
        sources = [{"path": "set"}, {"from_job": made}, {"command": "echo command >rows"}, {"worker_path": "/var/tmp/python"}]
        created = [self.client.create_dataset("python", **it) for it in sources]
        self.assertEqual([(it.owner, it.version, it.shared) for it in created], [("ann", version, False) for version in (1, 2, 3, 4)])
        self.assertEqual([it for it in self.client.datasets() if it.name == "python"], created)
        command = ["sh", "-ec", "echo got $(cat $DRIGS_DATASET_PYTHON/rows)"]
        jobs = [self.client.submit(command, datasets=f"python@{it.version}") for it in created]
        self.assertEqual([self.got(job) for job in jobs], [["path"], ["job"], ["command"], ["worker"]])
        self.client.delete_dataset("python@2")
        self.assertEqual([it.version for it in self.client.datasets() if it.name == "python"], [1, 3, 4])
        with self.assertRaisesRegex(drigs.Invalid, "no dataset `python@2`"):
            self.client.submit(command, datasets=["python@2"])

    def test_http(self):
        self.write({"rows": "posted"})
        body, key = {"name": "http", "files_handle": self.http_upload(), "shared": True}, {"Idempotency-Key": "once"}
        status, created = self.http("POST", "/v1/datasets", body, headers=key)
        self.assertEqual((status, created["owner"], created["version"]), (201, "ann", 1))
        self.assertEqual(self.http("POST", "/v1/datasets", body, headers=key), (201, created))
        self.assertEqual(self.http("GET", "/v1/datasets", token=self.bob), (200, [created]))
        job = self.http_submit({"execution": {"entrypoint": ["sh", "-ec", "echo got $(cat data/rows)"]}, "datasets": ["http=data"]})
        self.assertEqual(self.got(job), ["posted"])
        self.assertEqual(self.http("POST", "/v1/datasets", {**body, "command": "true"})[0], 400)
        self.assertEqual(self.http("DELETE", "/v1/datasets/http?user=ann", token=self.bob)[0], 403)
        self.assertEqual(self.http("DELETE", "/v1/datasets/http")[0], 204)
        self.assertEqual(self.http("GET", "/v1/datasets", token=self.bob), (200, []))


class Accounts(DatasetTest):
    @classmethod
    def setUpClass(cls):
        super().setUpClass()
        cls.disk = cls.cluster.enter_context(loop_disk())
        cls.worker = cls.add_worker("--dataset-cache-size", "1M", has_tools=False, per_user=True, disk=cls.disk)

    def test_a_shared_dataset_is_filled_as_its_owner_and_read_by_all(self):
        """clearml/clearml#671: a second user could not read a dataset in a machine's cache."""
        self.write({"rows": "uploaded"})
        (self.dir / "rows").chmod(0o600)
        self.create("common", "--shared", ".")
        self.create("common", "--shared", "--command", "umask 077; id -un >rows")
        for token in self.bob, self.ann:
            jobs = [self.read(f"ann/common@{version}", token=token) for version in (1, 2)]
            self.assertEqual([self.got(job) for job in jobs], [["uploaded"], ["drigs-ann"]])
        writer = self.cluster.submit("--dataset", "common=data", "-e", "d=data", *sh(WRITE))
        self.assertEqual(self.got(writer), ["rows drigs-ann"])
        self.assertIn("ann", self.cluster.error("dataset", "delete", "ann/common", token=self.bob))

    def test_a_command_gets_the_path_and_proxies_of_the_worker(self):
        path, proxy = "/opt/tools:" + self.worker.env["PATH"], "http://10.77.0.9:3128"
        self.worker.kill()
        self.worker.env.update(PATH=path, ftp_proxy=proxy)
        self.worker.start()
        self.create("variables", "--command", 'test -z "$DRIGS_TOKEN"; printenv PATH ftp_proxy USER >rows')
        self.assertEqual(self.got(self.read("variables", "-e", "ftp_proxy=job")), [f"{path} {proxy} drigs-ann"])

    def test_a_private_dataset_is_hidden_from_other_users(self):
        self.write({"rows": "private"})
        for source in ["."], ["--command", "echo private >rows # signed URL"]:
            self.create("own", *source)
            job = self.cluster.submit("--dataset", "own", *sh("echo got $DRIGS_DATASET_OWN; grep private $DRIGS_DATASET_OWN/rows"))
            (path,) = self.got(job)
            self.finish(self.cluster.submit(*sh(f"test ! -r {path}/rows"), token=self.bob))
        private, unknown = (self.cluster.error("submit", "--dataset", it, "--", "true", token=self.bob) for it in ("ann/own", "ann/none"))
        self.assertIn("no dataset `ann/own`, or its owner has not shared it", private)
        self.assertEqual(private.replace("ann/own", "ann/none"), unknown)
        self.assertNotIn("own", [it["id"]["name"] for it in self.cluster.json("dataset", "list", token=self.bob)])
        self.assertNotIn("signed URL", str(self.cluster.json("inspect", job, token=self.bob)))
        self.assertIn("ann", self.cluster.error("rerun", job, token=self.bob))

    def test_only_datasets_that_are_not_in_use_are_evicted(self):
        for name in "busy", "idle":
            self.create(name, "--command", f"head -c 2M /dev/zero >{name}; echo {name} >rows")
        busy = self.cluster.submit("--dataset", "busy=data", *sh(f"echo started; {until_exists('evicted')}; echo got $(cat data/rows)"))
        self.wait_for_log(busy, "started")
        self.finish(self.read("idle"))
        self.evict_now(self.worker)
        wait_for("the eviction", lambda: not list(self.worker.data.glob("datasets/*/data/idle")))
        (self.worker.dir / "scratch/evicted").touch()
        self.assertEqual([self.got(busy), self.got(self.read("idle"))], [["busy"], ["idle"]])

    def test_the_datasets_of_earlier_jobs_make_room_before_a_result_that_is_not_stored(self):
        for name in "earlier", "next":
            (self.dir / "rows").write_text(name)
            (self.dir / "padding").write_bytes(os.urandom(1 << 20) * 8)
            self.create(name, ".")
        self.finish(self.read("earlier"))
        unsaved = self.cluster.submit("--files", "rows", "--artifacts", "mistyped", *sh("head -c 16M /dev/zero >model.pt"))
        self.finish(unsaved, "FAILED")
        wait_for("the attempts to be archived", lambda: not any((self.worker.data / "attempts").iterdir()))
        self.addCleanup(leave_free(self, 2 << 20).unlink)
        self.assertEqual(self.got(self.read("next")), ["next"])
        self.cluster.drigs("cp", f"{unsaved}:model.pt", "model.pt")

    def test_a_job_waits_for_room_and_does_not_evict_its_own_datasets(self):
        for name in ("left", "right"):
            (self.dir / name).write_bytes(os.urandom(1 << 20) * 48)
            self.create(name, name)
        self.addCleanup((filler := leave_free(self, 56 << 20)).unlink, missing_ok=True)
        job = self.cluster.submit("--dataset", "left", "--dataset", "right", *sh("true"))
        wait_for(lambda: self.explain(job), lambda: re.search("waits for disk space.*ann/right@1", self.explain(job)))
        filler.unlink()
        self.finish(job)

    def test_a_full_disk_leaves_no_part_of_a_dataset(self):
        (self.dir / "rows").write_text("stored")
        (self.dir / "large").write_bytes(os.urandom(1 << 20) * 8)
        self.create("large", ".")
        self.create("large", "--command", "head -c 8M /dev/zero >large; echo filled >rows")
        filler = leave_free(self, 2 << 20)
        self.addCleanup(filler.unlink, missing_ok=True)
        # A download that does not fit is the worker's fault, so the job is tried again.
        stored = self.read("large@1")
        wait_for(lambda: self.explain(stored), lambda: re.search("dataset ann/large@1.*the worker's disk has", self.explain(stored)))
        self.cluster.drigs("cancel", stored)
        self.finish(stored, "CANCELLED")
        job = self.read("large@2")
        self.assertIn("dataset ann/large@2: its command failed", self.start_failure(job))
        self.assertIn("No space left on device", self.logs(job))
        self.assertEqual(list(self.worker.data.glob("datasets/*/*/large")), [])
        filler.unlink()
        self.assertEqual([self.got(self.read(f"large@{version}")) for version in (1, 2)], [["stored"], ["filled"]])


class Containers(DatasetTest):
    options = {**DatasetTest.options, "run_as": "nobody"}

    @classmethod
    def setUpClass(cls):
        super().setUpClass()
        with cls.as_admin():
            cls.worker = add_docker_worker(cls.cluster)
        cls.cluster.wait_for_worker(cls.worker)

    def test_datasets_are_read_only_and_results_are_collected(self):
        self.write({"rows": "stored"})
        self.create("stored", ".")
        self.create("filled", "--command", "echo filled >rows")
        script = f"""for d in /data inputs/filled $DRIGS_DATASET_FILLED; do {WRITE}; done
            echo '{{"loss": 0.5}}' >$DRIGS_RESULTS_FILE.new; mv $DRIGS_RESULTS_FILE.new $DRIGS_RESULTS_FILE"""
        job = self.cluster.submit("--container", "small", "--dataset", "stored=/data", "--dataset", "filled=inputs/filled", *sh(script))
        self.assertEqual(self.got(job), ["rows stored", "rows filled", "rows filled"])
        self.assertEqual(self.client.results(str(job))[0].results, {"loss": "0.5"})

    def test_each_users_cache_persists(self):
        self.assertEqual(self.use_cache(self.ann, self.ann, self.bob), [["x"], ["x x"], ["x"]])

    def use_cache(self, *tokens):
        """Runs one container after another that adds to a file where Hugging Face and PyTorch keep their downloads."""
        script = "cd ${XDG_CACHE_HOME:-$HOME/.cache}; echo x >>model; echo got $(cat model)"
        return [self.got(self.cluster.submit("--container", "small", *sh(script), token=it)) for it in tokens]

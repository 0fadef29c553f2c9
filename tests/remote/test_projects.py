"""`--project` and `--setup` with the real uv and pixi. Each test has its own packages, because the workers' caches are shared."""

import contextlib
import json
import time
import warnings
from datetime import UTC, datetime
from pathlib import Path

from drigs_testing import DRIGS, wait_for
from loop_disk import loop_disk
from project_helpers import ProjectTest, drigs, leave_free, on, pyproject, sh, tool, until_exists, version_script

MAIN = ["--", "python", "main.py"]
BUILD_SYSTEM = "[build-system]\nrequires = ['uv_build']\nbuild-backend = 'uv_build'\n"
# uv waits between its retries, and gives up on a stalled download.
UV_SETTINGS = ["-e", "UV_HTTP_RETRIES=0", "-e", "UV_HTTP_TIMEOUT=600"]


class Environments(ProjectTest):
    @classmethod
    def setUpClass(cls):
        super().setUpClass()
        cls.first = cls.add_worker("--gpus", "fake-nvml:2xT4")
        cls.second = cls.add_worker("--gpus", "simulated:1xT4")

    def submit(self, *args):
        return self.cluster.submit("--project", *on(self.first), *UV_SETTINGS, *args)

    def lock_with_uv(self, *args):
        self.cluster.run(tool("uv"), "lock", "--no-cache", *args)

    def lock_with_pixi(self, package):
        workspace = f"[workspace]\nchannels = ['{self.index.url}/conda']\nplatforms = ['linux-64', 'linux-aarch64']\n"
        self.write({"pixi.toml": f"{workspace}[activation.env]\nMODE = 'pixi'\n[dependencies]\n{package} = '*'\n"})
        self.cluster.run(tool("pixi"), "lock")

    def test_uv_lock_gives_the_locked_version_also_if_git_ignores_it(self):
        self.index.add_wheel("locked")
        self.write_project({"pyproject.toml": pyproject("locked"), "main.py": version_script("locked"), ".gitignore": "uv.lock"})
        self.lock_with_uv()
        self.index.add_wheel("locked", "2.0")
        done = self.cluster.drigs("run", "--project", *MAIN)
        self.assertRegex(done.stderr, r"(?s)building the environment from uv.lock\n.*locked==1.0.*built the environment in .*")
        self.assertEqual(done.stdout, "got 1.0\n")

    def test_pyproject_without_a_lock_also_under_uv_run(self):
        self.index.add_wheel("unlocked")
        self.index.add_wheel("unlocked", "2.0")
        self.write_project({"pyproject.toml": pyproject("unlocked"), "main.py": version_script("unlocked")})
        self.assertEqual(self.got(self.submit(*sh("python main.py; uv run main.py; test ! -e .venv"))), ["2.0", "2.0"])

    def test_a_workspace_member_gets_the_workspaces_lock_or_a_warning(self):
        self.index.add_wheel("common")
        member = {"part/pyproject.toml": pyproject("common").replace("app", "The_Part"), "part/main.py": version_script("common")}
        self.write_project({"pyproject.toml": pyproject(more="[tool.uv.workspace]\nmembers = ['part']\n"), **member})
        self.lock_with_uv()
        self.index.add_wheel("common", "2.0")
        self.assertEqual(self.got(self.submit("--project-file", "part/pyproject.toml", "--", "python", "part/main.py")), ["1.0"])
        warning = f"{self.dir}/uv.lock is outside this directory"
        stderr = self.cluster.drigs("submit", "--dry-run", "--project", *MAIN, cwd=self.dir / "part").stderr
        self.assertRegex(stderr, f"{warning}.* --project-file part/pyproject.toml")
        with contextlib.chdir("part"), warnings.catch_warnings(record=True) as caught:
            warnings.simplefilter("always")
            self.cluster.drigs("cancel", self.client.submit(["true"], project=True, extra={"hold": True}))
        self.assertIn(warning, str(caught[0].message))

    def test_script_header_with_and_without_a_lock(self):
        self.index.add_wheel("inline")
        script = "# /// script\n# requires-python = '>=3.8'\n# dependencies = ['inline']\n# ///\n" + version_script("inline")
        self.write_project({"main.py": script, "bin/locked.py": script, "requirements.txt": "unused"})
        self.lock_with_uv("--script", "bin/locked.py", "--config-file", "uv.toml")
        self.index.add_wheel("inline", "2.0")
        jobs = [self.submit(*MAIN), self.submit("--", "python", "-W", "ignore", "bin/locked.py")]
        self.assertEqual([self.got(job) for job in jobs], [["2.0"], ["1.0"]])

    def test_requirements_and_a_named_file_replace_the_submitters_environment(self):
        self.write_requirements("required")
        self.index.add_wheel("required", "2.0")
        self.write({"env/old.txt": "required<2", ".venv/pyvenv.cfg": "", ".venv/bin/python": ""})
        env = {"VIRTUAL_ENV": f"{self.dir}/.venv", "PATH": f"{self.dir}/.venv/bin:{self.cluster.env['PATH']}"}
        command = sh("python main.py; test ! -e .venv")
        jobs = [self.cluster.submit(*it, *command, env=env) for it in (["--project", "--export", "ALL"], ["--project-file", "env/old.txt"])]
        self.assertEqual([self.got(job) for job in jobs], [["2.0"], ["1.0"]])

    def test_pixi_lock_gives_the_locked_version_and_its_variables(self):
        self.index.add_conda_package("pinned")
        self.lock_with_pixi("pinned")
        self.index.add_conda_package("pinned", "2.0")
        job = self.submit("-a", "0-2", *sh("echo got $(pinned) $MODE"))
        self.assertEqual(self.got(job), ["1.0 pixi"] * 3)
        self.assertEqual(self.index.downloads("pinned"), [self.first.host])

    def test_environment_yml(self):
        self.index.add_conda_package("imported")
        self.write_conda_file("imported")
        self.assertEqual(self.got(self.submit(*sh('echo got $(imported); test -x "$CONDA_PREFIX/bin/imported"'))), ["1.0"])

    def test_many_tasks_and_later_jobs_download_once(self):
        """ray-project/ray#49131: uv's cache was disabled, so every job downloaded its packages again."""
        self.write_requirements("popular")
        with self.index.stalled("popular"):
            job = self.submit("-a", "0-3", *MAIN)
            wait_for("three tasks to wait", lambda: self.waiting_tasks(job, 4) == 3)
        self.assertEqual(self.got(job), ["1.0"] * 4)
        self.write({"requirements.txt": "popular>=1"})
        self.assertEqual(self.got(self.submit(*MAIN)), ["1.0"])
        self.assertEqual(self.index.downloads("popular"), [self.first.host])
        wait_for("the environments to be deleted", lambda: not list(self.first.data.glob(f"*/{job}.*/env")))

    def waiting_tasks(self, job, count):
        return sum("waiting for another task" in self.cluster.drigs("logs", f"{job}.{it}", check=False).stdout for it in range(count))

    def test_two_copies_of_a_project_import_their_own_source(self):
        self.write_project({"pyproject.toml": pyproject(more=BUILD_SYSTEM), "src/app/__init__.py": "VERSION = 'first'"})
        self.write({"main.py": version_script("app")})
        self.lock_with_uv()
        first = self.submit(*sh(f"echo started; {until_exists('copied')}; python main.py"))
        self.wait_for_log(first, "started")
        self.write({"src/app/__init__.py": "VERSION = 'second'"})
        second = self.submit(*sh("touch /var/tmp/copied; python main.py"))
        self.assertEqual([self.got(first), self.got(second)], [["first"], ["second"]])

    def test_a_later_version_is_used_by_neither_a_retry_nor_a_rerun(self):
        self.write_requirements("moving")
        self.index.add_conda_package("drifting")
        self.write_conda_file("drifting")
        retried = "test -e /var/tmp/tried-$DRIGS_JOB_ID || { touch /var/tmp/tried-$DRIGS_JOB_ID; exit 1; }"
        commands = {"requirements.txt": "python main.py", "environment.yml": "echo got $(drifting)"}
        flags = [*on(self.first), "--hold", "--retry", "1"]
        jobs = [self.cluster.submit("--project-file", file, *flags, *sh(f"{retried}; {it}")) for file, it in commands.items()]
        now = datetime.now(UTC)
        self.index.add_wheel("moving", "2.0", now)
        self.index.add_conda_package("drifting", "2.0", now)
        self.cluster.drigs("release", *jobs)
        self.assertEqual([(self.got(job), self.tasks(job)[0]["attempt"]) for job in jobs], [(["1.0"], 2)] * 2)
        wait_for("the next second", lambda: int(time.time()) > now.timestamp())
        reruns = [
            self.cluster.json("rerun", job, *more, *sh(command))["job_id"]
            for more in ([], ["--resolve-at", "now"])
            for job, command in zip(jobs, commands.values(), strict=True)
        ]
        self.assertEqual([self.got(job) for job in reruns], [["1.0"], ["1.0"], ["2.0"], ["2.0"]])

    def test_the_time_limit_and_the_idle_gpu_rule_start_after_the_build(self):
        """skypilot-org/skypilot#715: a cluster counted as idle during its setup."""
        self.cluster.drigs("queue", "set", "strict", "--idle-gpu-timeout", "2s", token=self.cluster.secret)
        self.write_requirements("slow")
        limits = [["-t", "1s"], ["-p", "strict", "-G", "1"]]
        with self.index.stalled("slow"):
            jobs = [self.submit(*it, "--", "sleep", "600") for it in limits]
            for job in jobs:
                self.wait_for_log(job, "building the environment")
            # These start later, so the builds have outlasted the limits when these end.
            for job in [self.cluster.submit(*on(self.first), *it, "--", "sleep", "600") for it in limits]:
                self.assertEqual(self.finish(job, "FAILED").ended.reason, "TIMEOUT")
            self.assertEqual([self.cluster.state(job) for job in jobs], ["RUNNING"] * 2)
        for job in jobs:
            self.assertEqual(self.finish(job, "FAILED").ended.reason, "TIMEOUT")
            self.assertIn("built the environment", self.logs(job))

    def test_all_ranks_and_exec_see_the_environment_and_setup_runs_once_on_each_node(self):
        self.write_requirements("ranked")
        setup = "python -c 'import ranked' && echo x >>prepared"
        script = f"python main.py; echo got $(cat prepared) $RANK; {until_exists('ranks')}"
        # These workers accept no connections, which only a job with its own port tolerates.
        job = self.cluster.submit("--project", "--setup", setup, "-N", "2", "--ranks", "4", "-e", "MASTER_PORT=29500", *sh(script))
        wait_for(lambda: f"four ranks: {self.logs(job)}", lambda: self.cluster.drigs("logs", job, check=False).stdout.count("got x") == 4)
        self.assertEqual(self.cluster.drigs("exec", job, *sh("python main.py; cat prepared")).stdout, "got 1.0\nx\n")
        for worker in self.first, self.second:
            (worker.dir / "scratch/ranks").touch()
        self.assertEqual(sorted(self.got(job)), ["1.0"] * 4 + [f"x {rank}" for rank in range(4)])
        self.assertEqual(self.index.downloads("ranked"), [self.first.host, self.second.host])

    def test_setup_without_a_project_and_its_failure(self):
        """skypilot-org/skypilot#1397: a job whose setup failed was retried forever, and showed no output."""
        good = self.cluster.submit("--setup", "echo $WORD >/var/tmp/word", "-e", "WORD=ready", *sh("echo got $(cat /var/tmp/word)"))
        bad = self.cluster.submit("--setup", "echo no compiler; false; echo got past", *sh("echo got started"))
        self.assertEqual(self.got(good), ["ready"])
        self.assertIn("the setup command failed (exit status: 1)", self.start_failure(bad))
        self.assertIn("no compiler", self.logs(bad))

    def test_tool_drigs_makes_a_project_and_gives_default_flags(self):
        self.index.add_wheel("configured")
        table = "[tool.drigs]\ncpus = 2\ntime = '1h'\nenv = ['A=table', 'B=table']\n"
        self.write_project({"pyproject.toml": pyproject("configured", more=table), "main.py": version_script("configured")})
        job = self.cluster.submit("-e", "B=flag", "-t", "2h", *sh("python main.py; echo got $A $B"))
        plain = self.cluster.submit("--no-project", *sh("echo got ${VIRTUAL_ENV-none} $A; test ! -e main.py"))
        self.assertEqual([self.got(job), self.got(plain)], [["1.0", "table flag"], ["none table"]])
        self.assertEqual([(it.cpus, it.time_limit) for it in [self.finish(job), self.finish(plain)]], [(2, 7200), (2, 3600)])
        self.write({"pyproject.toml": pyproject(more="[tool.drigs]\ngpus = 1\n")})
        self.assertIn("2 GPUs", self.cluster.drigs("submit", "--dry-run", "--gpus-per-node", "2", "--", "true").stdout)
        self.write({"pyproject.toml": pyproject(more="[tool.drigs]\ngpuz = 1\n")})
        self.assertRegex(self.cluster.error("submit", "--", "true"), r"pyproject.toml, \[tool.drigs\].*gpuz")
        self.write({"pyproject.toml": pyproject("configured")})
        self.assertEqual(self.got(self.cluster.submit(*sh("echo got ${VIRTUAL_ENV-none}; test ! -e main.py"))), ["none"])

    def test_min_cuda_selects_the_driver_and_explain_names_it(self):
        versions = {it["name"]: it["labels"]["cuda-version"] for it in self.cluster.json("workers") if it["gpus"]}
        self.assertEqual(versions, {self.first.name: "12.4", self.second.name: "13.0"})
        job = self.cluster.submit("-G", "1", "--min-cuda", "12.10", "--", "true")
        self.assertEqual(self.ran_on(job), [self.second.name])
        job = self.cluster.submit("-G", "1", "--min-cuda", "14", "--", "true")
        self.addCleanup(self.cluster.drigs, "cancel", job)
        self.assertIn("the job needs CUDA 14.0, but the newest driver supports 13.0", self.explain(job))

    def test_a_lock_implies_a_cuda_version_that_a_flag_overrides(self):
        self.index.add_wheel("nvidia-cuda-runtime", "13.2")
        self.write_project({"pyproject.toml": pyproject("nvidia-cuda-runtime")})
        self.lock_with_uv()
        pinned = {"labels": {"worker": self.first.name}}
        with self.assertWarnsRegex(UserWarning, "needs CUDA 13.0"):
            jobs = [self.submit("-G", "1", "--", "true"), self.client.submit(["true"], project=True, gpus=1, extra=pinned)]
        self.addCleanup(self.cluster.drigs, "cancel", *jobs)
        for job in jobs:
            self.assertIn("the job needs CUDA 13.0, but the newest driver supports 12.4", self.explain(job))
        overridden = self.client.submit(["true"], project=True, gpus=1, min_cuda="12", extra=pinned)
        for job in self.submit("-G", "1", "--min-cuda", "none", "--", "true"), self.submit("--", "true"), overridden:
            self.finish(job)

    def test_a_worker_without_uv_gets_no_project(self):
        bare = self.add_worker(has_tools=False)
        self.addCleanup(self.cluster.drigs, "worker", "drain", bare.name, token=self.cluster.secret)
        self.write_requirements("unreached")
        job = self.cluster.submit("--project", *on(bare), *MAIN)
        self.addCleanup(self.cluster.drigs, "cancel", job)
        self.assertIn("need the program uv", self.explain(job))
        self.assertEqual(self.got(self.cluster.submit("--setup", "true", *on(bare), *sh("echo got plain"))), ["plain"])
        for worker, status in (bare, "skipped"), (self.first, "ok"):
            env = {name: worker.env.get(name, "") for name in ("PATH", "DRIGS_TOOLS_DIR")}
            report = self.cluster.run(*worker.prefix, DRIGS, "doctor", "--local", "-o", "json", env=env, check=False).stdout
            self.assertEqual([it["status"] for it in json.loads(report) if it["name"] == "pixi"], [status])

    def test_python_client_and_http(self):
        self.write_requirements("remote")
        self.write({"gpu.txt": "remote"})
        command = ["sh", "-ec", "python main.py; echo got $(cat prepared)"]
        body = {"execution": {"entrypoint": command}, "project": True, "setup": "echo http >prepared"}
        jobs = [
            self.client.submit(command, project=True, setup="echo found >prepared"),
            self.client.submit(command, project_file=Path("gpu.txt"), setup="echo named >prepared"),
            self.http_submit({**body, "files_handle": self.http_upload()}),
        ]
        self.assertEqual([self.got(job) for job in jobs], [["1.0", it] for it in ("found", "named", "http")])
        status, problem = self.http("POST", "/v1/jobs", body)
        self.assertEqual(status, 400)
        self.assertIn("POST /v1/files", problem["detail"])
        (self.dir / "requirements.txt").unlink()
        with self.assertRaisesRegex(drigs.Invalid, "has no uv.lock"):
            self.client.submit(command, project=True)

    def test_what_cannot_be_built_is_rejected_at_submission(self):
        for files, flags, expected in [
            ({"main.py": ""}, [], "this directory has no uv.lock"),
            ({"uv.lock": "version = ["}, [], "`uv.lock` is not valid TOML"),
            ({"pixi.toml": ""}, [], "run `pixi lock`"),
            ({"pyproject.toml": pyproject(more="[tool.pixi.tasks]")}, [], "`--project-file pyproject.toml`"),
            ({"uv.lock": "", "pixi.lock": ""}, [], "choose one with --project-file"),
            ({"main.py": ""}, ["--project-file", "gpu.txt"], "`gpu.txt` does not exist"),
            ({"requirements.txt": ""}, ["--container", "small"], "cannot be combined with a container"),
        ]:
            with self.subTest(expected):
                self.new_directory()
                self.write(files)
                self.assertIn(expected, self.cluster.error("submit", "--project", *flags, *MAIN))

    def test_stale_and_broken_uv_locks(self):
        self.index.add_wheel("added")
        self.write_project({"pyproject.toml": pyproject(), "main.py": version_script("added")})
        self.lock_with_uv()
        self.write({"pyproject.toml": pyproject("added")})
        stale = self.submit(*MAIN)
        self.write({"uv.lock": "version = 1\n[[package]]\nname = 3\n"})
        broken = self.submit(*MAIN)
        for job, cause in (stale, "needs to be updated"), (broken, "Failed to parse `uv.lock`"):
            self.assertIn("cannot build the environment from uv.lock: `uv sync` failed", self.start_failure(job))
            self.assertEqual(self.logs(job).count(cause), 1, self.logs(job))
        (self.dir / "uv.lock").unlink()
        self.lock_with_uv()
        self.assertEqual(self.got(self.submit(*MAIN)), ["1.0"])

    def test_stale_and_broken_pixi_locks(self):
        self.index.add_conda_package("before")
        self.index.add_conda_package("after")
        self.lock_with_pixi("before")
        self.write({"pixi.toml": (self.dir / "pixi.toml").read_text() + "after = '*'\n"})
        stale = self.submit(*sh("echo got started"))
        self.write({"pixi.lock": "version: 6\nenvironments: ["})
        broken = self.submit(*sh("echo got started"))
        for job, cause in (stale, "not up-to-date"), (broken, "Failed to load lock file"):
            self.assertIn("cannot build the environment from pixi.lock", self.start_failure(job))
            self.assertIn(cause, self.logs(job))

    def test_a_missing_package_and_an_unreachable_index(self):
        self.write_project({"requirements.txt": "absent", "main.py": version_script("absent")})
        self.write_conda_file("absent")
        missing = self.submit(*MAIN)
        conda = self.submit("--project-file", "environment.yml", *MAIN)
        self.assertIn("cannot build the environment from requirements.txt", self.start_failure(missing))
        self.assertIn("absent was not found", self.logs(missing))
        self.assertIn("cannot build the environment from environment.yml", self.start_failure(conda))
        self.assertRegex(self.logs(conda), "absent .*does not exist")
        self.index.add_wheel("absent")
        self.index.is_up = False
        self.addCleanup(setattr, self.index, "is_up", True)
        unreachable = self.submit("-e", "BUILD_INDEX_TIMEOUT=1s", *MAIN)
        self.assertIn("cannot build the environment from requirements.txt", self.start_failure(unreachable))
        self.assertIn(f"{self.index.url}/simple/absent/", self.logs(unreachable))
        self.index.is_up = True
        self.assertEqual(self.got(self.submit(*MAIN)), ["1.0"])

    def test_a_cancel_during_the_build_leaves_the_waiting_job_unharmed(self):
        self.write_requirements("halted")
        with self.index.stalled("halted"):
            cancelled = self.submit(*MAIN)
            self.index.wait_for_download("halted")
            waiting = self.submit(*MAIN)
            self.wait_for_log(waiting, "waiting for another task")
            self.cluster.drigs("cancel", cancelled)
            self.finish(cancelled, "CANCELLED")
            self.index.wait_for_download("halted", 2)
        self.assertEqual(self.got(waiting), ["1.0"])
        self.assertNotIn("got", self.logs(cancelled))

    def test_a_build_outlasts_a_restart_of_the_agent(self):
        self.write_requirements("lasting")
        with self.index.stalled("lasting"):
            job = self.submit(*MAIN)
            self.index.wait_for_download("lasting")
            self.first.kill()
            self.first.start()
        self.assertEqual((self.got(job), self.tasks(job)[0]["attempt"]), (["1.0"], 1))


class Accounts(ProjectTest):
    @classmethod
    def setUpClass(cls):
        super().setUpClass()
        cls.disk = cls.cluster.enter_context(loop_disk())
        cls.worker = cls.add_worker("--user-cache-size", "1M", per_user=True, disk=cls.disk)

    def test_each_user_builds_as_their_account_in_their_own_bounded_cache(self):
        self.write_requirements("private", size=2 << 20)
        caches = self.worker.data / "caches"
        script = 'python main.py; echo got $(cat builder) $(stat -c %U "$VIRTUAL_ENV" "$UV_CACHE_DIR")'
        flags = ["--project", "--setup", "id -un >builder"]
        ann = self.cluster.submit(*flags, *sh(f"{script}; {until_exists('evicted')}; test -d $UV_CACHE_DIR"))
        self.wait_for_log(ann, "got drigs-ann")
        bob = self.cluster.submit(*flags, *sh(f"{script}; test ! -r {caches}/ann.d"), token=self.bob)
        self.assertEqual(self.got(bob), ["1.0", "drigs-bob drigs-bob drigs-bob"])
        self.assertEqual(len(self.index.downloads("private")), 2)
        self.evict_now(self.worker)
        wait_for("the idle cache to be evicted", lambda: not (caches / "bob.d").exists())
        (self.worker.dir / "scratch/evicted").touch()
        self.assertEqual(self.got(ann), ["1.0", "drigs-ann drigs-ann drigs-ann"])

    def test_a_full_disk_fails_only_the_build(self):
        self.write_requirements("large", size=32 << 20)
        other = self.cluster.submit(*sh(f"echo started; {until_exists('freed')}; echo got done"))
        self.wait_for_log(other, "started")
        command = sh("python main.py; echo got $(cat $VIRTUAL_ENV/lib/*/site-packages/large/data | wc -c)")
        filler = leave_free(self, 8 << 20)
        self.addCleanup(filler.unlink, missing_ok=True)
        job = self.cluster.submit("--project", *UV_SETTINGS, *command)
        self.assertIn("cannot build the environment from requirements.txt", self.start_failure(job))
        self.assertIn("No space left on device", self.logs(job))
        filler.unlink()
        (self.worker.dir / "scratch/freed").touch()
        self.assertEqual(self.got(other), ["done"])
        self.assertEqual(self.got(self.cluster.submit("--project", *command)), ["1.0", str(32 << 20)])

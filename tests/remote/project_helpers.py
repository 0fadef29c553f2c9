"""The base class of the tests of projects, datasets and reruns."""

import contextlib
import importlib
import io
import json
import os
import re
import shutil
import sys
import tarfile
import tempfile
import urllib.error
import urllib.request
from pathlib import Path

from cluster import ClusterTest
from drigs_testing import ROOT, TIMEOUT, TOOLS, wait_for
from package_index import PackageIndex
from test_accounts import PRIVATE_FILES

sys.path.insert(0, str(ROOT / "python"))
drigs = importlib.import_module("drigs")


def tool(name):
    found = shutil.which(name, path=f"{TOOLS}/conda/bin:{os.environ['PATH']}")
    assert found, f"{name} is not installed; run .ci/tools"
    return Path(found).resolve()


def on(worker):
    return ["-l", f"worker={worker.name}"]


def sh(script):
    return ["--", "sh", "-ec", script]


def until_exists(name):
    """Returns a shell command that waits for a file in the worker's `/var/tmp`, which is its `scratch` directory."""
    return f"until [ -e /var/tmp/{name} ]; do sleep 0.1; done"


def version_script(package):
    return f"import {package}\nprint('got', {package}.VERSION)\n"


def pyproject(*dependencies, more=""):
    return f"[project]\nname = 'app'\nversion = '1'\nrequires-python = '>=3.8'\ndependencies = {list(dependencies)}\n{more}"


def setup_py(*dependencies, more="version='1'"):
    arguments = f"name='app', package_dir={{'': 'src'}}, packages=['app'], install_requires={list(dependencies)}"
    return f"from setuptools import setup\nsetup({arguments}, {more})"


def backend(name, *requires):
    return f"[build-system]\nrequires = {list(requires)}\nbuild-backend = '{name}'\n"


def leave_free(test, size):
    """Fills a test's disk until users other than root have `size` bytes left. Returns the file that fills it."""
    # With protection, the worker would take no jobs.
    disk = test.disk
    test.cluster.drigs("settings", "set", "--protection", "false", token=test.cluster.secret)
    test.addCleanup(test.cluster.drigs, "settings", "set", "--protection", "true", token=test.cluster.secret)
    test.cluster.drigs("run", "--", "true")
    with (disk / "filler").open("wb") as file:
        os.posix_fallocate(file.fileno(), 0, shutil.disk_usage(disk).free - size)
    return disk / "filler"


class ProjectTest(ClusterTest):
    """Each test has its own directory `self.dir`, in which client commands run. Jobs report values as lines `got VALUE`."""

    options = {"controllers": 1, "workers": 0}

    @classmethod
    def setUpClass(cls):
        super().setUpClass()
        cls.index = cls.cluster.enter_context(PackageIndex())
        cls.ann, cls.bob = cls.cluster.token("ann"), cls.cluster.token("bob")
        cls.client = drigs.Client(cls.cluster.controllers[0].url, cls.ann)
        cls.cluster.env["DRIGS_TOKEN"] = cls.ann

    @classmethod
    def add_worker(cls, *args, has_tools=True, per_user=False, disk=None, can_mount=True, prepare=None):
        cluster = cls.cluster
        with cls.as_admin():
            worker = cluster.add_worker([*args, *(["--run-as", "per-user"] if per_user else [])], start=False)
        worker.env["PATH"] = "/usr/bin:/bin:/usr/sbin:/sbin"
        if has_tools:
            tools = worker.env["DRIGS_TOOLS_DIR"] = str(worker.dir / "tools")
            # Other accounts may be unable to follow a link into the checkout.
            worker.shell(f"mkdir {tools}; cd {tools}; touch uv; mount --bind {tool('uv')} uv; ln -s {tool('pixi')} pixi")
            worker.shell(f"ln -s {tool('micromamba')} {tools}/micromamba")
        if per_user:
            worker.shell(PRIVATE_FILES.format(worker.dir / "etc"))
        if not can_mount:
            worker.prefix += ["setpriv", "--bounding-set=-sys_admin"]
        if disk:
            worker.data = disk / "data"
        if prepare:
            prepare(worker)
        worker.start()
        cluster.wait_for_worker(worker)
        return worker

    @classmethod
    @contextlib.contextmanager
    def as_admin(cls):
        cls.cluster.env["DRIGS_TOKEN"] = cls.cluster.secret
        try:
            yield
        finally:
            cls.cluster.env["DRIGS_TOKEN"] = cls.ann

    def setUp(self):
        self.new_directory()

    def new_directory(self):
        self.dir = self.cluster.cwd = Path(tempfile.mkdtemp(dir=self.cluster.dir / "client"))
        self.enterContext(contextlib.chdir(self.dir))

    def write(self, files):
        for name, text in files.items():
            (self.dir / name).parent.mkdir(parents=True, exist_ok=True)
            (self.dir / name).write_text(text)

    def write_project(self, files):
        """Also points uv to the test's index."""
        self.write({"uv.toml": f"python-downloads = 'never'\n[[index]]\nurl = '{self.index.url}/simple'\ndefault = true\n", **files})

    def write_requirements(self, package, **options):
        """Publishes `package`, and writes a project whose `main.py` reports its version."""
        self.index.add_wheel(package, **options)
        self.write_project({"requirements.txt": package, "main.py": version_script(package)})

    def write_conda_file(self, package):
        self.write({"environment.yml": f"name: app\nchannels: ['{self.index.url}/conda']\ndependencies: [{package}]\n"})

    def commit(self):
        script = "git init -q; git add .; git -c user.name=a -c user.email=a@example.org commit -qm work; git rev-parse HEAD"
        return self.cluster.run("sh", "-ec", script).stdout.strip()

    def tasks(self, job):
        return self.cluster.json("inspect", job, token=self.cluster.secret)["task_list"]

    def logs(self, task):
        done = self.cluster.drigs("logs", task, token=self.cluster.secret)
        return done.stdout + done.stderr

    def finish(self, job, status="COMPLETED"):
        ended = self.client.wait(str(job), TIMEOUT)
        if ended.status != status:
            self.fail("\n".join(f"{task}\n{self.logs(task['task_id'])}" for task in self.tasks(job)))
        return ended

    def got(self, job):
        """Waits until a job has completed, and returns the values that its tasks reported."""
        self.finish(job)
        return [value for task in self.tasks(job) for value in re.findall(r"(?m)\bgot (.*)$", self.logs(task["task_id"]))]

    def ran_on(self, job):
        self.finish(job)
        return self.tasks(job)[0]["worker_names"]

    def start_failure(self, job):
        """Waits until a job has failed before its command started, and returns the message."""
        ended = self.finish(job, "FAILED").ended
        self.assertEqual(ended.reason, "START_FAILED", ended)
        self.assertNotIn("got ", self.logs(job))
        return ended.message

    def explain(self, job):
        return " ".join(self.cluster.drigs("explain", job).stdout.split())

    def wait_for_log(self, task, text):
        wait_for(lambda: f"{text!r} in: {self.logs(task)}", lambda: text in self.cluster.drigs("logs", task, check=False).stdout)

    def evict_now(self, worker):
        """Makes all caches look old, and restarts the agent, which then applies its limits."""
        worker.kill()
        for lock in *worker.data.glob("caches/*.lock"), *worker.data.glob("datasets/*.lock"):
            os.utime(lock, (0, 0))
        worker.start()

    def http(self, method, path, body=None, token=None, headers=None):
        """Returns the status, and the response as JSON if it is that."""
        kind = "application/x-tar" if isinstance(body, bytes) else "application/json"
        data = body if body is None or isinstance(body, bytes) else json.dumps(body).encode()
        headers = {"Authorization": f"Bearer {token or self.ann}", "Content-Type": kind, **(headers or {})}
        request = urllib.request.Request(self.cluster.controllers[0].url + path, data, headers, method=method)
        try:
            response = urllib.request.build_opener(urllib.request.ProxyHandler({})).open(request, timeout=TIMEOUT)
        except urllib.error.HTTPError as error:
            response = error
        with response:
            return response.status, json.load(response) if "json" in response.headers.get_content_type() else response.read()

    def http_upload(self):
        """Uploads the test's directory, and returns the handle."""
        with tarfile.open(fileobj=(data := io.BytesIO()), mode="w") as archive:
            archive.add(self.dir, ".")
        status, uploaded = self.http("POST", "/v1/files", data.getvalue())
        self.assertEqual(status, 201, uploaded)
        return uploaded["handle"]

    def http_submit(self, body, path="/v1/jobs"):
        status, accepted = self.http("POST", path, body)
        self.assertEqual(status, 201, accepted)
        return accepted["job_id"]


class RealToolsTest(ProjectTest):
    """The index also has the real build backends and lock tools. Each directory starts with the module `app` in `src`."""

    @classmethod
    def setUpClass(cls):
        super().setUpClass()
        cls.index.add_wheel_files(Path(TOOLS) / "wheels")
        cls.url = f"{cls.index.url}/simple"
        cls.settings = {"UV_DEFAULT_INDEX": cls.url, "UV_PYTHON_DOWNLOADS": "never", "UV_HTTP_RETRIES": "0", "PIP_INDEX_URL": cls.url}
        cls.flags = [f"--env={name}={value}" for name, value in {**cls.settings, "BUILD_INDEX_TIMEOUT": "1s"}.items()]
        cls.worker, cls.other = cls.add_worker(), cls.add_worker()

    def new_directory(self):
        super().new_directory()
        self.write({"src/app/__init__.py": "VERSION = 'own'"})

    def by_hand(self, *args):
        """Runs uv as the client."""
        return self.cluster.run(tool("uv"), *args, env={**self.settings, "PATH": "/usr/bin:/bin", "PIP_TRUSTED_HOST": "10.77.0.9"}).stdout

    def submit(self, *args):
        return self.cluster.submit("--project", *on(self.worker), *self.flags, *args)

    def versions(self, modules, *flags):
        """Returns the version of each module in a job, or `-` if it is not installed."""
        script = "import importlib.util as u, sys; print('got', *(__import__(m).VERSION if u.find_spec(m) else '-' for m in sys.argv[1:]))"
        self.job = self.submit(*flags, "--", "python", "-c", script, *modules.split())
        return self.got(self.job)[0]

    def assert_fails_once(self, headline, *flags, output=None):
        """Checks that no second worker tries, and that the headline is above the tool's `output`."""
        job = self.cluster.submit("--project", *self.flags, *flags, "--", "true")
        self.assertRegex(self.start_failure(job), headline, self.logs(job))
        self.assertEqual(self.tasks(job)[0]["attempt"], 1, self.logs(job))
        if output:
            self.assertRegex(self.logs(job), f"(?s){headline}.*\n.*{output}")

"""A project without a lock gets what pip would install, and a failure explains itself."""

import os
import random

from project_helpers import RealToolsTest, backend, pyproject, setup_py, sh

SETUPTOOLS = "setuptools.build_meta"
DYNAMIC = "[project]\nname = 'app'\ndynamic = ['version']\n"
VERSION = ["python", "-c", "import importlib.metadata as m; print('got', m.version('app'))"]


class Packages(RealToolsTest):
    @classmethod
    def setUpClass(cls):
        super().setUpClass()
        for name in "base", "gpu", "checker":
            cls.index.add_wheel(name)
            cls.index.add_wheel(name, "2.0")

    def test_each_kind_of_package_with_an_extra_and_in_a_subdirectory(self):
        extra, in_setup = "optional-dependencies = {Big_GPU = ['gpu'], other = ['absent']}\n", "extras_require={'Big_GPU': ['gpu']}"
        config = "[metadata]\nname = app\n[options]\ninstall_requires = base<2\n[options.extras_require]\nbig-gpu = gpu"
        for files in [
            {"setup.py": setup_py("base<2", more=in_setup), "pyproject.toml": "[tool.ruff]"},
            {"setup.py": setup_py(more=in_setup), "requirements.txt": "base<2"},
            {"setup.cfg": config, "pyproject.toml": backend(SETUPTOOLS, "setuptools")},
            {"pyproject.toml": pyproject("base<2", more=extra)},
            {"pyproject.toml": pyproject("base<2", more=extra + backend("hatchling.build", "hatchling"))},
            {"pyproject.toml": pyproject("base<2", more=extra + "description = 'a'\n" + backend("flit_core.buildapi", "flit-core"))},
        ]:
            with self.subTest(files):
                self.new_directory()
                self.write(files)
                self.assertEqual(self.versions("app base gpu"), "own 1.0 -")
                self.cluster.run("sh", "-ec", "mkdir .a; mv * .a; mv .a 'the code'")
                self.assertRegex(self.cluster.error("submit", "--project", "--", "true"), "with --project-file: the code/")
                self.assertEqual(self.versions("app base gpu", "--project-file", "the code", "--extra", "big-gpu"), "own 1.0 2.0")

    def test_a_backend_without_editable_installs_gives_a_copy(self):
        self.write({"old.py": "from setuptools.build_meta import build_wheel", "setup.py": setup_py("base")})
        self.write({"pyproject.toml": backend("old", "setuptools") + "backend-path = ['.']"})
        self.assertEqual(self.versions("app base"), "own 2.0")
        self.assertIn("installed a copy", self.logs(self.job))

    def test_projects_of_0_4_keep_running(self):
        groups = "[dependency-groups]\ndev = ['{}']\ndocs = ['absent']\n"
        flat = {"src/app/__init__.py": "VERSION = 'own'", "setup.py": "exit('no CUDA')"}
        part = {"lib/pyproject.toml": pyproject("base", more=backend("uv_build", "uv_build")), "lib/src/app/__init__.py": "VERSION = 'lib'"}
        sources = "[tool.uv]\npackage = false\nworkspace.members = ['lib']\nsources.app = {workspace = true}"
        for files, expected, warning in [
            ({"pyproject.toml": pyproject("base", more=groups.format("checker"))}, "own 2.0 2.0", ""),
            ({"pyproject.toml": pyproject("base", more=groups.format("absent"))}, "own 2.0 -", "without the dependency group `dev`"),
            ({"requirements.txt": "base", **flat}, "- 2.0 -", "without the project's own package"),
            ({"pyproject.toml": pyproject("base"), **flat}, "- 2.0 -", "no CUDA"),
            ({"pyproject.toml": pyproject("app", more=sources).replace("'app'", "'root'", 1), **part}, "lib 2.0 -", ""),
        ]:
            with self.subTest(files):
                self.new_directory()
                self.write(files)
                self.assertEqual(self.versions("app base checker"), expected)
                self.assertIn(warning, self.logs(self.job))
        self.write({"lib/pyproject.toml": pyproject(more=groups.format("checker"))})
        self.assertEqual(self.versions("checker", "--project-file", "lib"), "2.0")

    def test_the_environment_has_what_venv_gives(self):
        """martin68/apt-smart#24 and astral-sh/uv#2725: code imports `pkg_resources` or `pip` without declaring it."""
        self.write({"requirements.txt": ""})
        self.finish(self.submit("--", "python", "-c", "import pip, sys; sys.version_info < (3, 12) and __import__('pkg_resources')"))

    def test_an_extra_index_has_the_meaning_that_pip_gives_it(self):
        """astral-sh/uv#7119 and ufal/npfl139#45: PyTorch's index hid the versions on PyPI."""
        extra = self.enterContext(type(self.index)())
        extra.add_wheel("base", "0.5")
        self.write({"requirements.txt": f"--extra-index-url {extra.url}/simple\nbase"})
        self.assertEqual(self.versions("base"), "2.0")

    def test_options_from_flags_the_table_python_http_and_a_rerun(self):
        self.assertIn("--with torch", self.cluster.error("submit", "--project", "--", "true"))
        self.assertEqual(self.versions("base gpu", "--with", "base>0,<2,gpu", "--python", "3"), "1.0 2.0")
        self.assertEqual(self.got(self.cluster.json("rerun", self.job)["job_id"]), ["1.0 2.0"])
        text = pyproject(more="optional-dependencies.cuda = ['gpu']\n[tool.drigs]\nextra = ['cuda']\nwith = ['base<2']\npython = '3'")
        self.write({"pyproject.toml": text, "requirements-old.txt": ""})
        self.assertEqual(self.versions("base gpu"), "1.0 2.0")
        command = ["python", "-c", "import base, gpu, os; print('got', base.VERSION, os.environ['UV_PYTHON'])"]
        with self.assertWarnsRegex(UserWarning, "not from requirements-old.txt"):
            job = self.client.submit(command, env=self.settings, python="3", extras="cuda", with_packages=["base<2"])
        body = {"execution": {"entrypoint": command, "env": self.settings}, "python": "3", "extras": ["cuda"], "with": ["base<2"]}
        self.assertEqual([self.got(job), self.got(self.http_submit({**body, "files_handle": self.http_upload()}))], [["1.0 3"]] * 2)

    def test_bad_input_is_refused_at_submission(self):
        for files, flags, expected in [
            ({"poetry.lock": "", "pdm.lock": ""}, [], "both poetry.lock and pdm.lock"),
            ({"Pipfile.lock": "{"}, [], "not valid JSON"),
            ({"pyproject.toml": "[tool.poetry]\npackage-mode = false"}, [], "run `poetry lock`"),
            ({"pyproject.toml": "[tool.ruff]"}, ["--project-file", "pyproject.toml"], "describes no package"),
            ({"pyproject.toml": pyproject(more="optional-dependencies.gpu = []")}, ["--extra", "gpus"], "--extra takes gpu"),
            ({"pyproject.toml": pyproject(more="[tool.drigs]\npython = 3.10")}, [], "in quotes"),
            ({"environment.yml": ""}, ["--python", "3.9"], "only from its file"),
            ({}, ["--with=--system"], "is an option"),
        ]:
            with self.subTest(expected):
                self.new_directory()
                self.write(files)
                self.assertIn(expected, self.cluster.error("submit", "--project", *flags, "--", "true"))

    def test_a_projects_fault_has_one_headline_and_one_attempt(self):
        self.write({"setup.py": "raise ValueError('planted')"})
        self.assert_fails_once("the project's own build", output="ValueError: planted")
        self.assert_fails_once("there is no Python 3.99", "--python", "3.99")
        self.assert_fails_once("newer than --resolve-at", "--resolve-at", "2020-01-01")
        self.write({"setup.py": "import time; time.sleep(9999)"})
        self.assert_fails_once("hangs", "-e", "BUILD_IDLE_TIMEOUT=5s")
        # astral-sh/uv#3484 and #9078: today's setuptools rejects what old packages declare.
        self.write({"setup.py": setup_py(more="use_2to3=True")})
        self.assert_fails_once("too old for today's build tools.*--resolve-at")
        self.write({"setup.py": "import base\n" + setup_py(more="extras_require={'gpu': []}")})
        advice = ["--with", "base", "-e", "UV_NO_BUILD_ISOLATION=1"]
        self.assert_fails_once(" ".join(advice))
        self.assert_fails_once("no extra `gpus`; --extra takes gpu", *advice, "--extra", "gpus")
        self.assertEqual(self.versions("app", *advice), "own")

    def test_a_workers_fault_moves_the_job(self):
        self.index.is_up = False
        self.addCleanup(setattr, self.index, "is_up", True)
        job = self.cluster.submit("--with", "unreached", *self.flags, "--", "true")
        self.assertRegex(self.start_failure(job), "refused by 2 workers.*cannot reach the package index")

    def test_a_failure_names_what_the_upload_left_out(self):
        self.write({".gitignore": "corpus\nlogs\n__pycache__", "corpus/a": "", "logs/a": "", "__pycache__/a": ""})
        self.write({"env/pyvenv.cfg": "", "env/.gitignore": "*", ".ruff_cache/.gitignore": "*"})
        hint = "left out `corpus` .*--files corpus.*--dataset"
        self.assertRegex(self.cluster.error("run", "--files", ".", "--", "cat", "corpus/a"), hint)
        self.cluster.drigs("run", "--files", ".", "--files", "corpus", "--", "cat", "corpus/a")
        listed = self.cluster.drigs("submit", "--dry-run", "--project", "--with", "base", "--", "true").stderr
        self.assertIn("ignore rules exclude `corpus`, `logs` from the upload", listed)
        innocent = self.cluster.error("run", "--files", ".", "--", "python3", "-c", "corpus = []; corpus[1]")
        self.assertIn("EXIT 1 (IndexError: list index out of range)", innocent)
        self.assertEqual(next(self.client.jobs(spec=True)).spec.more["files_left_out"], ["corpus", "logs"])
        self.cluster.run("rm", "-r", "env")
        job = self.client.submit(["cat", "logs/a"], files=".", idempotency_key="left-out")
        self.finish(job, "FAILED")
        self.assertIn("cat: logs/a: No such file or directory; the upload left out `logs` by", self.explain(job))
        self.assertEqual(self.client.job(job).spec.more["files_left_out"], ["corpus", "logs"])
        self.write({"src/logs": ""})
        self.assertEqual(self.client.submit(["cat", "logs/a"], files=".", idempotency_key="left-out"), job)

    def git(self, script):
        return self.cluster.run("sh", "-ec", f'g() {{ git -c user.name=a -c user.email=a@example.org "$@"; }}; {script}').stdout

    def test_each_backend_computes_the_version_that_it_does_by_hand(self):
        """pypa/setuptools-scm#271 and #771, jwodder/versioningit#97: a version that is passed in a variable differs, or is ignored."""
        hatch = "[tool.hatch.version]\nsource = '{}'\n"
        versioneer = "[tool.versioneer]\nVCS = 'git'\nstyle = 'pep440'\ntag_prefix = 'v'\nversionfile_source = 'src/app/_version.py'\n"
        for text, setup in [
            ("[tool.setuptools_scm]\nfallback_version = '0'\n" + backend(SETUPTOOLS, "setuptools", "setuptools-scm"), ""),
            (hatch.format("vcs") + backend("hatchling.build", "hatch-vcs"), ""),
            (hatch.format("uv-dynamic-versioning") + backend("hatchling.build", "uv-dynamic-versioning"), ""),
            ("[tool.pdm.version]\nsource = 'scm'\n" + backend("pdm.backend", "pdm-backend"), ""),
            ("[tool.versioningit]\n" + backend(SETUPTOOLS, "setuptools", "versioningit"), ""),
            (versioneer + backend(SETUPTOOLS, "setuptools", "versioneer"), "version=__import__('versioneer').get_version()"),
            (backend(SETUPTOOLS, "setuptools"), "version='1.2.3+%s' % __import__('os').path.isdir('.git')"),
        ]:
            with self.subTest(text):
                self.new_directory()
                self.write({"pyproject.toml": DYNAMIC + text, "setup.py": setup_py(more=setup)})
                self.commit()
                self.git("g tag -m a v1.2.3; g commit -qm b --allow-empty")
                job = self.submit("--artifacts", ".", "--", *VERSION)
                expected = self.by_hand("run", "--no-project", "--with-editable", ".", *VERSION).split()[1]
                self.assertRegex(expected, r"^1\.2\.[34].*\+")
                self.assertEqual(self.got(job), [expected])
                self.assertNotIn(".git", [it.path for it in self.client.artifacts(job)])

    def test_a_backend_packages_the_tracked_data_files(self):
        text = DYNAMIC + "[tool.setuptools_scm]\n" + backend(SETUPTOOLS, "setuptools", "setuptools-scm")
        self.write({"pyproject.toml": text, "requirements.txt": ".", "src/app/é a.yaml": "got data\n"})
        self.commit()
        script = "git reset -q --hard; git checkout -q . || :; cat $VIRTUAL_ENV/lib/*/*/app/*.yaml src/app/*.yaml"
        self.assertEqual(self.got(self.submit(*sh(script))), ["data", "data"])

    def test_a_submodule_has_its_own_commit_and_tags(self):
        self.write({"requirements.txt": "", "lib/a b/setup.py": ""})
        self.git("cd lib/a*; g init -q; g add .; g commit -qm a; g tag v1; g commit -qm b --allow-empty")
        self.commit()
        script = "for it in . lib/a*; do echo got $(git -C \"$it\" describe --tags --always --dirty); done"
        jobs = [self.submit("--artifacts", ".", *sh(script)) for _ in range(2)]
        for job in *jobs, self.client.submit(["sh", "-c", script], project=True):
            self.assertEqual(self.got(job), self.git(script).split()[1::2])
        self.assertFalse([it for it in self.client.artifacts(jobs[0]) if ".git" in it.path])

    def test_git_answers_as_in_the_submitters_repository(self):
        seed = int(os.environ.get("DRIGS_TEST_SEED", 1))
        rng, commit = random.Random(seed), "g commit -qm {0} --allow-empty"
        steps = [commit, commit, "g tag v1.{0}", "g tag docs-{0}", "g tag v{0}rc1", "g checkout -q --detach", "g checkout -qb new/{0}"]
        steps += [f"{commit}; g tag -m a v2.{{0}}", f"g checkout -qb side{{0}}; {commit}; g checkout -q -; g merge -q --no-ff side{{0}}"]
        describe = [f"describe --always --dirty --long {it}" for it in ("", "--tags", "--tags --match 'v*'", "--tags --match 'docs-*'")]
        questions = [*describe, "rev-parse HEAD", "rev-parse --abbrev-ref HEAD", "rev-list --count HEAD", "log -1 --format=%ct"]
        script = "; ".join(f"echo got $(git {it})" for it in [*questions, "status --porcelain | head -1 | wc -l"])
        for case in range(12):
            history = [rng.choice(steps).format(it) for it in range(rng.randrange(14))] + [rng.choice([":", "touch new", "echo >>a"])]
            with self.subTest(seed=seed, history=history):
                self.new_directory()
                self.write({"requirements.txt": "", "a": ""})
                self.commit()
                self.git("; ".join(history))
                job = self.submit(*sh(script)) if case % 2 else self.client.submit(["sh", "-c", script], project=True)
                self.assertEqual(self.got(job), self.git(script).split()[1::2])

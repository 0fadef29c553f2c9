"""A project with a lock gets what its own tool installs. The real tools write the locks."""

import re

from project_helpers import RealToolsTest, backend, pyproject, sh


class Locks(RealToolsTest):
    def check(self, name, lock, manifest, text, *command):
        """`text` needs the package `NAMEbase`, and has `NAMEgpu` in its extra `gpu`. `command` locks it."""
        packages = [f"{name}{it}" for it in ("base", "gpu", "more")]
        for package in packages:
            self.index.add_wheel(package)
        # clearml/clearml#468: a requirements file won over the lock.
        self.write({manifest: text, "requirements.txt": "absent", ".gitignore": lock})
        self.by_hand(*command)
        for package in packages:
            self.index.add_wheel(package, "2.0")
        note = self.cluster.drigs("submit", "--dry-run", "--project", "--", "true").stderr
        self.assertRegex(note, f"built from {lock}.*, and not from requirements.txt")
        modules = " ".join(["app", *packages])
        # PDM installs all locked groups.
        default = "1.0 1.0 -" if name == "pdm" else "1.0 - -"
        self.assertEqual(self.versions(modules, "--setup", f"echo 1/0 | tee $VIRTUAL_ENV/lib/*/*/{name}base/data"), f"own {default}")

        self.write({"src/app/__init__.py": "VERSION = 'edited'"})
        script = f'test "$({name}base-prefix)" = "$VIRTUAL_ENV"; test ! -s $VIRTUAL_ENV/lib/*/*/{name}base/data'
        self.assertEqual(self.versions(modules, "--setup", script), f"edited {default}")
        self.assertNotRegex(self.logs(self.job), f"Install.*{name}base")
        self.assertEqual(self.versions(modules, "--extra", "gpu", "--with", f"{name}more"), "edited 1.0 1.0 2.0")

        self.write({manifest: text.replace(f"{name}base", f"{name}more")})
        self.assert_fails_once(f"from {lock}: .*the lock is out of date")
        self.write({manifest: text})

    def pdm_project(self, name):
        source = f"[[tool.pdm.source]]\nname = 'pypi'\nurl = '{self.url}'\nverify_ssl = false\n"
        extras = f"optional-dependencies.gpu = ['{name}gpu']\n"
        return pyproject(f"{name}base", more=extras + source + backend("pdm.backend", "pdm-backend"))

    def test_poetry(self):
        text = f"""[tool.poetry]
            name = 'app'
            version = '1'
            dependencies = {{python = '^3.8', poetrybase = '*', poetrygpu = {{version = '*', optional = true}}}}
            extras.gpu = ['poetrygpu']
            source = [{{name = 'own', url = '{self.url}'}}]
            {backend("poetry.core.masonry.api", "poetry-core")}"""
        self.check("poetry", "poetry.lock", "pyproject.toml", text, "tool", "run", "poetry", "lock")
        self.assert_fails_once("no such extra", "--extra", "gpus")
        self.assertEqual(self.versions("app poetrybase", "--project-file", "pyproject.toml"), "edited 2.0")
        # python-poetry/poetry#5928 and #3662: these settings, and the project's packages, changed where and whether Poetry ran.
        self.write({"poetry.toml": "virtualenvs = {create = false, in-project = true}"})
        self.finish(self.submit(*sh("poetry run python -c 'import poetrybase'; test ! -e .venv; ! python -c 'import poetry'")))

    def test_pdm(self):
        self.check("pdm", "pdm.lock", "pyproject.toml", self.pdm_project("pdm"), "tool", "run", "pdm[locked]", "lock", "-G", "gpu")
        self.assertRegex(self.cluster.error("submit", "--extra", "gpus", "--", "true"), "no extra `gpus`.*pdm lock -G :all")

    def test_a_pdm_lock_with_an_older_hash_keeps_its_versions(self):
        """pdm-project/pdm#1916 and #841: PDM computed another hash of the same file."""
        self.index.add_wheel("oldbase")
        self.write({"pyproject.toml": self.pdm_project("old")})
        self.by_hand("tool", "run", "pdm[locked]", "lock")
        self.index.add_wheel("oldbase", "2.0")
        self.write({"pdm.lock": re.sub(r'(content_hash = "sha256:)\w+', r"\g<1>0", (self.dir / "pdm.lock").read_text())})
        self.assertEqual(self.versions("app oldbase"), "own 1.0")
        # pdm-project/pdm#3199: an old lock passed the check whatever had changed.
        self.write({"pyproject.toml": self.pdm_project("old").replace("oldbase", "oldbase>1")})
        self.assert_fails_once("needs oldbase==2.0, so the lock is out of date")

    def test_a_poetry_project_needs_neither_a_package_nor_a_backend(self):
        text = "[tool.poetry]\nname = 'paper'\nversion = '1'\ndependencies.python = '^3.8'\n"
        self.write({"pyproject.toml": text + backend("poetry.core.masonry.api", "poetry-core")})
        self.by_hand("tool", "run", "poetry", "lock")
        for _ in range(2):
            self.assertEqual(self.versions("app"), "-")
            self.assertIn("without the project's own package", self.logs(self.job))
        self.assertNotRegex(self.logs(self.job), "Installing dependencies|Building")
        self.write({"pyproject.toml": text.replace("paper", "app")})
        self.assertEqual(self.versions("app"), "own")

    def test_pylock(self):
        command = ["tool", "run", "--from", "pdm[locked]", "env", "PDM_LOCK_FORMAT=pylock", "pdm", "lock", "-G", "gpu"]
        self.check("pep", "pylock.toml", "pyproject.toml", self.pdm_project("pep"), *command)
        self.assertIn("--extra takes gpu", self.cluster.error("submit", "--extra", "gpus", "--", "true"))

    def test_pipenv(self):
        self.write({"pyproject.toml": pyproject(more=backend("uv_build", "uv_build"))})
        text = f"[[source]]\nname = 'own'\nurl = '{self.url}'\nverify_ssl = false\n[packages]\npipbase = '*'\n[gpu]\npipgpu = '*'\n"
        self.check("pip", "Pipfile.lock", "Pipfile", text, "tool", "run", "pipenv", "lock")

    def test_uv(self):
        text = pyproject("uvbase", more="optional-dependencies.gpu = ['uvgpu']\n" + backend("uv_build", "uv_build"))
        self.check("uv", "uv.lock", "pyproject.toml", text, "lock")
        self.assertEqual(self.versions("uvbase", "--with", "uvbase>1,<3", "--setup", "uv run true"), "2.0")
        self.write({"pyproject.toml": text.replace(">=3.8", "<3.8")})
        self.assertIn("needs another Python version", self.start_failure(self.submit("--python", "3", "--", "true")))

"""Real editable installs by pip and uv: the submission warns, and its remedy makes the job import the uploaded copy."""

import re
import subprocess
import sys
import tempfile
from pathlib import Path

from cluster import ClusterTest
from drigs_testing import VENV

BACKENDS = {"setuptools": "setuptools.build_meta", "hatchling": "hatchling.build", "uv_build": "uv_build"}


class EditableInstalls(ClusterTest):
    options = {"controllers": 1, "workers": 1}

    def test_the_remedy_of_the_warning_works(self):
        # The worker sees this directory, as on a shared file system.
        top = Path(self.enterContext(tempfile.TemporaryDirectory()))
        python = top / "venv/bin/python"
        subprocess.run([sys.executable, "-m", "venv", "--without-pip", top / "venv"], check=True)
        # The build backends come from the test environment, so that the installs need no network.
        (site,) = top.glob("venv/lib/*/site-packages")
        (site / "tools.pth").write_text(str(next(VENV.glob("lib/*/site-packages"))))
        pip = [python, "-m", "pip", "install", "--quiet", "--no-index"]
        uv = [VENV / "bin/uv", "pip", "install", "--quiet", "--offline", "--no-cache", "--python", python]
        cases = [(pip, "setuptools", "src"), (pip, "setuptools", "."), (uv, "hatchling", "."), (uv, "uv_build", "src")]
        for index, (installer, backend, layout) in enumerate(cases):
            with self.subTest(backend=backend, layout=layout):
                name, project = f"package{index}", top / f"my project {index}"
                (project / layout / name).mkdir(parents=True)
                (project / layout / name / "__init__.py").touch()
                (project / "scripts").mkdir()
                (project / "scripts/train.py").write_text(f"import {name}; print({name}.__file__)")
                system = f'[build-system]\nrequires = ["{backend}"]\nbuild-backend = "{BACKENDS[backend]}"\n'
                (project / "pyproject.toml").write_text(f'[project]\nname = "{name}"\nversion = "1"\n{system}')
                subprocess.run([*installer, "--no-build-isolation", "--editable", project], check=True)
                command = ["--files", ".", "--", python, "scripts/train.py"]
                warning = self.cluster.drigs("submit", "--dry-run", *command, cwd=project).stderr
                (remedy,) = re.findall(r"is an editable install.*add -e (PYTHONPATH=\S+)", warning)
                done = self.cluster.drigs("run", "-e", remedy, *command, cwd=project)
                self.assertNotIn("editable", done.stderr)
                self.assertRegex(done.stdout, f"^/run/drigs-projects/.*/{name}/__init__.py")

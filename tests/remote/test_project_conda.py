"""`environment.yml` gets what conda would install on the worker. The tests use the real micromamba, pixi and pip."""

import json
from datetime import UTC, datetime

from drigs_testing import TOOLS
from project_helpers import RealToolsTest, on, setup_py, sh, tool

# Makes an environment of the machine's Python, so that the channel needs no large package.
PYTHON = f"""rm "$PREFIX/bin/python"
/usr/bin/python3 -m venv --without-pip "$PREFIX"
cp -a {TOOLS}/lib/python3*/site-packages/{{pip,pip-*}} "$PREFIX"/lib/python3*/site-packages
"""
SETTINGS = ["--env=PIP_TRUSTED_HOST=10.77.0.9", "--env=MAMBA_REMOTE_MAX_RETRIES=0"]


class CondaFiles(RealToolsTest):
    @classmethod
    def setUpClass(cls):
        super().setUpClass()
        cls.flags += SETTINGS
        cls.index.add_conda_package("pip")
        cls.index.add_conda_package("python", "3.11", more={"bin/.python-post-link.sh": PYTHON})
        for version, depends in (("1", []), ("2", ["__cuda >=12"]), ("3", ["__cuda >=13"])):
            cls.index.add_conda_package("flow", version, depends=depends)

    def write_file(self, *dependencies, name="environment.yml", **more):
        self.write({name: json.dumps({"channels": [f"{self.index.url}/conda"], "dependencies": dependencies, **more})})

    def add_gpu_worker(self, without=None):
        """Its driver supports CUDA 12.4."""
        worker = self.add_worker("--gpus", "fake-nvml:1xT4")
        self.addCleanup(self.cluster.drigs, "worker", "drain", worker.name, token=self.cluster.secret)
        if without:
            worker.kill()
            (worker.dir / "tools" / without).unlink()
            worker.start()
        return worker

    def flow(self, *flags):
        self.job = self.cluster.submit("--project", *flags, *sh("echo got $(flow)"))
        return self.got(self.job)[0]

    def test_the_workers_driver_chooses_the_build(self):
        """prefix-dev/pixi#2711: an imported file got CPU builds."""
        self.write_file("flow")
        gpu = on(self.add_gpu_worker(without="pixi"))
        for flags, version in (
            (["-G", "1"], "2"),
            ([], "2"),
            (["-e", "CONDA_OVERRIDE_CUDA=13.0"], "3"),
            (["-e", "CONDA_OVERRIDE_CUDA="], "1"),
        ):
            self.assertEqual(self.flow(*gpu, *flags), version, flags)

    def test_a_worker_with_only_pixi_downloads_micromamba_or_warns(self):
        self.write_file("flow")
        worker = self.add_gpu_worker(without="micromamba")
        (worker.dir / "config.toml").write_text(f"[mirrors]\n'https://conda.anaconda.org/conda-forge' = ['{self.index.url}/conda']")
        flags = [*on(worker), "-e", f"PIXI_HOME={worker.dir}"]
        self.assertEqual(self.flow(*flags), "2")
        self.assertIn("warning: this worker has no micromamba", self.logs(self.job))
        self.index.add_conda_package("micromamba", "2.9.0", more={"bin/micromamba": f'#!/bin/sh\nexec {tool("micromamba")} "$@"'})
        for _ in range(2):
            self.assertEqual(self.flow(*flags), "2")
            self.assertNotIn("has no micromamba", self.logs(self.job))
        self.assertEqual(self.index.downloads("micromamba"), [worker.host])

    def test_activation_keeps_the_jobs_variables(self):
        hooks = {"etc/conda/activate.d/a.sh": "export HOOK=$(hooked)", "etc/conda/env_vars.d/a.json": '{"PACKAGE": "p", "lower": "p"}'}
        self.index.add_conda_package("hooked", more=hooks)
        self.write_file("hooked", variables={"lower": 7, "OWN": "file"}, prefix="/home/author/env")
        for _ in range(2):
            job = self.submit("-e", "OWN=job", "-e", "HOME=/dev/null", *sh("echo got $HOOK $PACKAGE $lower $OWN"))
            self.assertEqual(self.got(job), ["1.0 p 7 job"])

    def test_the_pip_section_has_paths_from_its_file(self):
        """mamba-org/mamba#1894: `-r` and `-e` had paths from different directories. #1725: pip itself had to be listed."""
        self.index.add_wheel("listed")
        self.index.add_wheel("listed", "2.0", datetime(2025, 1, 1, tzinfo=UTC))
        self.write_file({"pip": ["-r more.txt", "-e .."]}, name="envs/a.yml")
        self.write({"envs/more.txt": "listed", "setup.py": setup_py()})
        for _ in range(2):
            self.assertEqual(self.versions("listed app", "--project-file", "envs/a.yml", "--resolve-at", "2024-06-01"), "1.0 own")

    def test_the_own_package_adds_dependencies_but_changes_no_version(self):
        for name, version in ("kept", "1.0"), ("kept", "2.0"), ("added", "1.0"):
            self.index.add_wheel(name, version)
        self.write_file({"pip": ["kept==1.0"]})
        for needed, versions, warns in (("kept", "own 1.0 1.0", False), ("kept>=2", "own 1.0 -", True)):
            self.write({"setup.py": setup_py(needed, "added")})
            self.assertEqual(self.versions("app kept added"), versions, self.logs(self.job))
            self.assertEqual("the job runs without" in self.logs(self.job), warns)

    def test_a_later_job_imports_its_own_copy_of_the_package(self):
        """Without `src`, setuptools writes the project's path into a module, which gets bytecode during the build."""
        self.write_file("pip")
        self.write({"setup.py": "from setuptools import setup\nsetup(name='flat', packages=['flat'])", "flat/__init__.py": ""})
        for _ in range(3):
            self.finish(self.submit(*sh("""test "$(python -Ic 'import flat; print(*flat.__path__)')" -ef flat""")))

    def test_parallel_builds_share_an_empty_cache(self):
        """mamba-org/mamba#3602 and #1104: they damaged each other's downloads."""
        self.index.add_conda_package("shared")
        jobs = []
        with self.index.stalled("shared"):
            for limit in range(2, 5):
                self.write_file(f"shared<{limit}")
                jobs.append(self.submit(*sh("echo got $(shared)")))
        self.assertEqual([self.got(job) for job in jobs], [["1.0"]] * 3)
        self.assertEqual(len(self.index.downloads("shared")), 1)

    def test_a_fault_of_the_project_is_tried_once(self):
        for dependency, headline in (
            ("absent", "conda packages cannot all be installed"),
            ("flow>>=[1", "conda packages cannot all be installed"),
            ({"pip": "flow"}, "must be a list"),
            ({"pip": ["absent"]}, "pip install` failed"),
            ({"pip": ["--absent"]}, "pip install` failed"),
        ):
            with self.subTest(dependency):
                self.write_file(dependency)
                self.assert_fails_once(headline)
        self.write_file("flow")
        self.assert_fails_once("newer than --resolve-at", "--resolve-at", "2020-01-01")
        self.write_file("flow", channels=[f"{self.index.url}/absent"])
        self.assert_fails_once("a channel does not exist")

    def test_a_fault_of_the_worker_is_tried_again(self):
        self.addCleanup(setattr, self.index, "is_up", True)
        self.index.add_conda_package("unreachable")
        self.index.add_conda_package("future", depends=["__cuda >=99"])
        for package, is_up, cause in (("future", True, "GPU driver"), ("unreachable", False, "cannot reach")):
            self.index.is_up = is_up
            self.write_file(package)
            job = self.cluster.submit("--project", *self.flags, "--", "true")
            self.assertIn(cause, self.start_failure(job), self.logs(job))
            self.assertGreater(self.tasks(job)[0]["attempt"], 1)

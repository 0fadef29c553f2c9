"""Neither the cutoff, the cache nor a step that DRIGS adds gives a job other versions than the README's command."""

from datetime import UTC, datetime

from project_helpers import RealToolsTest, pyproject, setup_py

#: Builds the module `kernels`, whose `VERSION` is that of the `torch` that its build imported.
KERNELS = """import pathlib, setuptools, torch
pathlib.Path("kernels.py").write_text(f"VERSION = {torch.VERSION!r}")
setuptools.setup(name="kernels", version="1", py_modules=["kernels"], options={"build": {"force": True}})
"""
ADVICE = ["--with", "torch", "-e", "UV_NO_BUILD_ISOLATION=1"]


class Pins(RealToolsTest):
    @classmethod
    def setUpClass(cls):
        super().setUpClass()
        for version in "1.0", "2.0", "3.0":
            cls.index.add_wheel("torch", version)
            cls.index.add_wheel("vision", version, requires=[f"torch=={version}"])
        cls.index.add_wheel("dated")
        cls.index.add_wheel("dated", "2.0", datetime(2999, 1, 1, tzinfo=UTC))
        cls.extra = cls.cluster.enter_context(type(cls.index)())
        cls.extra.add_wheel("torch", "1.0+cu118", published=None)
        cls.option = f"--extra-index-url {cls.extra.url}/simple\n"

    def test_only_packages_without_upload_times_are_exempt_from_the_cutoff(self):
        """astral-sh/uv#16846 and pytorch/pytorch#178980: the cutoff hid the files of PyTorch's index."""
        before = self.index.downloads("torch")
        self.write({"requirements.txt": "-r more/a.txt\ndated", "more/a.txt": self.option + "torch==1.0"})
        self.assertEqual(self.versions("torch dated", "-e", "UV_NO_CACHE=1"), "1.0+cu118 1.0")
        self.assertIn("--resolve-at is ignored for torch\n", self.logs(self.job))
        self.assertEqual(self.index.downloads("torch"), before)
        self.write({"more/a.txt": self.option + "torch"})
        self.assertEqual(self.versions("torch dated"), "3.0 1.0")

    def test_an_index_without_any_upload_times(self):
        """astral-sh/uv#10394 and #18847: Azure's and Nexus's indexes have none."""
        for link in range(9):
            self.index.add_wheel(f"link{link}", published=None, requires=[f"link{link - 1}"] if link else [])
        self.write({"pyproject.toml": pyproject("link8", more="[tool.uv]\npackage = false")})
        self.assertEqual(self.versions("link0", "--setup", "uv run true"), "1.0")

    def test_an_extension_is_built_against_the_version_that_the_job_gets(self):
        """ovg-project/kvcached#4 and apache/tvm-ffi#644: a build, or a cached one, for another PyTorch has undefined symbols."""
        self.write({"kernels-1/setup.py": KERNELS})
        self.cluster.run("tar", "czf", self.worker.dir / "scratch/kernels-1.tar.gz", "kernels-1")
        kernels = "kernels @ file:///var/tmp/kernels-1.tar.gz"
        for files, flags, expected in [
            ({"requirements.txt": f"{self.option}torch[a]==1.0\n{kernels}"}, [], "1.0+cu118"),
            ({"requirements.txt": f"vision==2.0\n{kernels}"}, [], "2.0"),
            ({"requirements.txt": "torch==2.0"}, ["--with", kernels], "2.0"),
            ({"requirements.txt": f"torch==1.0\n{kernels}"}, ["--with", "torch==2.0"], "2.0"),
            ({"setup.py": setup_py("torch<2", kernels)}, [], "1.0"),
        ]:
            with self.subTest(files):
                self.new_directory()
                self.write(files)
                self.assertEqual(self.versions("torch kernels", *ADVICE, *flags), f"{expected} {expected}")
        self.new_directory()
        setup = f"uv pip install --no-build-isolation '{kernels}'"
        for version in "2.0", "3.0":
            self.assertEqual(self.versions("kernels", "--with", f"torch=={version},setuptools,wheel", "--setup", setup), version)

    def test_an_extension_is_built_against_the_locked_version(self):
        metadata = "[tool.uv]\nsources.kernels.path = 'lib'\ndependency-metadata = [{name = 'kernels', version = '1'}]"
        self.write({"lib/setup.py": KERNELS, "pyproject.toml": pyproject("vision==1.0", "kernels", more=metadata)})
        self.by_hand("lock")
        self.assertEqual(self.versions("torch kernels", *ADVICE), "1.0 1.0")

    def test_the_own_package_adds_its_dependencies_and_keeps_the_pins(self):
        for pins, expected in ("torch==1.0", "1.0"), ("vision==1.0", "1.0"), ("torch", "2.0"):
            with self.subTest(pins):
                self.write({"requirements.txt": pins, "setup.py": setup_py("torch==2.0", "dated")})
                for _ in range(2):
                    self.assertEqual(self.versions("app torch dated"), f"own {expected} 1.0")
                    self.assertEqual("whose versions are kept" in self.logs(self.job), expected == "1.0")

    def test_a_second_job_does_not_run_setup_py(self):
        runs = self.worker.dir / "scratch/runs"
        for files in {}, {"requirements.txt": "torch<2"}, {"requirements.txt": "torch<2\n-e ."}:
            with self.subTest(files):
                self.write({"setup.py": "open('/var/tmp/runs', 'w')\n" + setup_py("vision<2"), **files})
                for is_first in True, False:
                    runs.unlink(missing_ok=True)
                    self.assertEqual(self.versions("app torch vision"), "own 1.0 1.0")
                    self.assertEqual(runs.exists(), is_first, self.logs(self.job))

    def test_a_project_without_dependencies_runs_without_an_index(self):
        self.write({"pyproject.toml": pyproject()})
        self.job = self.cluster.submit("--project", "-e", "UV_DEFAULT_INDEX=http://127.0.0.1:1", "--", "true")
        self.finish(self.job)
        self.assertIn("without the project's own package", self.logs(self.job))
        self.assertNotIn("retries", self.logs(self.job))

    def test_a_file_that_fails_by_hand_is_explained_once(self):
        for text, hint in [
            ("torch @ file:///home/conda/feedstock_root/torch_1/work", "pip list --format=freeze"),
            ("torch=1.0=py_0", "conda's syntax"),
            ("_libgcc_mutex=0.1=main", "conda's syntax"),
            ("-r absent.txt", "not in the upload"),
            ("torch 1.0", "syntax error"),
        ]:
            with self.subTest(text):
                self.write({"requirements.txt": text})
                self.assert_fails_once(hint)
        self.write({"setup.py": "open('../common/a.c')"})
        self.assert_fails_once("above its directory", "--project-file", "setup.py")

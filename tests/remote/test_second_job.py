"""A user's second job on a worker repeats no work of the first, and still gets exactly what its own files describe."""

import os
import random
from pathlib import Path

from drigs_testing import wait_for
from project_helpers import ProjectTest, RealToolsTest, backend, on, pyproject, sh, until_exists

IMPORT = """import sys
compiled = []
sys.addaudithook(lambda event, args: event == "compile" and compiled.append(args[1]))
import {0}
assert {0}.f.__code__.co_filename == {0}.__file__
print("got", {0}.f(), "compiled" if {0}.__file__ in compiled else "cached")
"""
HOOKED = """from importlib.machinery import SourceFileLoader as Loader
Loader.source_to_code = lambda self, data, path: compile(data.replace(b"return 1", b"return 9"), path, "exec")
import main
"""
# Each compilation gets a number of its own.
SETUP = """import os, time, setuptools
macros = [("STAMP", time.time_ns() % 10**9), ("SCALE", os.environ.get("SCALE", "1")), ("EXTRA", int(os.path.exists("extra")))]
extension = setuptools.Extension("app.native", ["native.c"], define_macros=macros)
setuptools.setup(name="app", version="1", package_dir={"": "src"}, packages=["app"], ext_modules=[extension])
"""
EXTENSION = {
    "setup.py": SETUP,
    "native.c": '#include "include/value.h"\nint value() { return VALUE * SCALE + EXTRA; }\nint stamp() { return STAMP; }\n',
    "include/value.h": "#define VALUE 10\n",
    "main.py": """import app, ctypes, glob
(path,) = glob.glob(app.__path__[0] + "/native*.so")
print("got", ctypes.CDLL(path).stamp(), ctypes.CDLL(path).value(), app.VERSION, flush=True)
open(path, "a").write("changed")
assert open(path, "rb").read().count(b"changed") == 1
""",
}


class Caches(ProjectTest):
    @classmethod
    def setUpClass(cls):
        super().setUpClass()
        cls.mounting, cls.copying = cls.add_worker(per_user=True), cls.add_worker("--user-cache-size", "1M", can_mount=False)

    def run_on(self, worker, script, *flags, **options):
        return self.got(self.cluster.submit(*on(worker), *flags, *sh(script), **options))

    def test_bytecode_is_reused_only_for_the_same_source(self):
        """python/cpython#75953: a change of the same size and second was missed. spec-kitty/spec-kitty#4529: truncated bytecode."""
        self.write_requirements("coded", more={"coded/__init__.py": "def f(): return 1 if __debug__ else 0"})
        self.write({"main.py": IMPORT.format("coded"), "hooked.py": HOOKED})
        patch = "f=$(echo $VIRTUAL_ENV/lib/*/*/coded/__init__.py); cp -p $f old; sed -i s/1/2/ $f; touch -r old $f"
        truncate = "truncate -s -3 $(dirname $UV_PYTHON_INSTALL_DIR)/bytecode/*/*"
        for worker in self.mounting, self.copying:
            for script, expected in [
                (f"python -B main.py; python main.py; {patch}; python main.py", ["1 compiled", "1 compiled", "2 compiled"]),
                ("python main.py; python -O main.py; python hooked.py", ["1 cached", "0 compiled", "9 compiled"]),
                ("python main.py; PYTHONPYCACHEPREFIX=own python main.py; test -d own", ["1 cached", "1 compiled"]),
                (f"{truncate}; python main.py; python main.py", ["1 compiled", "1 cached"]),
            ]:
                self.assertEqual(self.run_on(worker, script, "--project"), expected, script)

    def test_jobs_with_the_same_dependencies_have_the_same_path(self):
        self.write_requirements("placed")
        report = "test ! -e $VIRTUAL_ENV/mine; touch $VIRTUAL_ENV/mine; echo got $(placed-prefix)"
        for worker in self.mounting, self.copying:
            running = self.cluster.submit("--project", *on(worker), *sh(f"{report}; {until_exists('placed')}; python main.py"))
            self.wait_for_log(running, "got ")
            (beside,) = self.run_on(worker, report, "--project")
            (worker.dir / "scratch/placed").touch()
            first, version = self.got(running)
            self.assertEqual((version, beside == first), ("1.0", worker is self.mounting))
            self.assertEqual(self.run_on(worker, report, "--project"), [first])
            self.assertEqual(list((worker.data / "at").iterdir()), [])

    def test_a_task_takes_over_the_packages_of_an_earlier_one_without_its_changes(self):
        self.write_requirements("passed")
        script = "python main.py; mkdir $VIRTUAL_ENV/mine; echo 'VERSION = 0' | tee -a $VIRTUAL_ENV/lib/*/*/passed/__init__.py"
        for worker, version in (self.copying, "1.0"), (self.mounting, "2.0"), (self.mounting, "3.0"):
            self.index.add_wheel("passed", version)
            job = self.cluster.submit("--project", "-a", "0-3%1", *on(worker), *sh(script))
            self.assertEqual(self.got(job), [version] * 4)
            self.assertNotIn("Resolved", self.logs(f"{job}.3"))

    def test_compiler_caches_belong_to_one_user_who_can_choose_others(self):
        dirs = "$TORCHINDUCTOR_CACHE_DIR $JAX_COMPILATION_CACHE_DIR $TMPDIR/torchinductor_$USER"
        count = f"echo got $(for it in {dirs}; do mkdir -p $it; echo >>$it/n; wc -l <$it/n; done)"
        self.assertEqual([self.run_on(self.mounting, count) for _ in "12"], [["1 1 1"], ["2 2 2"]])
        (anns,) = self.run_on(self.mounting, "echo got $TORCHINDUCTOR_CACHE_DIR")
        self.assertEqual(self.run_on(self.mounting, f"test ! -r {anns}/n; {count}", token=self.bob), ["1 1 1"])
        script = "echo got $TORCHINDUCTOR_CACHE_DIR $VLLM_CACHE_ROOT $TRITON_HOME $CUDA_CACHE_PATH $APPTAINER_BINDPATH"
        self.assertEqual(self.run_on(self.mounting, script, "-e", "TORCHINDUCTOR_CACHE_DIR=/mine"), ["/mine"])

    def test_a_killed_job_loses_only_what_it_has_compiled_itself(self):
        """pytorch/pytorch#189245: the lock of a killed job blocked all later ones."""
        with self.as_admin():
            worker, token = self.mounting, self.cluster.token("cay")
        write = "mkdir -p $TORCHINDUCTOR_CACHE_DIR; cd $TORCHINDUCTOR_CACHE_DIR; echo got $(ls); touch "
        self.run_on(worker, f"{write} finished", token=token)
        self.finish(self.cluster.submit(*on(worker), *sh(f"{write} failed; exit 1"), token=token), "FAILED")
        self.finish(self.cluster.submit(*on(worker), *sh(f"{write} crashed; kill -9 $$"), token=token), "FAILED")
        cancelled = self.cluster.submit(*on(worker), *sh(f"{write} cancelled; echo ready; sleep 100"), token=token)
        wait_for("the job", lambda: "ready" in self.logs(cancelled))
        beside = self.cluster.submit(*on(worker), *sh(f"{write} beside; {until_exists('cancelled')}; test -e beside"), token=token)
        wait_for("the other job", lambda: "got" in self.logs(beside))
        self.cluster.drigs("cancel", cancelled, token=token)
        self.finish(cancelled, "CANCELLED")
        (worker.dir / "scratch/cancelled").touch()
        self.finish(beside)
        self.assertEqual(self.run_on(worker, f"{write} last", token=token), ["failed finished"])

    def test_compiler_caches_are_evicted_but_never_under_a_job(self):
        """sgl-project/sglang#34231: a cache was emptied while another job compiled."""
        worker, kernel = self.copying, "$TORCHINDUCTOR_CACHE_DIR/kernel"
        fill = f"mkdir -p $TORCHINDUCTOR_CACHE_DIR; head -c 2M /dev/zero >{kernel}; echo got {kernel}"
        (bobs,) = self.run_on(worker, fill, token=self.bob)
        running = self.cluster.submit(*on(worker), *sh(f"{fill}; {until_exists('evicted')}; test -s {kernel}"))
        self.wait_for_log(running, "got ")
        for lock in Path(bobs).parents[2].glob("*.lock"):
            os.utime(lock, (0, 0))
        self.evict_now(worker)
        wait_for("the eviction", lambda: not Path(bobs).exists())
        (worker.dir / "scratch/evicted").touch()
        self.finish(running)


class Extensions(RealToolsTest):
    def result(self, *flags, command="python main.py"):
        """Returns the number of the extension's compilation, its value, and the version of the Python code."""
        self.job = self.submit(*flags, *sh(command))
        (line,) = set(self.got(self.job))
        return line.split()

    def test_an_extension_is_built_again_exactly_if_an_input_has_changed(self):
        """astral-sh/uv#7398, #12399 and #17360: a changed source was not built. #16850: nor was it for another PyTorch."""
        self.index.add_wheel("base")
        self.write({**EXTENSION, "requirements.txt": "base"})
        changes = ["nothing", "python", "header", "variable", "new file", "dependency", "--rebuild"]
        random.Random(os.environ.get("DRIGS_TEST_SEED", "1")).shuffle(changes)
        stamp, value, scale, extra, version = self.result("-e", "SCALE=1", "-a", "0-1")[0], 10, 1, 0, "own"
        for change in changes:
            match change:
                case "python":
                    self.write({"src/app/__init__.py": f"VERSION = {(version := 'new')!r}"})
                case "header":
                    self.write({"include/value.h": f"#define VALUE {(value := 20)}\n"})
                case "variable":
                    scale = 3
                case "new file":
                    self.write({"extra": str(extra := 1)})
                case "dependency":
                    self.index.add_wheel("base", "2.0")
            flags = ["-e", f"SCALE={scale}", *[it for it in [change] if it == "--rebuild"]]
            before, (stamp, *rest) = stamp, self.result(*flags)
            expected = change in ("nothing", "python"), [str(value * scale + extra), version]
            self.assertEqual((stamp == before, rest), expected, f"{change} of {changes}\n{self.logs(self.job)}")

    def test_each_way_to_install_an_extension_builds_it_once(self):
        """astral-sh/uv#13592 and #17897: a cached editable package lacked the files that its build writes."""
        locked = pyproject(more=backend("setuptools.build_meta", "setuptools"))
        for files in {}, {"requirements.txt": "-e ."}, {"requirements.txt": "."}, {"pyproject.toml": locked}:
            with self.subTest(files):
                self.new_directory()
                self.write({**EXTENSION, **files})
                command = "python main.py"
                if "pyproject.toml" in files:
                    self.by_hand("lock")
                    command = "uv run main.py"
                self.assertEqual(self.result(command=command), self.result("-a", "0-1%1", command=command), self.logs(self.job))

    def test_a_new_tag_matters_only_to_a_build_that_asks_git(self):
        version = "__import__('subprocess').check_output(['git', 'describe', '--tags'], text=True).strip()"
        script = "import importlib.metadata as it; VERSION = it.version('app')"
        for setup, expected in (SETUP, (True, "1")), (SETUP.replace('version="1"', f"version={version}"), (False, "2")):
            self.new_directory()
            self.write({**EXTENSION, "setup.py": setup, "src/app/__init__.py": script})
            results = []
            for tag in "12":
                self.write({"notes": tag})
                self.cluster.run("git", "tag", tag, self.commit())
                results.append(self.result())
            (first, _, _), (second, _, got) = results
            self.assertEqual((first == second, got), expected)

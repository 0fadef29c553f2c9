"""The cache of `.ci/run` and its division of the Rust tests, with the real Cargo and a small package."""

import functools
import json
import os
import re
import shutil
import subprocess
import sys
import tempfile
import unittest
from pathlib import Path

from drigs_testing import ROOT, TIMEOUT

sys.path.insert(0, str(ROOT / ".ci"))
import rust_tests
from job_queue import JobError
from plan import reject_warnings

REGISTRY = {
    "dep/.cargo-checksum.json": '{"files": {}}',
    "dep/Cargo.toml": '[package]\nname = "dep"\nversion = "1.0.0"\nedition = "2021"\n[features]\nmore = []',
    "dep/build.rs": 'fn main() { std::fs::write(std::env::var("OUT_DIR").unwrap() + "/n.rs", "pub const N: u8 = 1;").unwrap() }',
    "dep/src/lib.rs": 'include!(concat!(env!("OUT_DIR"), "/n.rs"));',
}
# As in the workspace, where dependencies are the same in every build.
PROFILE = '[profile.dev]\ndebug = false\npackage."*".codegen-units = 1'
PACKAGE = {
    "Cargo.toml": f'[package]\nname = "app"\nversion = "1.0.0"\nedition = "2021"\n[dependencies]\ndep = "1"\n{PROFILE}',
    "src/main.rs": 'fn main() { print!("first {}", dep::N) }',
}
TESTS = {
    "src/lib.rs": '//! ```\n//! std::fs::write("doctest-ran", "").unwrap();\n//! ```\n#[test] fn unit() {}',
    "tests/it.rs": """mod cli { #[test] fn a() {} #[test] fn ab() {} }
        mod other { mod cli { #[test] fn a() { assert!(std::env::var("CARGO_MANIFEST_DIR").is_ok()) } } }""",
}


def compilations(*selection: str) -> dict[int, str]:
    """Returns the package and features of each compilation in `cargo test`, by a hash of all its inputs."""
    # `cargo tree` does not show which features a dependency has in macros, and which in the programs.
    command = ["cargo", "test", "--locked", "-Zunstable-options", "--unit-graph", *selection]
    units = json.loads(subprocess.check_output(command, cwd=ROOT, env={**os.environ, "RUSTC_BOOTSTRAP": "1"}))["units"]

    @functools.cache
    def digest(index: int) -> int:
        used = frozenset(digest(it["index"]) for it in units[index]["dependencies"])
        return hash((json.dumps({**units[index], "dependencies": None}), used))

    return {digest(index): f"{unit['pkg_id']} {unit['features']}" for index, unit in enumerate(units)}


class FeaturesTest(unittest.TestCase):
    def test_one_crates_tests_use_the_dependencies_that_all_tests_do(self) -> None:
        workspace = compilations("--workspace")
        internal = [f"drigs-{it.parent.name}" for it in ROOT.glob("src/*/Cargo.toml")]
        for crate in ["drigs", "core-sim", "sim-tests", "chaos-tests", *internal]:
            with self.subTest(crate):
                again = [name for key, name in compilations("-p", crate).items() if key not in workspace and f"#{crate}@" not in name]
                self.assertEqual(again, [], "add the workspace's features of the lowest of these to tests/features/Cargo.toml")


class CargoTest(unittest.TestCase):
    def setUp(self) -> None:
        self.dir = Path(self.enterContext(tempfile.TemporaryDirectory()))
        self.env = {**os.environ, "DRIGS_CI_CACHE": str(self.dir / "cache"), "CARGO_HOME": str(self.dir / "home")}
        for name in ("CARGO_TARGET_DIR", "CARGO_INCREMENTAL", "CARGO_PROFILE_DEV_CODEGEN_UNITS", "CARGO_PROFILE_DEV_DEBUG"):
            self.env.pop(name, None)
        self.dir.chmod(0o755)
        sources = f'[source.crates-io]\nreplace-with = "local"\n[source.local]\ndirectory = "{self.write("registry", REGISTRY)}"'
        self.write("home", {"config.toml": sources})

    def write(self, name: str, files: dict[str, str]) -> Path:
        for path, text in files.items():
            (file := self.dir / name / path).parent.mkdir(parents=True, exist_ok=True)
            file.write_text(text)
            # Cargo would take any artifact of such an old file for current.
            os.utime(file, (1e9, 1e9))
        return self.dir / name

    def call(self, directory: Path, *command: str | Path, code: int = 0, **env: str) -> str:
        done = subprocess.run(command, cwd=directory, env={**self.env, **env}, capture_output=True, text=True, timeout=TIMEOUT, check=False)
        self.assertEqual(done.returncode, code, done.stdout + done.stderr)
        return done.stdout + done.stderr

    def clone(self, name: str, files: dict[str, str]) -> Path:
        directory = self.write(name, {".gitignore": "/target", **files})
        shutil.copytree(ROOT / ".ci", directory / ".ci", ignore=shutil.ignore_patterns("js", "__pycache__"))
        self.call(directory, "git", "init", "-q")
        self.call(directory, "cargo", "generate-lockfile")
        return directory

    def in_ci(self, directory: Path, script: str, code: int = 0, **env: str) -> str:
        return self.call(directory, "bash", "-ec", f'source .ci/common.sh; cd "$DRIGS_CI_SOURCES"; {script}', code=code, **env)

    def compiled(self, name: str, files: dict[str, str]) -> set[str]:
        """Builds the tests in a new clone, and returns the crates that were compiled."""
        output = self.in_ci(self.clone(name, files), "cargo test --no-run -v")
        shutil.rmtree(self.dir / name)
        return set(re.findall(r"--crate-name (\w+)", output))

    def test_new_clone_compiles_only_what_has_changed(self) -> None:
        files = PACKAGE | TESTS
        self.assertEqual(self.compiled("first", files), {"build_script_build", "dep", "app", "it"})
        self.assertEqual(self.compiled("same", files | {"README.md": "text"}), set())
        self.assertEqual(self.compiled("test", files | {"tests/it.rs": "#[test] fn other() {}"}), {"it"})
        self.assertEqual(self.compiled("library", files | {"src/lib.rs": ""}), {"app", "it"})

    def test_build_of_the_edit_loop_is_reused_and_gives_a_new_clone_its_dependencies(self) -> None:
        edited = self.clone("edited", PACKAGE | TESTS)
        self.call(edited, "cargo", "test", "--no-run")
        self.assertNotIn("Compiling", self.in_ci(edited, ".ci/time-crates cargo test --locked --no-run"))
        self.assertNotIn("Compiling", self.call(edited, "cargo", "test", "--no-run"))
        self.assertEqual(self.compiled("new", PACKAGE | TESTS), {"app", "it"})

    @unittest.skipUnless(os.geteuid() == 0, "needs root")
    def test_build_that_other_users_cannot_reach_is_not_used(self) -> None:
        clone = self.clone("private/clone", PACKAGE | {"target/debug/deps/app": ""})
        self.assertEqual(self.in_ci(clone, "pwd"), f"{clone}\n")
        clone.parent.chmod(0o700)
        self.assertRegex(self.in_ci(clone, "pwd"), "/build-1/drigs\nother users cannot enter")

    def test_warnings_fail_even_if_clippy_reuses_its_results(self) -> None:
        clone = self.clone("clone", PACKAGE)
        self.assertEqual(reject_warnings(self.call(clone, "cargo", "clippy")), [])
        (clone / "src/main.rs").write_text("fn main() { let unused = 1; }")
        for flags in (["--message-format=short"], []):
            with self.assertRaisesRegex(JobError, "generated 1 warning"):
                reject_warnings(self.call(clone, "cargo", "clippy", *flags))

    def test_seed_follows_only_the_code(self) -> None:
        clone = self.clone("clone", PACKAGE | TESTS | {"src/deleted.rs": ""})

        def seed(files: dict[str, str]) -> int:
            return int(self.in_ci(self.write("clone", files), "echo $DRIGS_TEST_SEED", DRIGS_TEST_SEED="", DRIGS_CI_CACHE=""))

        first = seed({"src/main.rs": "fn main() {}"})
        self.call(clone, "git", "add", "src")
        (clone / "src/deleted.rs").unlink()
        self.assertEqual(seed({"README.md": "text", "src/main.rs": "/// Starts.\nfn main() { // nothing\n}"}), first)
        self.assertNotEqual(seed({"src/main.rs": "fn main() { main() }"}), first)

    def test_old_file_with_other_contents_is_compiled(self) -> None:
        for word in ("first", "other", "first"):
            clone = self.clone(word, {**PACKAGE, "src/main.rs": PACKAGE["src/main.rs"].replace("first", word)})
            self.assertEqual(self.in_ci(clone, "cargo run -q"), f"{word} 1")
            shutil.rmtree(clone)

    def test_copy_has_exactly_the_files_of_the_checkout(self) -> None:
        first = self.clone("first", PACKAGE | {"a/b": "", "c": "", "d": "", "gone/file": "", "target/ignored": ""})
        (first / "link").symlink_to("a")
        second = self.clone("second", PACKAGE | {"a": "file", "c/b": "", "d": "", "link/b": "directory"})
        (second / "d").chmod(0o755)
        for clone in (first, second, first):
            self.in_ci(clone, f"diff -r --no-dereference -x .git -x target . {clone}; [ ! -e target/ignored ]")
            self.assertEqual(self.in_ci(clone, "stat -c %a d"), self.call(clone, "stat", "-c", "%a", "d"))

    def test_concurrent_runs_get_their_own_copies(self) -> None:
        clone = self.clone("clone", PACKAGE)
        inner = f"cd {clone}; bash -c 'source .ci/common.sh; echo $DRIGS_CI_SOURCES'"
        copies = [f"{self.dir}/cache/build-{number}/drigs" for number in (1, 2)]
        self.assertEqual(self.in_ci(clone, f"pwd; {inner}").split(), copies)
        self.assertEqual(self.in_ci(clone, "pwd").split(), copies[:1])
        self.assertEqual(self.in_ci(clone, "pwd", DRIGS_CI_CACHE="").split(), [str(clone)])

    def test_only_a_large_target_is_deleted(self) -> None:
        clone, copy = self.clone("clone", PACKAGE), self.dir / "copy"
        self.write("copy", {"target/debug/app": "x" * 100_000})
        for limit, is_kept in ((200_000, True), (50_000, False)):
            self.call(clone, ".ci/copy-sources", copy, f"--max-target-bytes={limit}")
            self.assertEqual((copy / "target/debug/app").exists(), is_kept)
        self.assertIn("not an earlier copy", self.call(clone, ".ci/copy-sources", self.dir / "home", code=2))

    def test_time_of_each_crate_is_printed(self) -> None:
        clone = self.clone("clone", PACKAGE | TESTS)
        names = re.findall(r"^ +\d+  (.+)$", self.in_ci(clone, ".ci/time-crates cargo test --no-run"), re.MULTILINE)
        self.assertLessEqual({"dep", "dep/build_script_build", "app", "app (tests)", "app/it (tests)", "total"}, set(names))
        (clone / "src/main.rs").write_text("fn")
        self.assertIn("expected", self.in_ci(clone, ".ci/time-crates cargo build", code=101))

    def test_each_test_is_in_one_part(self) -> None:
        package, record = self.write("package", PACKAGE | TESTS), self.dir / "record"
        os.chdir(package)
        self.addCleanup(os.chdir, ROOT)
        self.call(package, "cargo", "test", **rust_tests.recording_env(record))
        self.assertTrue((package / "doctest-ran").exists())
        parts = rust_tests.parts(record)
        self.assertEqual(
            {it.name: it.tests for it in parts}, {"app": ["unit"], "it/cli": ["cli::a", "cli::ab"], "it/other": ["other::cli::a"]}
        )
        for part in parts:
            part.check(self.call(part.cwd, *part.command(1), **part.env))
        with self.assertRaisesRegex(JobError, "ran 1 of 2 tests"):
            parts[1].check(self.call(package, *parts[2].command(1), **parts[2].env))

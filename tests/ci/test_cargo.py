"""The cache of `.ci/run` and its division of the Rust tests, with the real Cargo and a small package."""

import os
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

REGISTRY = {
    "dep/.cargo-checksum.json": '{"files": {}}',
    "dep/Cargo.toml": '[package]\nname = "dep"\nversion = "1.0.0"\nedition = "2021"\n[features]\nmore = []',
    "dep/build.rs": 'fn main() { std::fs::write(std::env::var("OUT_DIR").unwrap() + "/n.rs", "pub const N: u8 = 1;").unwrap() }',
    "dep/src/lib.rs": 'include!(concat!(env!("OUT_DIR"), "/n.rs"));',
}
PACKAGE = {
    "Cargo.toml": '[package]\nname = "app"\nversion = "1.0.0"\nedition = "2021"\n[dependencies]\ndep = "1"',
    "src/main.rs": 'fn main() { print!("first {}", dep::N) }',
}
TESTS = {
    "src/lib.rs": '//! ```\n//! std::fs::write("doctest-ran", "").unwrap();\n//! ```\n#[test] fn unit() {}',
    "tests/it.rs": """mod cli { #[test] fn a() {} #[test] fn ab() {} }
        mod other { mod cli { #[test] fn a() { assert!(std::env::var("CARGO_MANIFEST_DIR").is_ok()) } } }""",
}


class CargoTest(unittest.TestCase):
    def setUp(self) -> None:
        self.dir = Path(self.enterContext(tempfile.TemporaryDirectory()))
        self.archive = self.dir / "cache/cargo/build.tar"
        self.env = {
            **os.environ,
            "DRIGS_CI_CACHE": str(self.dir / "cache"),
            "CARGO_TARGET_DIR": "target",
            "CARGO_HOME": str(self.dir / "home"),
        }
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

    def build(self, directory: Path, *flags: str, code: int = 0, **env: str) -> str:
        return self.call(directory, ROOT / ".ci/cache", "run", "build", "cargo", "build", *flags, code=code, **env)

    def test_other_checkout_reuses_only_the_dependencies(self) -> None:
        self.assertIn("saved 3 units", self.build(first := self.write("first", PACKAGE)))
        second = self.write("second", {**PACKAGE, "src/main.rs": PACKAGE["src/main.rs"].replace("first", "second")})
        shutil.copy(first / "Cargo.lock", second)
        shutil.rmtree(first)
        self.assertNotRegex(self.build(second), "Compiling dep|saved")
        self.assertEqual(self.call(second, second / "target/debug/app"), "second 1")

    def test_unused_units_are_dropped(self) -> None:
        package = self.write("package", PACKAGE)
        self.call(package, "cargo", "build")
        self.call(package, "cargo", "build", "--features=dep/more")
        self.assertIn("saved 6 units", self.call(package, ROOT / ".ci/cache", "seed", "build", "target"))
        self.assertIn("saved 3 units", self.build(package))

    def test_damaged_entry_is_replaced(self) -> None:
        self.build(package := self.write("package", PACKAGE))
        os.truncate(self.archive, self.archive.stat().st_size // 2)
        shutil.rmtree(package / "target")
        self.assertRegex(self.build(package), "(?s)cannot restore.*saved 3 units")

    def test_nothing_is_saved_after_a_failure_or_without_a_cache(self) -> None:
        self.assertIn("expected", self.build(self.write("package", {**PACKAGE, "src/main.rs": "fn"}), code=101))
        self.assertNotIn("cache:", self.build(self.write("other", PACKAGE), DRIGS_CI_CACHE=""))
        self.assertFalse(self.archive.exists())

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

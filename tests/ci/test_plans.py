"""Which jobs `.ci/run` and `.ci/extended` select, and the record of passes."""

import contextlib
import os
import re
import shutil
import subprocess
import sys
import tempfile
import unittest
from pathlib import Path
from unittest import mock

from drigs_testing import ROOT, TIMEOUT

sys.path.insert(0, str(ROOT / ".ci"))
from extended_plan import INSTALLS, PACKAGES, SYSTEMD_SCENARIOS, ExtendedPlan, is_module
from job_queue import Job, Kind
from plan import PRIVATE_NETWORK, Durations, Plan

PARTS = """tests simulation chaos careless labs clocks upgrade install aarch64 macos windows
    machines remote slurm finetune systemd stalls fuzz"""


class PlanTest(unittest.TestCase):
    def setUp(self) -> None:
        self.dir = Path(self.enterContext(tempfile.TemporaryDirectory()))
        self.enterContext(contextlib.chdir(ROOT))
        directories = dict.fromkeys(["DRIGS_TEST_TOOLS", "DRIGS_TEST_CACHE", "DRIGS_CI_SOURCES", "CARGO_TARGET_DIR"], str(self.dir))
        self.enterContext(mock.patch.dict(os.environ, directories, DRIGS_BIN="", DRIGS_CI_CACHE=""))
        self.enterContext(mock.patch("rust_tests.recording_env", return_value={}))

    def select(self, plan: type[Plan], pattern: str, has_namespaces: bool = True) -> dict[str, Job]:
        return {it.name: it for it in plan(self.dir, Durations(self.dir / "none"), [pattern], has_namespaces).select(["cargo", "test"])}

    def test_every_test_has_a_private_network_and_nothing_else_has(self) -> None:
        for name, job in self.select(Plan, "*").items():
            self.assertEqual(job.command[0] == PRIVATE_NETWORK, job.kind is Kind.TEST, name)

    def test_unreserved_ports_need_a_private_network_or_the_whole_machine(self) -> None:
        for has_namespaces in (True, False):
            jobs = self.select(Plan, "*", has_namespaces)
            self.assertEqual((jobs["manual/test_tutorials"].alone, jobs["ci/test_ports"].alone), (not has_namespaces, False))

    def test_only_cluster_tests_can_be_left_out(self) -> None:
        deferred = {name.partition("/")[0] for name, job in self.select(Plan, "*").items() if job.is_deferred}
        self.assertEqual(deferred, {"dashboard", "machines", "remote", "slurm"})
        self.assertFalse(any(job.is_deferred for job in self.select(ExtendedPlan, "*").values()))

    def test_each_module_is_in_a_part_and_runs_alone_by_name(self) -> None:
        modules = [name for part in PARTS.split() for name in self.select(ExtendedPlan, part) if is_module(name)]
        self.assertCountEqual(modules, filter(is_module, self.select(ExtendedPlan, "*")))
        for name in modules:
            self.assertEqual(list(filter(is_module, self.select(ExtendedPlan, name))), [name])

    def test_a_module_gets_only_its_own_installs(self) -> None:
        for name, needs in {
            "remote/test_reflinks": "tools build",
            "remote/test_s3": "tools build setup/seaweedfs",
            "remote/test_model_turns": "tools build setup/llama setup/pip/remote/test_model_turns",
            "aarch64": "setup/rust-aarch64",
            "macos": "",
        }.items():
            self.assertEqual(list(self.select(ExtendedPlan, name)), [*needs.split(), name])

    def test_the_tables_are_complete(self) -> None:
        jobs = self.select(ExtendedPlan, "*")
        self.assertLessEqual(PACKAGES.keys(), jobs.keys())
        for path in ROOT.glob("tests/*/extended/test*.py"):
            self.assertIn(name := f"{path.parts[-3]}/{path.stem}", jobs)
            if "VENV" in path.read_text():
                self.assertIn(name, list(PACKAGES | INSTALLS), "list its packages in .ci/extended_plan.py")
        for target in re.findall(r'\[\[bin]]\nname = "(\w+)"', (ROOT / "tests/fuzz/Cargo.toml").read_text()):
            self.assertIn(f"fuzz/{target}", jobs)
        self.assertIn(f"set -- {' '.join(SYSTEMD_SCENARIOS)}\n", (ROOT / "tests/systemd/run").read_text())

    def test_a_failure_stops_no_other_module_and_keeps_its_last_pass(self) -> None:
        shutil.copytree(ROOT / ".ci", self.dir / ".ci", ignore=shutil.ignore_patterns("js", "__pycache__", "extended-passes"))
        (self.dir / "tests").symlink_to(ROOT / "tests")

        def run(macos: str, *flags: str) -> subprocess.CompletedProcess[str]:
            for name, script in {"macos": macos, "install": "exit 1"}.items():
                (self.dir / ".ci" / name).write_text(f"#!/bin/sh\n{script}")
            command = [self.dir / ".ci/extended", "aarch64", "macos", *flags]
            return subprocess.run(command, capture_output=True, text=True, timeout=TIMEOUT, check=False)

        passed = r"\d{4}-\d\d-\d\d at an unknown commit, in \d+ s"
        for macos, last in [("false", "no recorded pass"), ("true", passed), ("false", passed), ("echo SKIPPED a: b", ".*, 1 skipped")]:
            done = run(macos)
            self.assertEqual(done.returncode, 1)
            self.assertIn("aarch64  FAILED (not run: needs setup/rust-aarch64)", done.stdout)
            self.assertRegex(run("", "--list").stdout, f"^aarch64 +no recorded pass\nmacos +{last}\n$")

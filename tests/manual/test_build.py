"""Runs docs/build on a small repository, with the real mdBook and `drigs`."""

import os
import shutil
import subprocess
import tempfile
import unittest
from pathlib import Path

from drigs_testing import DRIGS, ROOT, TIMEOUT, TOOLS

# Paths are put together at run time, because docs/build also checks the paths in this file.
DOCS = "docs"
FILES = {
    "README.md": f"# Overview\n\n[page]({DOCS}/page.md#a-heading), [example](example.py)\n",
    "example.py": f"# See {DOCS}/page.md#a-heading and https://example.org/{DOCS}/other.md\n",
    f"{DOCS}/SUMMARY.md": "# Contents\n\n[Overview](../README.md)\n\n- [Page](page.md)\n- [Commands](reference/commands.md)\n",
    f"{DOCS}/page.md": "# Page\n\n## A heading\n",
    f"{DOCS}/reference/commands.md": "# Commands\n",
}


class Build(unittest.TestCase):
    def build(self, changes: dict[str, str]) -> subprocess.CompletedProcess[str]:
        repository = Path(self.enterContext(tempfile.TemporaryDirectory()))
        self.book = repository / "target/manual"
        for name, text in {**FILES, **changes}.items():
            (repository / name).parent.mkdir(parents=True, exist_ok=True)
            (repository / name).write_text(text)
        tools = ["build", "book.toml"]
        for name in tools:
            shutil.copy(ROOT / DOCS / name, repository / DOCS)
        (repository / ".gitignore").write_text("\n".join(["target", *tools]))
        env = {"PATH": f"{TOOLS}/conda/bin:{os.environ['PATH']}", "DRIGS_BIN": str(DRIGS), "DRIGS_TLS_CA": "/private/ca.pem"}
        subprocess.run(["git", "init", "--quiet", repository], env=env, check=True)
        return subprocess.run([repository / DOCS / "build"], env=env, capture_output=True, text=True, timeout=TIMEOUT, check=False)

    def test_the_book_has_search_linked_files_and_every_command(self) -> None:
        result = self.build({})
        self.assertEqual(result.returncode, 0, result.stderr)
        self.assertEqual((self.book / "example.py").read_text(), FILES["example.py"])
        (index,) = self.book.glob("searchindex*.js")
        self.assertIn("drigs cluster transfer-leader", index.read_text())
        controller = (self.book / DOCS / "reference/commands/controller.html").read_text()
        self.assertIn("DRIGS_TLS_CA", controller)
        self.assertNotIn("/private/ca.pem", controller)

    def test_each_broken_reference_is_reported(self) -> None:
        result = self.build(
            {
                "CONTRIBUTING.md": f"# Contributing\n\n[a]({DOCS}/page.md#gone) [b](#absent) [c](gone.md) ![d](gone.png)\n",
                "main.rs": f'// {DOCS}/page.md#moved\ninclude_str!("../{DOCS}/OLD.md");\n',
            }
        )
        expected = [
            f"error: CONTRIBUTING.md: {DOCS}/page.md has no heading #gone",
            "error: CONTRIBUTING.md: CONTRIBUTING.md has no heading #absent",
            "error: CONTRIBUTING.md: the link to gone.md leads to no file",
            "error: CONTRIBUTING.md: the link to gone.png leads to no file",
            f"error: main.rs: {DOCS}/page.md has no heading #moved",
            f"error: main.rs: {DOCS}/OLD.md does not exist",
        ]
        self.assertEqual((result.returncode, result.stderr.splitlines()), (1, expected))

    def test_a_page_must_be_in_the_table_of_contents(self) -> None:
        result = self.build({f"{DOCS}/new.md": "# New\n"})
        self.assertEqual((result.returncode, result.stderr), (1, f"error: add these pages to {DOCS}/SUMMARY.md: {DOCS}/new.md\n"))

    def test_a_directory_with_other_files_is_not_overwritten(self) -> None:
        result = self.build({"target/manual/notes.txt": "mine"})
        self.assertIn("holds other files", result.stderr)
        self.assertEqual((result.returncode, (self.book / "notes.txt").read_text()), (1, "mine"))

"""Jobs get the submitting program's umask and environment."""

from __future__ import annotations

import os
import tempfile
import unittest
import venv
from unittest import mock

from local import controller


def output(command: list[str], export: str | None = None) -> list[str]:
    client = controller()
    return list(client.logs(client.wait(client.submit(command, export=export), check=True)))


class Context(unittest.TestCase):
    def setUp(self) -> None:
        # The server must not inherit what the tests change.
        controller()

    def test_the_active_venv_or_that_of_the_interpreter_is_used(self) -> None:
        command = ["python3", "-c", "import sys; print(sys.prefix)"]
        with tempfile.TemporaryDirectory() as root:
            venv.create(root, symlinks=True)
            with mock.patch.dict(os.environ, VIRTUAL_ENV=root):
                self.assertEqual(output(command), [root])
                self.assertNotEqual(output(command, "NONE"), [root])
            with mock.patch.dict(os.environ, VIRTUAL_ENV=""), mock.patch("sys.prefix", root):
                self.assertEqual(output(command), [root])

    def test_the_umask_is_used(self) -> None:
        self.addCleanup(os.umask, os.umask(0o027))
        self.assertEqual(output(["sh", "-c", "umask"]), ["0027"])

    def test_export_all_passes_variables_but_not_the_token(self) -> None:
        command = ["sh", "-c", 'echo "${WORDS-unset} ${COPY-unset}"']
        with mock.patch.dict(os.environ, WORDS="%41\nü", COPY=controller().environment["DRIGS_TOKEN"]):
            self.assertEqual(output(command, "ALL"), ["%41", "ü unset"])
            self.assertEqual(output(command), ["%41", "ü unset"])
            self.assertEqual(output(command, "NONE"), ["unset unset"])
        with self.assertRaisesRegex(ValueError, "export must be"):
            output(command, "PATH")

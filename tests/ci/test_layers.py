"""The check of the worker's imports finds each way to break its layers, and nothing else."""

import subprocess
import tempfile
import unittest
from pathlib import Path

LAYERS = Path(__file__).resolve().parents[2] / ".ci/layers"


def check(files):
    with tempfile.TemporaryDirectory() as root:
        for name, text in {"lib.rs": "", **files}.items():
            Path(root, name).parent.mkdir(parents=True, exist_ok=True)
            Path(root, name).write_text(text)
        return subprocess.run([LAYERS, root], capture_output=True, text=True, check=False)


class Layers(unittest.TestCase):
    def test_upward_imports_and_cycles_fail(self):
        for files, message in [
            ({"data/a.rs": "use crate::{\n    system::{a, b},\n    shim::x as y,\n};"}, "imports shim::x from"),
            ({"data/a.rs": "fn f() { g('\"', \"//\", crate::agent::run(), '\"') }"}, "imports agent::run from"),
            ({"data/a/mod.rs": "use super::super::shim;"}, "imports shim from"),
            ({"data/a.rs": "use crate::Config;"}, "imports Config from"),
            ({"data/a.rs": "use super::b::B;", "data/b/c.rs": "use crate::data::a;"}, "import cycle"),
            ({"other.rs": ""}, "is in no layer"),
        ]:
            result = check(files)
            self.assertEqual(result.returncode, 1, files)
            self.assertIn(message, result.stdout)

    def test_tests_and_comments_may_refer_to_anything(self):
        source = "/// See [`crate::agent`].\npub(crate) use crate::system::a;\n#[cfg(test)]\nmod tests {\n    use crate::agent;\n}\n"
        result = check({"data/a.rs": source, "data/a/tests.rs": "use crate::shim;"})
        self.assertEqual(result.returncode, 0, result.stdout)

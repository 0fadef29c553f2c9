"""Job files and command strings mean the same in Python as in `drigs submit`."""

import importlib.util
import unittest

from drigs.spec import SpecParseError, command_words, parse_workload_spec


class Spec(unittest.TestCase):
    def test_a_size_without_a_unit_must_be_plausible(self) -> None:
        job = {"execution": {"entrypoint": "true"}}
        with self.assertRaisesRegex(SpecParseError, "did you mean 16G"):
            parse_workload_spec({**job, "resources": {"memory": 16}})
        self.assertEqual(parse_workload_spec({**job, "resources": {"memory": 2**30}}).resources.memory_bytes, 2**30)

    @unittest.skipUnless(importlib.util.find_spec("yaml"), "PyYAML is missing")
    def test_yaml_values_stay_as_typed(self) -> None:
        job = parse_workload_spec("""
            x-env: &env {VERSION: 3.10}
            execution: {entrypoint: [echo, 007], env: {<<: *env, COUNTRY: NO}}
            time_limit: 1:30:00
            begin: 2030-01-31
            retry: {max: 2, on: [oom]}
        """).job_file()
        self.assertEqual(job["execution"], {"entrypoint": ["echo", "007"], "env": {"VERSION": "3.10", "COUNTRY": "NO"}})
        self.assertEqual((job["time_limit"], job["begin"], job["retry"]), ("1:30:00", "2030-01-31", {"max": 2, "on": ["oom"]}))

    def test_operators_never_become_arguments(self) -> None:
        self.assertEqual(command_words("""a 'b && c' "d;" \\|"""), ["a", "b && c", "d;", "|"])
        with self.assertRaisesRegex(ValueError, "needs a shell"):
            command_words("a {} && b")

"""Runs the cases in differential/cases.txt on DRIGS, and compares the answers with those recorded from Slurm.

Every difference must be in differential/differences.toml with the value that DRIGS gives, and every entry there must be a difference.
"""

import itertools
import os
import unittest
from concurrent.futures import ProcessPoolExecutor

import tomllib
from comparison import DIRECTORY, FIRST_ID, cases, read_recording, run_case
from drigs_testing import TIMEOUT
from harness import FEATURES, SlurmCluster

# A case needs an idle cluster, so several clusters share the cases.
CLUSTERS = 3
RECORDED = read_recording()
DIFFERENCES = tomllib.loads((DIRECTORY / "differences.toml").read_text())


def expected_answer(case):
    """Returns Slurm's answer with the known differences applied."""
    unset = {name for group in DIFFERENCES["unset"] for name in group["variables"]}
    answer = {key: value for key, value in RECORDED[case].items() if key.partition(".")[2] not in unset}
    for key in DIFFERENCES["empty"]["keys"]:
        if f"{key.partition('.')[0]}.host" in answer:
            answer.setdefault(key, "")
    for difference in DIFFERENCES["difference"]:
        answer.update(difference["cases"].get(case, {}))
    return {key: value for key, value in answer.items() if value is not False}


def start_cluster():
    cluster = SlurmCluster(controllers=1, workers=0)
    try:
        for features in FEATURES.values():
            cluster.add_worker(["--label", ",".join(f"{feature}=yes" for feature in features)])
        cluster.drigs("queue", "set", "short")
        # An array reserves one id for each of its tasks.
        cluster.run("scancel", cluster.sbatch("--hold", f"--array=2-{FIRST_ID}", "--wrap=true"))
    except BaseException:
        cluster.close()
        raise
    return cluster


def replay(share):
    with start_cluster() as cluster:
        return [(case, *run_case(cluster, case, int(os.environ.get("CASE_TIMEOUT", TIMEOUT)))) for case in share]


class Recording(unittest.TestCase):
    def test_every_case_is_recorded(self):
        self.assertEqual(list(RECORDED), cases(), "run tests/slurm/record --new")

    def test_every_listed_difference_is_one(self):
        recorded_names = {key.partition(".")[2] for answer in RECORDED.values() for key in answer}
        for group in DIFFERENCES["unset"]:
            self.assertTrue(group["reason"])
            self.assertLessEqual(set(group["variables"]), recorded_names)
        for difference in DIFFERENCES["difference"]:
            self.assertTrue(difference["reason"])
            for case, values in difference["cases"].items():
                for key, value in values.items():
                    self.assertNotEqual(RECORDED[case].get(key, False), value, f"{key} of {case}")


class Replay(unittest.TestCase):
    def test_answers_are_those_of_slurm(self):
        """CASES=TEXT selects the cases that contain TEXT, and CASE_TIMEOUT limits the seconds for each."""
        selected = [case for case in RECORDED if os.environ.get("CASES", "") in case]
        self.assertTrue(selected)
        with ProcessPoolExecutor(CLUSTERS) as pool:
            shares = list(pool.map(replay, filter(None, (selected[index::CLUSTERS] for index in range(CLUSTERS)))))
        for case, answer, stderr in itertools.chain(*shares):
            with self.subTest(case):
                expected = expected_answer(case)
                keys = [key for key in sorted({*answer, *expected}) if answer.get(key) != expected.get(key)]
                if keys:
                    self.fail("".join(f"\n{key} is {answer.get(key)!r}, not {expected.get(key)!r}" for key in keys) + f"\n{stderr}")

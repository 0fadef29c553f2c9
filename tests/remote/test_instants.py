"""A resumed job gets a state that its directory really had. `extended/test_many_instants.py` has more seeds."""

import tempfile
import unittest

from instants.by_hand import RunByHand
from instants.lab import InstantTest
from instants.program import BURST, KINDS, Writer, read_files


class Instants(InstantTest):
    def test_each_snapshot_is_a_state_of_the_run_by_hand(self):
        # Each kind of program on one node, and the memory map, the log and the mixture of all kinds on three.
        self.check_seeds([1, 2, 3, 4, 5, 6, 8, 9, 11], pause=0.03)


class Comparison(unittest.TestCase):
    def test_it_accepts_each_instant_and_refuses_a_counter_from_another(self):
        for seed in range(len(KINDS)):
            with tempfile.TemporaryDirectory() as top, RunByHand(seed, 1) as by_hand:
                self.addCleanup((writer := Writer(top, seed, 0)).close)
                for step in range(1, 5 * BURST):
                    for _ in writer.step(step):
                        by_hand.check("the directory", read_files(top))
                with self.assertRaisesRegex(AssertionError, "is no state of the run by hand"):
                    by_hand.check("the directory", read_files(top) | {"node-0/counter": f"{6 * BURST:9}"})

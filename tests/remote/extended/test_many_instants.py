"""In 200 generated histories of programs that never rest, each snapshot is a state that the directory really had."""

from instants.lab import InstantTest


class ManyInstants(InstantTest):
    def test_each_snapshot_is_a_state_of_the_run_by_hand(self):
        self.check_seeds(range(1, 181), pause=0.03)

    def test_also_if_the_writes_look_like_one_unfinished_save_after_another(self):
        self.check_seeds(range(181, 201), pause=0.2)

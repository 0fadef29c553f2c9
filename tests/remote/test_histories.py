"""A job that is interrupted several times ends with the checkpoint of a run by hand. `extended/test_many_histories.py` has more seeds."""

from histories.lab import HistoryTest


class Histories(HistoryTest):
    def test_jobs_end_like_runs_by_hand(self):
        self.check_seeds([1, 2, 3, 4, 5, 6])

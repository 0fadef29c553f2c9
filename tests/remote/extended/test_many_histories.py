"""200 generated histories end with the checkpoint of a run by hand."""

from histories.lab import HistoryTest


class ManyHistories(HistoryTest):
    def test_jobs_end_like_runs_by_hand(self):
        self.check_seeds(range(1, 201))

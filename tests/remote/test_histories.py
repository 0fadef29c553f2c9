"""A job that is interrupted several times ends with the checkpoint of a run by hand. `extended/test_many_histories.py` has more seeds."""

from histories.lab import HistoryTest


class Histories(HistoryTest):
    def test_jobs_end_like_runs_by_hand(self):
        # Between them, these have each layout, a rename, a late node, a change of size, a lost machine and a kill just after a save.
        # They also have jobs without flags on one and several nodes, `--resumable`, edits and filled disks.
        self.check_seeds([1, 12, 14, 23, 27, 29, 35, 90])

"""After any history, a job prints what it prints on an empty worker, or says why not. `.ci/extended` runs 200 of these."""

from builds.lab import BuildsTest


class WithRoot(BuildsTest):
    def test_jobs_print_what_they_print_by_hand(self):
        self.check_seeds([2, 7])


class WithoutRoot(BuildsTest):
    is_root = False

    def test_jobs_print_what_they_print_by_hand(self):
        self.check_seeds([4, 5])

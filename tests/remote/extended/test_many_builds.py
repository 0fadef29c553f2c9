"""In 200 generated histories, each job prints what it prints on an empty worker, or says why not."""

from builds.lab import BuildsTest


class WithRoot(BuildsTest):
    def test_jobs_print_what_they_print_by_hand(self):
        self.check_seeds(range(1, 101))


class WithoutRoot(BuildsTest):
    is_root = False

    def test_jobs_print_what_they_print_by_hand(self):
        self.check_seeds(range(101, 201))

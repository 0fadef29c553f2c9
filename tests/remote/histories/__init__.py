"""Compares a job that is interrupted several times with a run by hand in one directory.

`program` is the training program, `generate` makes a history from a seed, `ranks` steps through the program, `run` plays a history as
a job and by hand, and `lab` runs many at once. DRIGS_TEST_SEEDS, such as `3,10-20`, replaces the seeds of a test.
"""

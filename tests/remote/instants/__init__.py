"""Checks that each snapshot of a program that never rests is a state which its directory really had.

`program` changes files in an order that a seed determines, `by_hand` has the states that it passes through, and `lab` runs it as a job
on machines that are lost. DRIGS_TEST_SEEDS, such as `3,10-20`, replaces the seeds of a test.
"""

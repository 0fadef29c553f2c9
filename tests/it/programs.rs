//! Ordinary shell and Python programs as jobs.

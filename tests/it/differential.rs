//! Programs give the same result by hand and as jobs.

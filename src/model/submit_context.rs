//! The parts of the submitter's shell session that a job inherits.

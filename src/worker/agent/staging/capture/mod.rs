//! Makes a [layer](drigs_client::blob::Layer) of a job's files as they were at one instant.

pub mod budget;
pub mod copies;
pub mod look;

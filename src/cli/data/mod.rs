//! Commands for files and secrets.

pub(crate) mod artifacts;
pub(crate) mod cp;
pub(crate) mod dataset;
pub(crate) mod output_files;
pub(crate) mod secret;
pub(crate) mod secret_input;

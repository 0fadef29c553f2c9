//! Reads a job's checkpoint directory, with or without `--checkpoint-sync`. Call these functions with the rights of the job's user.

pub(crate) mod entry;
pub(crate) mod formats;
mod hint;
pub(crate) mod listing;
pub(crate) mod names;

pub(crate) use self::hint::hint;

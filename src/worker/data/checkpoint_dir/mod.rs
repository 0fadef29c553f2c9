//! Reads a job's checkpoint directory, with or without `--checkpoint-sync`. Call these functions with the rights of the job's user.

mod formats;
mod hint;
pub(crate) mod names;
mod scan;

pub(crate) use self::{
    formats::Integrity,
    hint::hint,
    scan::{Entry, LATEST, Listing, Role, Version, open, read_pointer},
};

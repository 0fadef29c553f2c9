//! Reads a job's checkpoint directory, with or without `--checkpoint-sync`. Call these functions with the rights of the job's user.

mod formats;
mod hint;
pub(super) mod names;
mod scan;

pub(super) use self::{
    formats::Integrity,
    hint::hint,
    scan::{Entry, LATEST, Listing, Role, Version, open, read_pointer},
};

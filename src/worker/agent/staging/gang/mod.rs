//! Combines the layers of a gang's nodes. `docs/internals/decisions/0076-gang-snapshots.md` has the reasons.

pub mod artifacts;
pub mod changes;
pub mod combine;
mod found;
pub mod given;
pub mod journal;
pub mod live_copy;
pub mod observer;

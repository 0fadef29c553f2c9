//! One snapshot and one set of artifacts for a task on several nodes. `docs/internals/decisions/0076-gang-snapshots.md` has the reasons.

mod artifacts;
mod combine;
mod contents;
mod found;
mod journal;
mod link;
mod live_copy;
mod node;
mod observer;
mod rounds;
mod snapshot;
mod tally;

pub use self::{
    artifacts::store as store_artifacts,
    live_copy::LiveCopy,
    node::Node,
    observer::{Observer, Ownership},
};

#[cfg(test)]
mod tests;

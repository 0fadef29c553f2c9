//! The machine's accounts, clocks, processes and tools.

pub mod account;
pub mod clock;
pub(crate) mod logind;
pub mod machine;
pub(crate) mod private_account;
pub mod process;
pub(crate) mod reachability;
pub(crate) mod space;
pub(crate) mod sys;
pub(crate) mod token_bucket;
pub(crate) mod tool;
pub(crate) mod tree;

//! The machine's accounts, clocks, processes and tools.

pub mod account;
pub mod clock;
pub(crate) mod logind;
pub(crate) mod machine;
pub mod process;
pub(crate) mod sys;
pub(crate) mod token_bucket;
pub(crate) mod tool;

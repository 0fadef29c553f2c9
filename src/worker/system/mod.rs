//! The machine's accounts, clocks, processes and tools.

pub mod account;
pub mod cgroup;
pub mod clock;
pub(crate) mod descriptors;
pub mod docker;
pub mod env;
pub(crate) mod files;
pub mod gpu;
pub(crate) mod logind;
pub mod machine;
pub(crate) mod memory;
pub(crate) mod nccl;
pub(crate) mod pipe;
pub(crate) mod private_account;
pub mod process;
pub mod programs;
pub(crate) mod reachability;
pub(crate) mod sockets;
pub mod space;
pub(crate) mod substitute_home;
pub(crate) mod sys;
pub(crate) mod token_bucket;
pub(crate) mod tool;
pub(crate) mod trace;
pub(crate) mod tree;
pub(crate) mod usage;

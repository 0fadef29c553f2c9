//! Finds and stops the processes that attempts leave behind.

pub(crate) mod orphans;
pub(crate) mod stop_all;
pub(crate) mod sweep;

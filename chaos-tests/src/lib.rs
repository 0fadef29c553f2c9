//! Fault injection tests for DRIGS. A run injects faults into a real cluster and records the history. The checkers use only that
//! record, so they can be rerun, and tested on synthetic records.

pub mod check;
pub mod harness;
pub mod history;

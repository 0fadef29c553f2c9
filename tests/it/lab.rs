//! The parts of `test_lab` and `test_support` that most tests of real processes use.

pub use test_lab::{Lab, lines, shell};
pub use test_support::{
    ports::reserve_address,
    process::{alive, exit_code, signal, text, wait_for_exit},
    wait::{TIMEOUT, wait_until},
};

pub const DRIGS: &str = env!("CARGO_BIN_EXE_drigs");

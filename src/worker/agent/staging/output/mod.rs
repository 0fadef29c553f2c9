//! Describes and uploads an attempt's [output files](crate::data::attempt_dir::output_files).

pub mod origin;
pub(super) mod send;
mod service;
pub mod shares;

pub use self::service::{Handover, OutputService};

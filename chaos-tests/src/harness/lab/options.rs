//! Command-line options of `chaos lab`.

use std::{num::NonZeroUsize, path::PathBuf};

use clap::Args;

use super::plan::Nemesis;

/// Inject an operator's actions and faults into labs from `drigs init`, and record the history of each
#[derive(Args, Clone, Debug)]
pub struct LabArgs {
    /// Directory for the records; must be empty or not exist
    #[arg(long)]
    pub dir: PathBuf,
    /// Seed for the fault schedule and client requests
    #[arg(long, default_value_t = 1)]
    pub seed: u64,
    /// Number of faults in all labs together
    #[arg(long, value_name = "N")]
    pub faults: NonZeroUsize,
    /// Number of faults after which a lab is checked, and a new one set up
    #[arg(long, default_value = "6", value_name = "N")]
    pub faults_per_lab: NonZeroUsize,
    /// Number of labs that run at the same time
    #[arg(long, default_value = "1", value_name = "N")]
    pub parallel: NonZeroUsize,
    /// Kinds of fault to inject [default: all]
    #[arg(long, value_enum, value_delimiter = ',', value_name = "LIST")]
    pub nemeses: Vec<Nemesis>,
    /// Run small labs of these sizes in turn, with wrong clocks, long shutdowns and late copies of writes
    #[arg(long, value_delimiter = ',', value_name = "LIST", value_parser = clap::value_parser!(u8).range(1..=3))]
    pub machines: Vec<u8>,
    /// Run only the labs with these numbers
    #[arg(long, value_delimiter = ',', value_name = "LIST")]
    pub only: Vec<usize>,
    /// Path of the drigs executable [default: next to this program]
    #[arg(long)]
    pub drigs: Option<PathBuf>,
    /// Number of clients in each lab
    #[arg(long, default_value_t = 2, value_name = "N")]
    pub clients: u32,
    /// Mean pause between two calls of one client, in milliseconds
    #[arg(long, default_value_t = 1000, value_name = "MILLISECONDS")]
    pub pause: u64,
    /// Run this lab in this process, which has namespaces of its own
    #[arg(long, hide = true)]
    pub inside: Option<usize>,
}

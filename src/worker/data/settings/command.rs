//! Conventions for a job's command.

/// The umask of prolog and epilog programs, and of jobs that were submitted without one.
pub const DEFAULT_UMASK: u32 = 0o022;
/// Fixed `torchrun` options. Restarts are disabled, because DRIGS retries the whole gang.
pub const TORCHRUN: [&str; 3] = ["--max_restarts", "0", "--no_python"];

/// Splits a distributed job's command line into two parts: `torchrun` with its options, and the user's command. The first part is
/// empty if the job does not use `torchrun`.
pub fn split_launcher(argv: &[String]) -> (&[String], &[String]) {
    let is_torchrun = argv.first().is_some_and(|program| program == "torchrun");
    let options = argv.windows(TORCHRUN.len()).position(|words| words == TORCHRUN);
    argv.split_at(options.filter(|_| is_torchrun).map_or(0, |at| at + TORCHRUN.len()))
}

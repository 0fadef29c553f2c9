//! Reads Slurm's options, for `sbatch`, `srun` and `salloc` and for `drigs submit` alike.
//!
//! `table` lists the options, `getopt` finds them in a list of words, and `directives` gets those words from `#SBATCH` lines.

pub mod directives;
pub mod getopt;
pub mod mail;
mod table;

pub use self::table::{Definition, Opt, Program, Support, Value};

//! Reads Slurm's options, for `sbatch`, `srun` and `salloc` and for `drigs submit` alike.
//!
//! `table` lists the options, `getopt` finds them in a list of words, and `directives` gets those words from `#SBATCH` lines.
//! `flags` gives the options their meaning in [`Mode::Drigs`].

pub mod directives;
pub mod flags;
pub mod getopt;
mod table;

pub use self::directives::Mode;
pub use self::table::{Definition, Opt, Program, Support, Value};

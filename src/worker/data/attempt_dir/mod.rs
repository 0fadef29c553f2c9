//! The on-disk state of attempts. These files are the source of truth, because each of the worker's processes can crash at any
//! time: the agent, the shims and the launcher, which forks the shims.
//!
//! ```text
//! DIR/                      the worker's data directory (0700)
//!   contact                 time of the last contact with a leader
//!   renewal                 time of the last renewal of the run lease by any controller
//!   agent.sock              notifications from shims to the agent
//!   launcher.sock .log      socket and log of the process that forks shims
//!   removals.json           the removals of users that need no more action
//!   deleted/ expired/       deletions of output files, until the leader has been told
//!   cache/                  downloaded chunks
//!   caches/ datasets/       each user's packages and models, and datasets; see `cache`
//!   images/                 unpacked images for Apptainer; see `shim::setup::images`
//!   staging/12.0.1-…/       an attempt's directory while its data is downloaded
//!   tasks/                  synced checkpoints of running attempts, if /var/tmp is on another file system
//!   attempts/12.0.1/        one per attempt whose result is not committed yet
//!     launch.json           by the agent, before the start: what to run
//!     shim.json             by the shim: its own pid, then the job's pids; on a full disk, also the records
//!                           that belong in intent.json and exit.json
//!     intent.json           by the agent, before it signals the shim: the stop reason and grace period
//!     time_limit.json       by the agent, at any time: a time limit that replaces the one in launch.json
//!     prior_cpu_time.json   by a reused shim: the CPU time of its earlier attempts
//!     files/                by the agent: the submitted files, used as the working directory
//!     output                by the shim: the job's stdout and stderr; output-3 for rank 3 of a distributed job
//!     checkpoints/          by the agent: the synced checkpoints of a container, or of a job that has ended
//!     checkpoint-sync.json  by the agent, before the start: where the checkpoints are, and which were restored
//!     runtime/              by the shim, while a job with steps runs: its temporary directory and client files
//!     staging.json          by the agent, before the start: what to upload
//!     given-files           by the agent, before the start: what in files/ came with the upload and the inputs
//!     loan                  by the agent: which uploaded files have moved to a later attempt
//!     expendable            by the agent: an empty marker for --discard-output
//!     uploaded, keep        by the agent: empty markers for a successful and a failed upload of results
//!     env-changes/          by the kernel: what the job has changed in its environment
//!     setup.lock            by the process that builds the environment, which locks it: what the setup has done in files/
//!     replay.json           by the agent, before the start: what to hide from the setup of a resumed job
//!     env/, setup-done      by the job's process: its environment; by the shim: an empty marker for the end of the setup
//!     tmp                   by the shim: a link to the attempt's TMPDIR, until that is deleted
//!     results.json          by the job, possibly in results/
//!     curves                by the shim: the curves that the lines of that file form
//!     image-KEY             by the job's process: the version of an image that the attempt uses
//!     output.head           by the shim: the beginning of an output that exceeded its limit
//!     exit.json             by the shim: the exit status and any remaining processes
//!   finished/12.0.1/        result committed; kept until the output expires
//!   ages.json               how long the worker has been connected since each of those was archived
//! ```
//!
//! `shim.json` is the *claim*. It is created with `link(2)`, which only one process can win, so repeated start requests never
//! give an attempt two shims. An agent that finds an unclaimed attempt after a crash claims it itself (*voids* it), which makes
//! any start in progress fail.

mod archive;
mod data_dir;
mod files;
pub(crate) mod given;
mod layout;
pub(crate) mod orphans;
pub(crate) mod output_files;
mod record;
mod retention;
mod scan;

pub(crate) use self::{
    archive::{Archived, remove_tmp},
    files::{FILES, allow_traversal, create_owned_dir},
    layout::CHECKPOINTS,
    output_files::{EXPENDABLE, KEEP},
    record::{OOM_BY_OTHERS, Scratch, TMP_LINK, outcome_now},
    retention::{Loss, age_and_prune, delete_jobs},
};
pub use self::{
    data_dir::{DataDir, SocketPath},
    files::JobFiles,
    layout::{AttemptDir, Status, Unsynced, is_full, write_line},
    record::{
        Claim, Ended, Exit, Held, Hooks, Intent, JobStdio, Launch, Portion, Prepared, Rank,
        RankEnd, StopCause, Stopped, Tree,
    },
    record::{Method, ProjectDir},
    retention::{Retention, prune},
    scan::{Found, FoundState, scan},
};
pub use crate::system::files::create_private;
pub(crate) use crate::system::tree::remove as remove_tree;

#[cfg(test)]
mod tests;

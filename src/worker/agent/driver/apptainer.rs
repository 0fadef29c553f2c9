//! Runs a job, or a task of a step, in an Apptainer container.
//!
//! Apptainer's processes stay children of their caller, so the job is supervised like a native one. Its process gets the
//! [image](crate::shim::setup::images) during its setup, and then executes `apptainer exec`. Every further command of the job gets a
//! container of its own with the same mounts. The image is read-only, so all of them see the same files.

mod launch;
mod probe;

pub use self::launch::{launch, settings};
pub(crate) use self::probe::probe;

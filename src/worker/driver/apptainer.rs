//! Runs a job, or a task of a step, in an Apptainer container.
//!
//! Apptainer's processes stay children of their caller, so the job is supervised like a native one. Its process gets the
//! [image](crate::project::images) during its setup, and then executes `apptainer exec`. Every further command of the job gets a
//! container of its own with the same mounts. The image is read-only, so all of them see the same files.

mod command;
mod launch;
mod probe;
mod settings;
pub(crate) mod step;

pub(crate) use self::{
    command::{Invocation, check_host},
    probe::probe,
};
pub use self::{
    launch::{launch, settings},
    settings::{Apptainer, Image, ImageConfig, Instance, Settings},
};

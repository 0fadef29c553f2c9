//! Builds the settings with which a job starts in Apptainer.

use crate::agent::driver::{Work, native};
use crate::data::attempt_dir::{DataDir, Launch};
use crate::data::settings::apptainer::{Apptainer, Instance, Settings};
use crate::data::settings::setup::ENV_DIR;
use drigs_core::model::Container;

/// Returns the settings of an attempt, without a container. `has_gpus` says whether the worker's GPUs are real.
pub fn settings(apptainer: &Apptainer, data: &DataDir, work: &Work, has_gpus: bool) -> Settings {
    Settings {
        apptainer: apptainer.clone(),
        data_dir: data.root().to_owned(),
        scratch: data.attempt(work.attempt).path().join(ENV_DIR),
        has_gpus: has_gpus && !work.gpus.is_empty(),
        instance: None,
    }
}

/// Builds the launch settings of a job in `container`. The command and the variables are those inside the container.
pub fn launch(settings: Settings, work: &Work, container: Container) -> Launch {
    let mut launch = native::launch_in_container(work);
    launch.env.retain(|name, _| work.env.contains_key(name) || !native::is_inherited(name));
    let mut volumes = Vec::from_iter(work.volumes.clone());
    volumes.extend(work.steps.iter().flat_map(|steps| steps.volumes.clone()));
    let files = work.working_dir.iter().filter(|_| work.files.is_some());
    volumes.extend(files.map(|dir| (dir.clone(), dir.clone())));
    let checkpoints = launch.checkpoints.map(|it| it.within(&container.volumes));
    let instance = Instance {
        container,
        volumes,
        cache: work.cache.clone(),
        working_dir: work.working_dir.clone(),
        // The entry point would take the wrapper of a job with steps as its own arguments.
        uses_entrypoint: work.steps.is_none() && !work.attempt.is_preparation(),
        step_variables: None,
    };
    Launch {
        working_dir: String::from("/"),
        preferred_dir: None,
        checkpoints,
        apptainer: Some(Box::new(Settings { instance: Some(instance), ..settings })),
        ..launch
    }
}

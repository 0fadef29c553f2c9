//! Starts a process in its container: a job's command directly, and a task of a step with its own image through a helper.
//!
//! Such a task's wrapper runs on the host, where it opens the task's files and sets its variables. It then executes the worker's
//! program with [`ARGUMENT`], which executes Apptainer.

use std::{env, os::unix::process::CommandExt as _, process::Command};

use super::command::Invocation;
use crate::data::attempt_dir::Launch;
use crate::data::settings::apptainer::Instance;
use crate::system::{env::is_portable, network::is_certificate, sys};
use drigs_client::api::{exec::EXEC_FAILED, step::StepContainer};
use drigs_client::telemetry::print_stderr;
use drigs_core::model::{Collect as _, submit_context::Variables};

/// The command-line argument that makes the worker's program run the remaining ones in a step's container.
const ARGUMENT: &str = "__container";
/// The variable that passes the [`Invocation`] to that program, as JSON.
const INVOCATION: &str = "DRIGS_CONTAINER_INVOCATION";

/// Gives a task's `launch` the step's container, and returns the command for the task's wrapper.
pub fn prepare(launch: &mut Launch, step: &StepContainer) -> Result<Vec<String>, &'static str> {
    if launch.is_contained() {
        return Err("a job in a container cannot start a step in another image");
    }
    let (settings, program) = launch.apptainer.as_mut().zip(launch.env.get("DRIGS_PROGRAM")).ok_or(
        "--container-image for one step needs Apptainer, which this worker lacks (see `drigs doctor` there); with Docker, give the same image to `sbatch` or `salloc`",
    )?;
    settings.instance = Some(Instance {
        container: step.container.clone(),
        working_dir: step.working_dir.clone(),
        step_variables: Some(step.variables.clone()),
        ..Instance::default()
    });
    Ok([program.clone(), ARGUMENT.to_owned()].into_iter().chain(step.command.clone()).collect())
}

/// Changes `launch` so that its command runs in the container. May return a warning.
pub fn enter(invocation: Invocation, launch: &mut Launch) -> Result<Option<String>, String> {
    if invocation.step_variables.is_none() {
        return invocation.wrap(&mut launch.argv, &mut launch.env);
    }
    let json = serde_json::to_string(&invocation).expect("the keys are strings");
    launch.env.insert(INVOCATION.to_owned(), json);
    Ok(None)
}

/// If this process was started with [`ARGUMENT`], becomes Apptainer. Otherwise returns at once.
pub fn run_if_asked() {
    if sys::helper_arguments(ARGUMENT).is_some() {
        let Err(message) = run();
        print_stderr(format_args!("drigs: {message}"));
        sys::exit_now(EXEC_FAILED.into())
    }
}

fn run() -> Result<std::convert::Infallible, String> {
    let texts = env::vars_os().map(|(name, value)| (name.into_string(), value.into_string()));
    let mut env: Variables = texts.filter_map(|(name, value)| name.ok().zip(value.ok())).into_map();
    let invocation = env.remove(INVOCATION).and_then(|json| serde_json::from_str(&json).ok());
    let invocation: Invocation = invocation.ok_or("this command is for internal use")?;
    let named = invocation.step_variables.clone().unwrap_or_default();
    env.retain(|name, _| {
        is_portable(name) && !is_certificate(name) || name == "TERM" || named.contains(name)
    });
    env.retain(|_, value| !drigs_client::api::step::is_compile_cache(value));
    let mut argv = env::args().skip(2).collect();
    if let Some(warning) = invocation.wrap(&mut argv, &mut env)? {
        print_stderr(format_args!("drigs: {warning}"));
    }
    let error = Command::new(&argv[0]).args(&argv[1..]).env_clear().envs(env).exec();
    Err(format!("cannot run `{}`: {error}", argv[0]))
}

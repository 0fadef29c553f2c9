//! Prepares a job on this worker for two features of batch scripts: steps (commands that the script starts with `srun`), and
//! redirection of stdin, stdout and stderr to files.

use std::{
    collections::{BTreeMap, BTreeSet},
    env, fs,
    os::unix::fs::PermissionsExt as _,
    path::{Path, PathBuf},
};

use crate::agent::driver::{Work, gang::Gang, path_text};
use crate::agent::staging::host_path;
use crate::data::attempt_dir::{DataDir, JobStdio, Launch};
use crate::data::settings::steps::{
    self, JobLabel, ProgramFile, RuntimeDir, StepSettings, StepSetup,
};
use crate::launcher::standby;
use crate::system::env::env_var;
use drigs_client::api::step::NODE_DEFAULTS;
use drigs_client::rpc::{connector::Connector, join::is_local, tls::Tls};
use drigs_core::model::{
    Assignment, Collect as _, StdioFiles, Steps,
    path_pattern::PathValues,
    submit_context::{self, SCRIPT, SUBMIT_DIR, Variables},
};

/// Gives a job what it needs to start [steps](drigs_core::model::Steps): the `drigs` executable, a temporary directory and cluster
/// access.
pub struct StepPreparer {
    data: DataDir,
    connector: Connector,
    /// The path at which the worker's own executable is installed, if known.
    program: Option<PathBuf>,
    /// Whether every user can run the worker's program from its installed path.
    is_program_public: bool,
    /// Whether every user can traverse the directories above the worker's data directory.
    is_data_dir_reachable: bool,
    /// The dynamic loader and the shared libraries of the worker's program.
    libraries: BTreeSet<PathBuf>,
}

/// The directory at which a container sees the files that the worker provides for steps.
const CONTAINER_DIR: &str = "/.drigs";
/// The beginning of the dynamic loader's file name from glibc 2.34 on. These loaders have the option `--argv0`.
const LOADER_PREFIX: &str = "ld-linux";

impl StepPreparer {
    /// Inspects the worker's program. Call it at startup, before an upgrade can replace the program's file.
    pub fn new(data: DataDir, connector: Connector) -> StepPreparer {
        let program = env::current_exe().ok().filter(|path| path.exists());
        StepPreparer {
            is_program_public: program.as_deref().is_some_and(is_public),
            is_data_dir_reachable: data.root().parent().is_none_or(is_public),
            libraries: shared_libraries(),
            program,
            data,
            connector,
        }
    }

    /// Adds to the job description `work` what the job needs to start [steps](drigs_core::model::Steps), such as the `drigs`
    /// executable and the addresses of the `controllers`.
    ///
    /// # Errors
    /// The cluster's CA certificate cannot be read.
    pub fn prepare(
        &self,
        work: &mut Work,
        assignment: &Assignment,
        steps: &Steps,
        controllers: &[String],
    ) -> anyhow::Result<()> {
        let Assignment { attempt, spec, node, node_list, .. } = assignment;
        let mut dir = self.runtime_dir(work, spec.uses_container());
        dir.ca = self.connector.tls().map(Tls::ca_pem).transpose()?;
        let is_runnable = work.account.is_none() || self.is_program_public;
        let mut volumes = BTreeMap::new();
        let (visible_dir, program) = match &self.program {
            _ if spec.uses_container() => {
                volumes = self.share_with_container(&mut dir);
                (PathBuf::from(CONTAINER_DIR), Path::new(CONTAINER_DIR).join(steps::PROGRAM))
            }
            Some(program) if is_runnable => (dir.path.clone(), program.clone()),
            Some(_) | None => {
                dir.program = ProgramFile::Copy;
                (dir.path.clone(), dir.path.join(steps::PROGRAM))
            }
        };

        let number = spec.task_number(attempt.task.job, attempt.task.index);
        let variables = [
            ("DRIGS_NODE", node.to_string()),
            ("DRIGS_NODE_LIST", serde_json::to_string(node_list)?),
            ("DRIGS_TASK_NUMBER", number.to_string()),
            ("DRIGS_PROGRAM", path_text(&program)),
            ("DRIGS_TMPDIR", path_text(&visible_dir.join(steps::TMP))),
            (steps::CONTROLLERS, controllers.join(",")),
        ];
        let ca = dir.ca.as_ref().map(|_| (steps::TLS_CA, path_text(&visible_dir.join(steps::CA))));
        let is_plain = ca.is_none() && !controllers.iter().all(|it| is_local(it));
        let ca = ca.or(is_plain.then(|| (steps::TLS, String::from("off"))));
        let gpus = spec.exclusive_gpu_request().map(|it| ("DRIGS_REQUESTED_GPUS", it.to_string()));
        let mut env = variables.into_iter().chain(ca).chain(gpus).map(env_var).into_map();
        // The job starts its own processes, so it gets no ranks and no rendezvous address.
        if let Some(gang) = work.gang.take() {
            env.extend(node_defaults(&gang, &work.env)?);
        }

        let is_standby = *node > 0;
        let mut wrapper = steps.wrapper.clone();
        if is_standby {
            wrapper = vec![standby::ARGUMENT.to_owned()];
            work.argv.clear();
            work.env.remove(SCRIPT);
            work.limits.stall = None;
        }
        if !wrapper.is_empty() {
            wrapper.insert(0, path_text(&program));
        }
        let (wrapper_len, signal_steps) = (wrapper.len(), steps.signal_steps);
        let label = Some(JobLabel { number, worker: work.worker.to_string() });
        let settings = StepSettings { wrapper_len, signal_steps, is_standby, dir, label };
        work.steps = Some(StepSetup { wrapper, env, volumes, settings });
        Ok(())
    }

    fn runtime_dir(&self, work: &Work, is_mounted: bool) -> RuntimeDir {
        let attempt = self.data.attempt(work.attempt);
        let mut dir = RuntimeDir {
            path: attempt.path().join("runtime"),
            owner: work.account.clone(),
            private_parents: Vec::new(),
            program: ProgramFile::Unneeded,
            ca: None,
        };
        match (work.account.is_some() && !is_mounted, self.is_data_dir_reachable) {
            (false, _) => {}
            (true, true) => {
                dir.private_parents =
                    vec![self.data.root().into(), self.data.attempts(), attempt.path().into()];
            }
            (true, false) => {
                dir.path =
                    format!("/tmp/drigs-{}-{:x}", work.attempt, rand::random::<u64>()).into();
            }
        }
        dir
    }

    /// Makes the worker's own executable available in a job's container, and returns the bind mounts for that. Where possible, the
    /// host's dynamic loader and libraries are mounted too, because the image's C library may be too old or missing.
    fn share_with_container(&self, dir: &mut RuntimeDir) -> BTreeMap<String, String> {
        let mut mounts = vec![
            (dir.path.join(steps::TMP), steps::TMP.to_owned()),
            (dir.path.join(steps::CLIENT), format!("{}:ro", steps::CLIENT)),
        ];
        let mut names = self.libraries.iter().map(|it| file_name(it));
        let loader = names.find(|name| name.starts_with(LOADER_PREFIX));
        dir.program = ProgramFile::Copy;
        if let Some((loader, program)) = loader.zip(self.program.clone()) {
            let lib = format!("{CONTAINER_DIR}/lib");
            dir.program = ProgramFile::Script(format!(
                "#!/bin/sh\nexec {lib}/{loader} --library-path {lib} --argv0 \"$0\" {lib}/drigs \"$@\"\n"
            ));
            mounts.push((program, String::from("lib/drigs:ro")));
            let mount = |path: &PathBuf| (path.clone(), format!("lib/{}:ro", file_name(path)));
            mounts.extend(self.libraries.iter().map(mount));
        }
        let mounts = mounts.into_iter();
        mounts
            .map(|(host, inside)| (path_text(&host), format!("{CONTAINER_DIR}/{inside}")))
            .into_map()
    }
}

/// Returns the variables for the network interface, and [`NODE_DEFAULTS`], without those that the job has itself. A launcher's
/// variables are only in the latter, because a launcher that the script starts without `srun` runs on one node.
fn node_defaults(gang: &Gang, submitted: &Variables) -> serde_json::Result<Variables> {
    let captured = submit_context::captured(submitted).into_map();
    let is_unset = |(name, _): &(String, String)| {
        !submitted.contains_key(name) && !captured.contains_key(name)
    };
    let mut env = gang.interfaces().filter(is_unset).into_map();
    let mut for_tasks = env.clone();
    for_tasks.extend(gang.launcher_defaults().into_iter().filter(is_unset));
    env.insert(NODE_DEFAULTS.to_owned(), serde_json::to_string(&for_tasks)?);
    Ok(env)
}

/// Returns the files for the job's standard streams on this node, or `None` if there are none. Fails with a message for the user if
/// a path is malformed.
pub fn stdio_files(
    assignment: &Assignment,
    work: &Work,
    launch: &Launch,
) -> Result<Option<Box<JobStdio>>, String> {
    let Assignment { attempt, spec, node, nodes, .. } = assignment;
    let files = &spec.batch().stdio;
    let has_files = files.stdin.is_some() || files.stdout.is_some() || files.stderr.is_some();
    if !has_files || launch.is_standby() {
        return Ok(None);
    }
    let values = PathValues {
        job: attempt.task.job.0,
        task: attempt.task.index,
        number: spec.task_number(attempt.task.job, attempt.task.index),
        node: *node,
        worker: &work.worker,
        sweep: spec.sweep.as_deref(),
    };
    let expand = |path: &Option<String>| path.as_deref().map(|it| values.expand(it)).transpose();
    let elsewhere = PathValues { node: node + 1, worker: "", ..values };
    let mut outputs = files.stdout.iter().chain(&files.stderr);
    let new_dirs = outputs.clone().flat_map(|path| values.job_directories(path)).collect();
    let is_shared = launch.steps.is_none()
        && *nodes > 1
        && outputs.any(|path| values.expand(path) == elsewhere.expand(path));
    let files = StdioFiles {
        stdin: expand(&files.stdin)?,
        stdout: expand(&files.stdout)?,
        stderr: expand(&files.stderr)?,
        ..files.clone()
    };
    let dirs = match spec.container.as_ref().filter(|_| spec.uses_container()) {
        None => vec![launch.working_dir.clone()],
        Some(container) => {
            let own = work
                .host_dir
                .as_ref()
                .map(|top| spec.subdirectory().map_or(top.clone(), |it| format!("{top}/{it}")));
            let inside = own.or(work.working_dir.clone());
            let mounted = inside.as_ref().and_then(|it| host_path(it.as_ref(), &container.volumes));
            let home = work.account.as_ref().map(|it| it.home.clone());
            let home = home.or_else(|| env::var("HOME").ok());
            let submitted_from = work.env.get(SUBMIT_DIR).cloned();
            [mounted.as_deref().map(path_text), inside, submitted_from, home]
                .into_iter()
                .flatten()
                .collect()
        }
    };
    Ok(Some(Box::new(JobStdio { files, dirs, account: work.account.clone(), is_shared, new_dirs })))
}

/// Whether all users have the execute permission on `path` and on every directory above it.
fn is_public(path: &Path) -> bool {
    let mode = |path: &Path| fs::metadata(path).map_or(0, |it| it.permissions().mode());
    path.ancestors().all(|path| mode(path) & 0o011 == 0o011)
}

/// Returns the shared libraries of this process.
fn shared_libraries() -> BTreeSet<PathBuf> {
    let paths = drigs_client::proc::mapped_files();
    paths.filter(|path| file_name(path).contains(".so.") && path.exists()).into_set()
}

fn file_name(path: &Path) -> String {
    path_text(path.file_name().unwrap_or_default().as_ref())
}

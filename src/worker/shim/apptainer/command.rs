//! Builds the `apptainer exec` command, in the process that becomes it.

use std::{fs, path::Path};

use rustix::process::{Resource, Rlimit, setrlimit};
use serde::{Deserialize, Serialize};

use crate::data::attempt_dir::Launch;
use crate::data::settings::apptainer::{EXEC, Image, ImageConfig, Instance, Settings};
use crate::system::env::{CONTAINER_CACHE, CONTAINER_HOME, NONCE, env_var};
use crate::system::sys::error_text;
use drigs_client::spec::container_home;
use drigs_core::model::{Bytes, Container, Sort as _, submit_context::Variables};

/// Variables that Apptainer's shell interpreter drops, or takes as instructions.
const RESERVED: [&str; 6] = ["UID", "EUID", "GID", "DIRSTACK", "APPEND_PATH", "PREPEND_PATH"];
const ULIMITS: [(&str, Resource); 15] = [
    ("core", Resource::Core),
    ("cpu", Resource::Cpu),
    ("data", Resource::Data),
    ("fsize", Resource::Fsize),
    ("locks", Resource::Locks),
    ("memlock", Resource::Memlock),
    ("msgqueue", Resource::Msgqueue),
    ("nice", Resource::Nice),
    ("nofile", Resource::Nofile),
    ("nproc", Resource::Nproc),
    ("rss", Resource::Rss),
    ("rtprio", Resource::Rtprio),
    ("rttime", Resource::Rttime),
    ("sigpending", Resource::Sigpending),
    ("stack", Resource::Stack),
];

/// An `apptainer exec` that lacks only the command and its variables.
#[derive(Debug, Serialize, Deserialize)]
pub struct Invocation {
    /// The program and its flags.
    flags: Vec<String>,
    /// The image's directory, and its entry point.
    operands: Vec<String>,
    /// The environment of Apptainer itself.
    host_env: Variables,
    /// The container's variables that the job's override.
    defaults: Variables,
    /// See [`Instance::step_variables`].
    pub(super) step_variables: Option<Vec<String>>,
}

/// Applies the container's ulimits to this process, and checks the size of `/dev/shm`. Call it with the worker's rights.
pub fn check_host(container: &Container) -> Result<(), String> {
    if let Some(wanted) = container.shm_size {
        let size = rustix::fs::statvfs("/dev/shm").map_or(0, |it| it.f_blocks * it.f_frsize);
        if size < wanted.0 {
            return Err(format!(
                "--shm-size is {wanted}, but Apptainer uses the worker's /dev/shm, which has {}; enlarge it, or ask for less",
                Bytes(size)
            ));
        }
    }
    for (name, limit) in &container.ulimits {
        let Some((_, resource)) = ULIMITS.iter().find(|(known, _)| known == name) else {
            let known = ULIMITS.map(|(name, _)| name).join(", ");
            return Err(format!("unknown ulimit `{name}`; the names are {known}"));
        };
        let value = u64::try_from(*limit).ok();
        setrlimit(*resource, Rlimit { current: value, maximum: value }).map_err(|errno| {
            let cause = error_text(&errno.into());
            format!("cannot set the ulimit {name}={limit}: {cause}; raise the worker's own limit")
        })?;
    }
    Ok(())
}

impl Invocation {
    /// Creates the container's directories, and checks its mounts. Call it as the job's user.
    pub fn new(
        launch: &Launch,
        settings: &Settings,
        instance: &Instance,
        image: &Image,
    ) -> Result<Invocation, String> {
        let config = image.config.as_deref().map(read_config).transpose()?.unwrap_or_default();
        let user = launch.account.as_ref().map_or(&settings.apptainer.agent_user, |it| &it.name);
        let mut defaults = config.variables;
        defaults.extend(["USER", "LOGNAME"].map(|name| env_var((name, user.clone()))));

        // `--nv` puts the driver's libraries there. A plain root directory lacks the script that adds them to the path.
        if settings.has_gpus
            && image.root.is_dir()
            && !image.root.join(".singularity.d/env").exists()
        {
            defaults
                .entry(String::from("LD_LIBRARY_PATH"))
                .or_insert_with(|| "/.singularity.d/libs".into());
        }

        let mut volumes = Vec::from_iter(instance.container.volumes.clone());
        let targets = Vec::from_iter(instance.container.volumes.values().map(|it| split(it).0));
        // A job's own `HOME` is already the path in the container, but a step has the host's.
        let host_home = launch.env.get("HOME").filter(|_| instance.step_variables.is_some());
        let home =
            host_home.and_then(|it| container_home::mounted(&instance.container.volumes, it));
        defaults.extend(home.map(|it| env_var(("HOME", it))));
        if !launch.env.contains_key("HOME") && !targets.contains(&Path::new(CONTAINER_HOME)) {
            defaults.extend([env_var(("XDG_CACHE_HOME", CONTAINER_CACHE.to_owned()))]);
            let is_free = !targets.iter().any(|it| Path::new(CONTAINER_CACHE).starts_with(it));
            let cache = instance.cache.iter().filter(|_| is_free);
            volumes.extend(cache.map(|dir| (dir.clone(), CONTAINER_CACHE.to_owned())));
        }
        for (name, target) in [("home", CONTAINER_HOME), ("tmp", "/tmp"), ("var-tmp", "/var/tmp")] {
            if !targets.contains(&Path::new(target)) {
                let dir = settings.scratch.join(format!("container-{name}"));
                fs::create_dir_all(&dir).map_err(|error| {
                    format!("cannot create `{}`: {}", dir.display(), error_text(&error))
                })?;
                volumes.push((dir.display().to_string(), target.to_owned()));
            }
        }
        volumes.extend(instance.volumes.clone());
        // A mount would hide an earlier one below it.
        volumes.order_by_key(|(_, target)| split(target).0.components().count());

        let mut flags = vec![settings.apptainer.program.display().to_string()];
        flags.extend(EXEC.into_iter().chain(settings.has_gpus.then_some("--nv")).map(String::from));
        let dir = instance.working_dir.clone().or(config.working_dir).filter(|it| !it.is_empty());
        flags.push(format!("--pwd={}", dir.as_deref().unwrap_or("/")));
        for (source, target) in &volumes {
            flags.push(mount_flag(source, target)?);
        }
        let mut operands = vec![image.root.display().to_string()];
        operands.extend(config.entrypoint.filter(|_| instance.uses_entrypoint).unwrap_or_default());
        let mut host_env = settings.apptainer.environment();
        host_env.insert(NONCE.to_owned(), launch.nonce.clone());
        let step_variables = instance.step_variables.clone();
        Ok(Invocation { flags, operands, host_env, defaults, step_variables })
    }

    /// Replaces a command and its variables by those that run it in the container. Returns a warning about variables that
    /// Apptainer cannot pass.
    pub(super) fn wrap(
        mut self,
        argv: &mut Vec<String>,
        env: &mut Variables,
    ) -> Result<Option<String>, String> {
        self.defaults.append(env);
        self.defaults.remove("PWD");
        let home = self.defaults.remove("HOME").unwrap_or_else(|| CONTAINER_HOME.to_owned());
        if !home.starts_with('/') || home.contains(':') {
            return Err(String::from("Apptainer needs HOME to be an absolute path without `:`"));
        }
        self.flags.push(format!("--home={home}"));
        *argv = [self.flags, self.operands, std::mem::take(argv)].concat();
        let (passed, dropped): (Variables, Variables) =
            self.defaults.into_iter().partition(|(name, _)| can_pass(name));
        // `--env` would show the values to all users, and `--env-file` evaluates them even with `--no-eval`.
        env.extend(passed.into_iter().map(|(name, value)| (format!("APPTAINERENV_{name}"), value)));
        env.extend(self.host_env);
        let names = Vec::from_iter(dropped.into_keys()).join(", ");
        Ok((!names.is_empty())
            .then(|| format!("Apptainer cannot pass variables with these names: {names}")))
    }
}

/// One name that a shell rejects makes Apptainer drop all variables.
fn can_pass(name: &str) -> bool {
    name.starts_with(|c: char| !c.is_ascii_digit())
        && name.chars().all(|c| c.is_ascii_alphanumeric() || c == '_')
        && !RESERVED.contains(&name)
}

fn read_config(path: &Path) -> Result<ImageConfig, String> {
    let config = fs::read(path).and_then(|json| Ok(serde_json::from_slice(&json)?));
    config.map_err(|error| format!("cannot read `{}`: {}", path.display(), error_text(&error)))
}

/// Splits the target of a volume into its path and its options.
fn split(target: &str) -> (&Path, &str) {
    let (path, options) = target.split_once(':').unwrap_or((target, "rw"));
    (Path::new(path), options)
}

fn mount_flag(source: &str, target: &str) -> Result<String, String> {
    let failed = |cause: &str| format!("cannot mount `{source}` at `{target}`: {cause}");
    let (path, options) = split(target);
    if !source.starts_with('/') || !path.is_absolute() {
        return Err(failed("both paths must be absolute"));
    }
    let access = match options {
        "rw" => "",
        "ro" => ",ro",
        _ => return Err(failed("Apptainer supports only the options ro and rw")),
    };
    fs::metadata(source).map_err(|error| failed(&error_text(&error)))?;
    // The value is a line of CSV.
    let [source, path] = [source, &path.to_string_lossy()].map(|it| it.replace('"', "\"\""));
    Ok(format!("--mount=type=bind,\"source={source}\",\"destination={path}\"{access}"))
}

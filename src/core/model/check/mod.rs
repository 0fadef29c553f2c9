//! Validation of job specs, queues, tokens, quotas, reservations and the scheduling policy. Clients validate to report errors
//! early; controllers validate to keep invalid data out of the Raft log.

pub(super) mod batch;
pub(super) mod constraints;
pub(super) mod notify;
mod project;
pub(super) mod remote;
pub mod typos;

use std::collections::BTreeSet;

use crate::model::{
    Backend, Bytes, Container, Files, GpuRequest, Grant, HalfLife, JobId, JobSpec, Launcher,
    Layout, LostAfter, MAX_FAILOVER, MIN_FAILOVER, MilliCpus, Millis, Notice, Queue, RetryCause,
    RuleChange, Setting, TokenName, text::shorten,
};

/// A validation error in one field.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{field}: {message}")]
pub struct SpecError {
    /// The field's name, such as `gpu_memory` or `time_limit`.
    pub field: &'static str,
    pub message: String,
}

pub(super) type Check = Result<(), SpecError>;

pub(super) const FILES_WITH_WORKING_DIR: &str = "uploaded files cannot be combined with `working_dir` (-C, --chdir); the job runs in a copy of the uploaded files";

/// Measures an encoding without storing it.
struct ByteCounter(usize);

impl std::io::Write for ByteCounter {
    fn write(&mut self, bytes: &[u8]) -> std::io::Result<usize> {
        self.0 += bytes.len();
        Ok(bytes.len())
    }

    fn flush(&mut self) -> std::io::Result<()> {
        Ok(())
    }
}

impl JobSpec {
    /// Maximum size of a whole spec in its stored form (JSON), in bytes. The archive of [`Files`] has its own limit.
    pub const MAX_SIZE: usize = 1 << 20;
    /// The kernel's size limit for one argument or environment variable: `MAX_ARG_STRLEN` minus the final NUL.
    pub const MAX_WORD: usize = (128 << 10) - 1;
    pub const MAX_NAME: usize = 200;
    /// Maximum length of a rendezvous address, as for a DNS name.
    pub const MAX_ADDRESS: usize = 253;
    pub const MAX_NODES: u32 = 1024;
    /// Maximum number of GPUs per node.
    pub const MAX_GPUS: u32 = 1024;
    /// Maximum number of ranks per node.
    pub const MAX_RANKS: u32 = 1024;
    pub const MAX_CPUS: MilliCpus = MilliCpus::from_cores(100_000);
    pub const MAX_MEMORY: Bytes = Bytes(1 << 50);
    pub const MAX_RETRIES: u32 = 100;
    pub const MAX_GRACE: Millis = Millis::from_hours(24);
    pub const MAX_DEPENDENCIES: usize = 1000;

    /// Validates the spec, without regard to the cluster's size.
    ///
    /// # Errors
    /// Reports the first invalid field.
    pub fn check(&self) -> Check {
        check_name("name", "the job's name", &self.name)?;
        check_queue(self.queue.as_str())?;
        at_most("priority", self.priority, Self::MAX_PRIORITY)?;
        self.check_request()?;
        self.check_layout()?;
        self.check_command()?;
        self.check_env()?;
        if let Some(dir) = &self.working_dir {
            check_path("working_dir", dir)?;
        }
        self.check_files()?;
        self.check_remote()?;
        self.check_project()?;
        self.notify.iter().try_for_each(|notify| notify.check())?;
        self.check_container()?;
        self.check_distribution()?;
        self.check_times()?;
        self.check_retry_and_stop()?;
        self.check_sweep()?;
        self.check_array()?;
        self.check_dependencies()?;
        self.check_constraints()?;
        self.check_batch()?;
        self.labels.iter().try_for_each(|(key, value)| check_label(key, value))?;
        // Last, because the other errors name their field.
        self.check_size()
    }

    fn check_size(&self) -> Check {
        let mut counter = ByteCounter(0);
        serde_json::to_writer(&mut counter, self).expect("a spec's maps have string keys");
        let size = counter.0;
        if size <= Self::MAX_SIZE {
            return Ok(());
        }
        let (size, remedy) = (Bytes(size as u64), "put long arguments and variables into files");
        invalid("spec", format!("the job spec's size {size} exceeds the limit of 1M; {remedy}"))
    }

    fn check_request(&self) -> Check {
        let request = &self.request;
        if request.cpus == MilliCpus(0) {
            return invalid(
                "cpus",
                "the number of CPUs must be greater than 0; fractions such as 0.5 are allowed",
            );
        }
        at_most("cpus", request.cpus, Self::MAX_CPUS)?;
        at_most("memory", request.memory, Self::MAX_MEMORY)?;
        check_gpus(&request.gpus)
    }

    fn check_layout(&self) -> Check {
        match self.layout {
            Layout::Nodes(0) => invalid("nodes", "must be at least 1"),
            Layout::Nodes(nodes) => at_most("nodes", nodes, Self::MAX_NODES),
            Layout::Anywhere if self.request.gpus.count == 0 => {
                invalid("nodes", "a node count of `any` is only valid for jobs that request GPUs")
            }
            Layout::Single | Layout::Anywhere => Ok(()),
        }
    }

    fn check_command(&self) -> Check {
        let Some(program) = self.command.first() else {
            return invalid("command", "the command is empty");
        };
        if program.trim().is_empty() {
            return invalid("command", "the program's name is empty");
        }
        if let Some(what) = find_control(program) {
            return invalid("command", format!("the program's name contains a {what}"));
        }
        for (index, word) in self.command.iter().enumerate() {
            if word.contains('\0') {
                return invalid("command", format!("argument {index} contains a NUL byte"));
            }
            if word.len() > Self::MAX_WORD {
                let size = Bytes(word.len() as u64);
                return invalid(
                    "command",
                    format!("argument {index} is {size}; the limit is 128K"),
                );
            }
        }
        Ok(())
    }

    fn check_env(&self) -> Check {
        for (name, value) in &self.env {
            if name.is_empty() {
                return invalid("env", "an environment variable has no name");
            }
            if let Some(bad) =
                name.chars().find(|c| *c == '=' || c.is_whitespace() || c.is_control())
            {
                return invalid("env", format!("variable name {name:?} cannot contain {bad:?}"));
            }
            if let Some(what) = find_control(value) {
                return invalid("env", format!("the value of `{name}` contains a {what}"));
            }
            if name.len() + 1 + value.len() > Self::MAX_WORD {
                let size = Bytes(value.len() as u64);
                return invalid("env", format!("variable `{name}` is {size}; the limit is 128K"));
            }
        }
        Ok(())
    }

    fn check_container(&self) -> Check {
        match (self.container.as_deref(), self.backend) {
            (None, Backend::Docker) => {
                invalid("container", "the docker backend requires a container image")
            }
            (None, Backend::Native | Backend::Distributed) => Ok(()),
            (Some(_), Backend::Distributed) if self.launcher() == Launcher::Drigs => invalid(
                "launcher",
                "the launcher must be `torchrun` or `command` for a distributed job in a container",
            ),
            (Some(Container { image, volumes, shm_size, ulimits, .. }), _) => {
                check_name("container", "the image's name", image)?;
                if image.contains(' ') {
                    return invalid("container", format!("image name {image:?} contains a space"));
                }
                if image.starts_with('-') {
                    return invalid("container", format!("image name {image:?} starts with `-`"));
                }
                for path in volumes.iter().flat_map(|(host, inside)| [host, inside]) {
                    check_path("volumes", path)?;
                }
                if *shm_size == Some(Bytes(0)) {
                    return invalid("shm_size", "must be greater than 0");
                }
                let is_invalid = |(name, limit): &(&String, &i64)| {
                    **limit < -1 || !name.chars().all(|c| c.is_ascii_lowercase()) || name.is_empty()
                };
                match ulimits.iter().find(is_invalid) {
                    Some((name, limit)) => invalid(
                        "ulimits",
                        format!(
                            "invalid ulimit `{name}={limit}`; examples: memlock=-1, nofile=65536"
                        ),
                    ),
                    None => Ok(()),
                }
            }
        }
    }

    fn check_files(&self) -> Check {
        let Some(files) = &self.files else { return Ok(()) };
        if files.size > Files::MAX_SIZE {
            let (size, max) = (files.size, Files::MAX_SIZE);
            return invalid(
                "files",
                format!(
                    "the upload is {size} compressed; the limit is {max}. Leave out data files"
                ),
            );
        }
        match (&files.packed, &self.working_dir) {
            (None, _) => {
                invalid("files", "the request does not include the archive of the job's files")
            }
            (Some(_), Some(_)) => invalid("files", FILES_WITH_WORKING_DIR),
            (Some(_), None) => Ok(()),
        }
    }

    fn check_distribution(&self) -> Check {
        let Some(distribution) = &self.distribution else { return Ok(()) };
        let (size, gpus) = (distribution.world_size, self.request.gpus.count);
        at_most("mode", Bytes(distribution.mode.len() as u64), Bytes(Self::MAX_NAME as u64))?;
        distribution.master_addr.iter().try_for_each(|address| check_address(address))?;
        if distribution.stall_after == Some(Millis(0)) {
            return invalid("stall_after", "must be longer than 0");
        }
        match self.backend {
            Backend::Distributed if self.layout == Layout::Anywhere && size != gpus => invalid(
                "world_size",
                format!(
                    "the number of ranks must be {gpus}, not {size}: with `nodes: any` there is one rank per GPU"
                ),
            ),
            Backend::Distributed if size < self.nodes() => invalid(
                "world_size",
                format!(
                    "the number of ranks must be at least {} (one rank per node), not {size}",
                    self.nodes()
                ),
            ),
            Backend::Distributed if size / self.nodes().max(1) > Self::MAX_RANKS => invalid(
                "world_size",
                format!(
                    "a world size of {size} exceeds the limit of {} ranks per node",
                    Self::MAX_RANKS
                ),
            ),
            Backend::Native | Backend::Docker if distribution.launcher != Launcher::Drigs => {
                invalid("launcher", "requires the `distributed` backend")
            }
            Backend::Native | Backend::Docker if distribution.stall_after.is_some() => {
                invalid("stall_after", "requires the `distributed` backend")
            }
            Backend::Native | Backend::Docker | Backend::Distributed => Ok(()),
        }
    }

    fn check_times(&self) -> Check {
        if self.time_limit == Some(Millis(0)) {
            return invalid("time_limit", "must be longer than 0");
        }
        at_most("grace", self.stop.grace, Self::MAX_GRACE)?;
        self.check_checkpoint()?;
        match self.lost_after {
            Some(LostAfter::After(length)) if length < Millis::from_secs(1) => {
                invalid("lost_after", "must be at least 1s")
            }
            Some(LostAfter::After(_) | LostAfter::Keep) | None => Ok(()),
        }
    }

    fn check_checkpoint(&self) -> Check {
        let Some(checkpoint) = &self.checkpoint else { return Ok(()) };
        if checkpoint.interval == Millis(0) {
            return invalid("checkpoint", "the checkpoint interval must be longer than 0");
        }
        if let Some(dir) = &checkpoint.dir {
            match self.remote().checkpoint_sync && !dir.starts_with('/') {
                true => Self::check_relative_checkpoint_dir(dir)?,
                false => check_path("checkpoint_dir", dir)?,
            }
        }
        let Some(Notice { signal, before }) = checkpoint.notice else { return Ok(()) };
        let error = |message: String| invalid("checkpoint_signal", message);
        match self.time_limit {
            _ if !(1..=64).contains(&signal) => error(format!("signal {signal} is not in 1-64")),
            _ if before == Millis(0) => error(String::from(
                "the time between the checkpoint signal and the stop signal must be longer than 0",
            )),
            _ if before > Self::MAX_GRACE => error(format!(
                "the time between the checkpoint signal and the stop signal ({before}) exceeds the limit of {}",
                Self::MAX_GRACE
            )),
            Some(limit) if before >= limit => error(format!(
                "the time between the checkpoint signal and the stop signal ({before}) must be shorter than the time limit of {limit}"
            )),
            Some(_) | None => Ok(()),
        }
    }

    fn check_retry_and_stop(&self) -> Check {
        at_most("retry", self.retry.max, Self::MAX_RETRIES)?;
        for cause in &self.retry.on {
            if let RetryCause::ExitCode(code @ (..=0 | 256..)) = cause {
                return invalid(
                    "retry",
                    format!("cannot retry on exit code {code}: the code must be from 1 to 255"),
                );
            }
        }
        match self.retry.vram_percent {
            Some(_) if self.request.gpus.count == 0 => {
                return invalid(
                    "retry_gpu_memory",
                    "retrying with more VRAM is only valid for jobs that request GPUs",
                );
            }
            Some(_) if self.retry.max == 0 => {
                return invalid("retry_gpu_memory", "requires a retry count (`retry`)");
            }
            Some(percent) if !(101..=10_000).contains(&percent) => {
                return invalid(
                    "retry_gpu_memory",
                    format!(
                        "the VRAM for a retry must be 101-10000% of the previous attempt's VRAM request, not {percent}%"
                    ),
                );
            }
            Some(_) | None => {}
        }
        match self.stop.signal {
            1..=64 => Ok(()),
            signal => invalid("signal", format!("signal {signal} is not in 1-64")),
        }
    }

    fn check_array(&self) -> Check {
        let Some(array) = &self.array else { return Ok(()) };
        let tasks = array.indices.len();
        if tasks == 0 {
            return invalid("array", "the array has no tasks");
        }
        if tasks > Self::MAX_TASKS {
            return invalid(
                "array",
                format!("the array's {tasks} tasks exceed the limit of {}", Self::MAX_TASKS),
            );
        }
        let ranges = array.indices.ranges().count();
        if ranges > Self::MAX_RANGES {
            return invalid(
                "array",
                format!(
                    "the array's indices form {ranges} separate ranges; the limit is {} (0-9 is one range, 0-9:2 is five)",
                    Self::MAX_RANGES
                ),
            );
        }
        match array.max_running {
            Some(0) => invalid(
                "array",
                "the concurrency limit after `%` must be at least 1, as in 0-99%4 (4 tasks at a time)",
            ),
            Some(_) | None => Ok(()),
        }
    }

    fn check_dependencies(&self) -> Check {
        let mut seen = BTreeSet::new();
        for dependency in &self.dependencies {
            if dependency.job == JobId(0) {
                return invalid("depends_on", "there is no job 0; job ids start at 1");
            }
            if !seen.insert(dependency.job) {
                return invalid("depends_on", format!("job {} is listed twice", dependency.job));
            }
        }
        Ok(())
    }
}

fn check_gpus(gpus: &GpuRequest) -> Check {
    at_most("gpus", gpus.count, JobSpec::MAX_GPUS)?;
    if let Some(memory) = gpus.memory {
        if gpus.count == 0 {
            return invalid("gpu_memory", "GPU memory is requested, but `gpus` is 0");
        }
        if memory == Bytes(0) || memory > JobSpec::MAX_MEMORY {
            return invalid(
                "gpu_memory",
                format!(
                    "the GPU memory must be greater than 0 and at most {}, not {memory}",
                    JobSpec::MAX_MEMORY
                ),
            );
        }
    }
    if gpus.sharing && gpus.memory.is_none() {
        return invalid(
            "gpu_sharing",
            "GPU sharing requires `gpu_memory` (--gpu-mem), the amount of VRAM to allocate on each shared GPU",
        );
    }
    match &gpus.model {
        Some(model) => check_name("gpu", "the GPU's model", model),
        None => Ok(()),
    }
}

/// Unicode bidirectional control characters, which could disguise a row in a table.
const BIDI_CONTROLS: [char; 9] = [
    '\u{202a}', '\u{202b}', '\u{202c}', '\u{202d}', '\u{202e}', '\u{2066}', '\u{2067}', '\u{2068}',
    '\u{2069}',
];

/// Validates a user name.
///
/// # Errors
/// The name is empty, too long, or contains control characters.
pub fn check_user(name: &str) -> Check {
    check_name("user", "the user's name", name)
}

pub(super) fn check_name(field: &'static str, what: &str, name: &str) -> Check {
    if name.trim().is_empty() {
        return invalid(field, format!("{what} is empty"));
    }
    if let Some(control) = find_control(name) {
        return invalid(field, format!("{what} contains a {control}"));
    }
    if name.contains(BIDI_CONTROLS) {
        return invalid(field, format!("{what} contains a bidirectional control character"));
    }
    if name.len() > JobSpec::MAX_NAME {
        let max = JobSpec::MAX_NAME;
        return invalid(field, format!("{what} is {} bytes long; the limit is {max}", name.len()));
    }
    Ok(())
}

/// Validates a queue name.
///
/// # Errors
/// The name is empty, too long, or contains an invalid character.
pub fn check_queue(name: &str) -> Check {
    check_name("queue", "the queue's name", name)?;
    let bad = name.chars().find(|c| !c.is_alphanumeric() && !"-_.".contains(*c));
    match bad {
        Some(bad) => invalid(
            "queue",
            format!("the name `{name}` contains {bad:?}; use letters, digits, `-`, `_` and `.`"),
        ),
        None => Ok(()),
    }
}

/// Validates a token that an operator wants to create.
///
/// # Errors
/// The token's name, or the permissions that it would grant, are invalid.
pub fn check_token(name: &TokenName, grant: &Grant) -> Check {
    let name = name.as_str();
    check_name("name", "the token's name", name)?;
    if let Some(bad) = name.chars().find(|c| !c.is_ascii_alphanumeric() && !"-_.".contains(*c)) {
        let hint = "use letters, digits, `-`, `_` and `.`";
        return invalid("name", format!("the name `{name}` contains {bad:?}; {hint}"));
    }
    match grant {
        Grant::Person { user, .. } => check_user(user.as_str()),
        Grant::Join { uses: Some(0), .. } => invalid("uses", "must be at least 1"),
        Grant::Join { owner, .. } => owner.iter().try_for_each(|it| check_user(it.as_str())),
        Grant::Worker { .. } => invalid(
            "role",
            "a worker's token cannot be created directly, because a worker gets its own token when it joins; create a join token instead",
        ),
    }
}

impl Queue {
    /// Validates the queue's settings.
    ///
    /// # Errors
    /// Reports the first invalid setting.
    pub fn check(&self) -> Check {
        at_most("priority", self.priority, JobSpec::MAX_PRIORITY)?;
        at_most("max_gpus", self.max_gpus.unwrap_or_default().into(), MAX_GPUS)?;
        at_most("guaranteed_gpus", self.guaranteed_gpus.into(), MAX_GPUS)?;
        at_most("users", self.users.len() as u64, MAX_USERS)?;
        self.users.iter().try_for_each(|user| check_user(user.as_str()))?;
        self.limits().check()?;
        self.idle_gpus.problem().map_or(Ok(()), |problem| invalid("idle_gpus", problem))?;
        check_weight(self.weight)
    }
}

impl RuleChange {
    /// Validates a change to the policy, a quota or a reservation. Checks that need the cluster's state run later, when the
    /// change is applied.
    ///
    /// # Errors
    /// Reports the first invalid field.
    pub fn check(&self) -> Check {
        match self {
            RuleChange::Policy(it) if !HalfLife::RANGE.contains(&it.half_life().0) => {
                invalid("half_life", "must be from 1s to 365d")
            }
            RuleChange::Policy(_) | RuleChange::Unbook { .. } => Ok(()),
            RuleChange::Set(setting) => check_setting(setting),
            RuleChange::Role { name, .. } => check_user(name.as_str()),
            RuleChange::User { name, rule } => {
                check_user(name.as_str())?;
                check_weight(rule.weight)
            }
            RuleChange::Book { name, booking } => {
                check_name("reservation", "the reservation's name", name)?;
                booking.users.iter().try_for_each(|user| check_user(user.as_str()))
            }
        }
    }
}

fn check_setting(setting: &Setting) -> Check {
    match setting {
        Setting::StorageQuota { user, .. } => {
            user.iter().try_for_each(|user| check_user(user.as_str()))
        }
        Setting::Retention(Millis(0)) => invalid("retention", "must be longer than 0"),
        Setting::MaxFilesSize(Bytes(0)) => invalid("max_files_size", "must be greater than 0"),
        Setting::Failover { timeout: Some(timeout) }
            if !(MIN_FAILOVER..=MAX_FAILOVER).contains(timeout) =>
        {
            invalid(
                "failover",
                format!(
                    "the failover timeout must be from {MIN_FAILOVER} to {MAX_FAILOVER}, or off"
                ),
            )
        }
        Setting::WithholdGpu { gpu, reason } => {
            let is_valid =
                |text: &String| (1..=256).contains(&text.len()) && find_control(text).is_none();
            match is_valid(gpu) && reason.iter().all(is_valid) {
                true => Ok(()),
                false => invalid(
                    "reason",
                    "the reason and the UUID must have 1 to 256 bytes, without control characters",
                ),
            }
        }
        Setting::ReleaseModel(name) => check_model(name),
        Setting::Retention(_)
        | Setting::CudaCheck(_)
        | Setting::MaxFilesSize(_)
        | Setting::Protection(_)
        | Setting::PrivateJobs(_)
        | Setting::Failover { .. } => Ok(()),
    }
}

/// Maximum length of an absolute path: Linux's `PATH_MAX` without the final NUL.
const MAX_PATH: usize = 4095;
/// Upper bound for a queue's GPU limit and guarantee.
const MAX_GPUS: u64 = 1_000_000;
/// Maximum length of a queue's list of allowed users.
const MAX_USERS: u64 = 1000;

/// Validates the fair-share weight of a queue or user.
fn check_weight(weight: u32) -> Check {
    match weight {
        0 => invalid("weight", "must be at least 1"),
        weight => at_most("weight", weight, 1_000_000),
    }
}

fn check_address(address: &str) -> Check {
    let (length, max) = (address.len(), JobSpec::MAX_ADDRESS);
    let is_allowed = |c: char| c.is_ascii_alphanumeric() || "-._:%[]".contains(c);
    let problem = if length > max {
        format!("is {length} bytes long, and the limit is {max}")
    } else if length == 0 || address.starts_with('-') || !address.chars().all(is_allowed) {
        format!("is {address:?}")
    } else {
        return Ok(());
    };
    let remedy = "give a host name or IP address, or omit the key to use the worker of rank 0";
    invalid("master_addr", format!("`master_addr` {problem}; {remedy}"))
}

fn check_path(field: &'static str, path: &str) -> Check {
    if path.len() > MAX_PATH {
        let length = path.len();
        return invalid(field, format!("the path is {length} bytes long; the limit is {MAX_PATH}"));
    }
    if let Some(control) = find_control(path) {
        return invalid(field, format!("the path {path:?} contains a {control}"));
    }
    match path.starts_with('/') {
        true => Ok(()),
        false => invalid(field, format!("`{path}` is not an absolute path")),
    }
}

fn check_label(key: &str, value: &str) -> Check {
    check_name("labels", "a label's name", key)?;
    match find_control(value) {
        Some(control) => invalid("labels", format!("the value of `{key}` contains a {control}")),
        None => Ok(()),
    }
}

/// Describes the first control character in `text` other than a tab.
pub(super) fn find_control(text: &str) -> Option<&'static str> {
    text.chars().find(|c| c.is_control() && *c != '\t').map(|c| match c {
        '\0' => "NUL byte",
        '\n' | '\r' => "line break",
        _ => "control character",
    })
}

pub(super) fn at_most<T: PartialOrd + std::fmt::Display>(
    field: &'static str,
    value: T,
    max: T,
) -> Check {
    match value > max {
        true => invalid(field, format!("{value} exceeds the limit of {max}")),
        false => Ok(()),
    }
}

pub(super) fn invalid(field: &'static str, message: impl Into<String>) -> Check {
    Err(SpecError { field, message: shorten(message.into()) })
}

#[cfg(test)]
mod tests;

fn check_model(name: &str) -> Check {
    const MAX_MODEL_LEN: usize = 256;
    if (1..=MAX_MODEL_LEN).contains(&name.len()) && name.chars().all(|c| c.is_ascii_graphic()) {
        return Ok(());
    }
    let message = format!(
        "{name:?} is not a model name; use up to {MAX_MODEL_LEN} ASCII characters without spaces, such as Qwen/Qwen3-8B"
    );
    invalid("model", message)
}

//! Parses the new settings of a job, from the flags of `drigs update` or an HTTP request.

use clap::Args;

use crate::spec::{
    InputError, Span, SubmitContext, constraints,
    value::{self, Parsed},
};
use drigs_core::model::{
    Dependencies, JobUpdate, Layout, Millis, QueueName, ResourceUpdate, ResultsSource,
};

/// New settings of a job, as the user wrote them. The flags and their values are those of `drigs submit`.
#[derive(Args, Clone, Debug, Default, PartialEq, Eq)]
#[command(next_help_heading = "Settings of any unfinished job")]
pub struct UpdateDraft {
    /// Time limit, counted from the start of the command: 90s, 30m, 4h, 2d or `none` (default unit: minutes)
    #[arg(short = 't', long = "time", value_name = "TIME", allow_hyphen_values = true)]
    pub time_limit: Option<String>,
    /// Priority, 0 to 1000000; higher runs first
    #[arg(long, value_name = "N", value_parser = value::priority, allow_negative_numbers = true)]
    pub priority: Option<u32>,
    /// Maximum number of array tasks that run at once, or `none`; running tasks continue
    #[arg(long, value_name = "N", allow_negative_numbers = true)]
    pub max_running: Option<String>,
    /// The same as --max-running: %4. An array's indices cannot be changed
    #[arg(short, long, value_name = "%N", conflicts_with = "max_running")]
    pub array: Option<String>,
    /// Workers on which no further task may start: gpu1,gpu2, `gpu[1-4]` or `none`
    #[arg(short = 'x', long, value_name = "WORKERS")]
    pub exclude: Option<String>,
    /// File or directory to add to the artifacts (repeatable). It also works for a finished job, while its worker has the files
    #[arg(long, value_name = "PATH", value_parser = super::remote::relative_path)]
    pub artifacts: Vec<String>,
    /// Log from which to read the results and curves. It also works for a finished job, while its worker has the files
    #[arg(long, value_name = "PATH")]
    pub results: Option<String>,
    /// Regular expression whose named groups are results, in the output or in --results (repeatable). It also works for a finished job
    #[arg(long = "results-pattern", value_name = "REGEX")]
    pub results_patterns: Vec<String>,
    /// Store snapshots of the job's directory from now on, and let every retry continue from its files. The job needs an upload
    #[arg(long)]
    pub resumable: bool,

    /// Queue (partition) to move the job to
    #[arg(short = 'p', long, alias = "partition", value_name = "QUEUE", help_heading = WAITING)]
    pub queue: Option<String>,
    /// Dependencies that replace the current ones: afterok:12:13,after:14, or `none`
    #[arg(short = 'd', long = "dependency", value_name = "LIST", help_heading = WAITING)]
    pub dependencies: Option<String>,
    /// Earliest start time: now, now+1h, 16:00 or 2026-01-31T16:00
    #[arg(long, value_name = "TIME", help_heading = WAITING)]
    pub begin: Option<String>,
    /// CPUs per node; fractions are allowed
    #[arg(short = 'c', long = "cpus-per-task", alias = "cpus", value_name = "N", allow_negative_numbers = true, help_heading = WAITING)]
    pub cpus: Option<String>,
    /// Memory per node: 512M, 16GB (default unit: MiB)
    #[arg(long = "mem", value_name = "SIZE", allow_negative_numbers = true, help_heading = WAITING)]
    pub memory: Option<String>,
    /// Total GPUs, with optional model and VRAM: 2, a100:2, A100:80GB:2; the model `any` allows all models
    #[arg(short = 'G', long, value_name = "GPUS", allow_negative_numbers = true, help_heading = WAITING)]
    pub gpus: Option<String>,
    /// GPUs per node, with optional model and VRAM: 4, a100:4
    #[arg(long, value_name = "GPUS", allow_negative_numbers = true, help_heading = WAITING)]
    pub gpus_per_node: Option<String>,
    /// Minimum VRAM per GPU, or with GPU sharing the VRAM to allocate; 0 for any
    #[arg(long = "gpu-mem", value_name = "SIZE", allow_negative_numbers = true, help_heading = WAITING)]
    pub gpu_memory: Option<String>,
    /// Share the GPU with other jobs; --gpu-sharing=false requests whole GPUs
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true", help_heading = WAITING)]
    pub gpu_sharing: Option<bool>,
    /// Minimum CUDA compute capability, such as 8.0 for an A100
    #[arg(long, value_name = "VERSION", help_heading = WAITING)]
    pub min_compute_capability: Option<String>,
    /// Number of nodes, or `any`
    #[arg(short = 'N', long, value_name = "N", allow_negative_numbers = true, help_heading = WAITING)]
    pub nodes: Option<String>,
}

/// The heading in `--help` of the settings that cannot change once a job has started.
const WAITING: &str = "Settings of a waiting job";

/// Whether a job update was written as flags or as job file keys. This decides how errors name a setting, and the default unit of
/// sizes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Syntax {
    Flags,
    /// The settings were written with the keys of a job file, such as `time_limit`.
    Keys,
}

impl UpdateDraft {
    /// Returns a warning for each size that is so small that its unit is probably missing.
    pub fn warnings(&self) -> Vec<String> {
        let sizes = [("--mem", &self.memory), ("--gpu-mem", &self.gpu_memory)].into_iter();
        sizes.filter_map(|(flag, text)| value::missing_unit(flag, text.as_ref()?)).collect()
    }

    /// Parses the new settings into a job update.
    ///
    /// # Errors
    /// Reports the first invalid value, with its flag or key.
    pub fn finish(&self, context: &SubmitContext, syntax: Syntax) -> Result<JobUpdate, InputError> {
        let begin = |text: &str| value::begin(text)?.at(context.now, &context.time_zone);
        let max_running = |text: &str| or_none(text, value::max_running);
        let max_running =
            syntax.parse(&self.max_running, "--max-running", "max_running", max_running)?;
        let dependencies = |text: &str| or_none::<Dependencies>(text, constraints::dependencies);
        Ok(JobUpdate {
            priority: self.priority,
            time_limit: syntax.parse(&self.time_limit, "--time", "time_limit", |text| {
                or_none(text, time_limit)
            })?,
            max_running: max_running.or(syntax.parse(
                &self.array,
                "--array",
                "array",
                array_limit,
            )?),
            exclude: syntax.parse(&self.exclude, "--exclude", "exclude", |text| {
                or_none(text, constraints::worker_names)
            })?,
            queue: self.queue.as_deref().map(QueueName::from),
            begin: syntax.parse(&self.begin, "--begin", "begin", begin)?,
            dependencies: syntax.parse(
                &self.dependencies,
                "--dependency",
                "depends_on",
                dependencies,
            )?,
            resources: self.resources(syntax)?,
            artifacts: self.artifacts.clone(),
            resumable: self.resumable,
            results: self.results(syntax)?,
            ..JobUpdate::default()
        })
    }

    fn results(&self, syntax: Syntax) -> Result<Option<ResultsSource>, InputError> {
        let path =
            syntax.parse(&self.results, "--results", "results", super::remote::relative_path)?;
        for pattern in &self.results_patterns {
            syntax.parse(
                &Some(pattern.clone()),
                "--results-pattern",
                "results_patterns",
                super::remote::results_pattern,
            )?;
        }
        Ok(Some(ResultsSource { path, patterns: self.results_patterns.clone() })
            .filter(|it| *it != ResultsSource::default()))
    }

    fn resources(&self, syntax: Syntax) -> Result<ResourceUpdate, InputError> {
        let size = match syntax {
            Syntax::Flags => value::memory,
            Syntax::Keys => value::memory_in_file,
        };
        let total = syntax.parse(&self.gpus, "--gpus", "gpus", value::gpus)?.unwrap_or_default();
        let each = syntax
            .parse(&self.gpus_per_node, "--gpus-per-node", "gpus_per_node", value::gpus)?
            .unwrap_or_default();
        let vram = syntax.parse(&self.gpu_memory, "--gpu-mem", "gpu_memory", size)?;
        Ok(ResourceUpdate {
            cpus: syntax.parse(&self.cpus, "--cpus-per-task", "cpus", value::cpus)?,
            memory: syntax.parse(&self.memory, "--mem", "memory", size)?,
            gpus: total.count,
            gpus_per_node: each.count,
            gpu_model: total
                .model
                .or(each.model)
                .map(|model| if model == "any" { String::new() } else { model }),
            gpu_memory: vram.or(total.memory).or(each.memory),
            gpu_sharing: self.gpu_sharing,
            min_compute_capability: syntax.parse(
                &self.min_compute_capability,
                "--min-compute-capability",
                "min_compute_capability",
                value::compute_capability,
            )?,
            layout: syntax.parse(&self.nodes, "--nodes", "nodes", layout)?,
        })
    }
}

impl Syntax {
    /// Parses one setting of a job update, if the user gave it. An error names the setting as the user wrote it: by its
    /// command-line flag or by its job file key.
    fn parse<T>(
        self,
        text: &Option<String>,
        flag: &'static str,
        key: &'static str,
        parse: impl Fn(&str) -> Parsed<T>,
    ) -> Result<Option<T>, InputError> {
        let name = if self == Syntax::Flags { flag } else { key };
        text.as_deref().map(parse).transpose().map_err(|message| Span::new(name).error(message))
    }
}

/// Parses a setting that the user can remove by giving the value `none`. For `none`, returns the type's default value, which a
/// [`JobUpdate`] treats as "remove this setting". Any other text goes to `parse`.
fn or_none<T: Default>(text: &str, parse: fn(&str) -> Parsed<T>) -> Parsed<T> {
    if text == "none" { Ok(T::default()) } else { parse(text) }
}

/// Parses a time limit that is longer than 0. The default unit is minutes.
///
/// # Errors
/// The text is not such a duration.
pub fn time_limit(text: &str) -> Parsed<Millis> {
    match value::time_limit(text)? {
        Millis(0) => {
            Err(String::from("the time limit must be longer than 0, or `none` for no limit"))
        }
        limit => Ok(limit),
    }
}

fn layout(text: &str) -> Parsed<Layout> {
    match value::nodes(text)?.into() {
        Layout::Nodes(0) => Err(String::from("must be at least 1")),
        layout => Ok(layout),
    }
}

fn array_limit(text: &str) -> Parsed<u32> {
    let error = "an array's indices cannot be changed; give only its concurrency limit, such as %4 or %none";
    or_none(text.strip_prefix('%').ok_or(error)?, value::max_running)
}

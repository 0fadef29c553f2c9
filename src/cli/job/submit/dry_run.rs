//! Output of `drigs submit --dry-run`.

mod files;

use std::{borrow::Cow, collections::BTreeMap, fmt::Write as _};

use serde::Serialize;

use self::files::Listing;
use crate::{job::inspect::resources, slurm::script::Mode};
use drigs_client::api::Submitted;
use drigs_client::spec::{changed_keys, files::Selection, shell_entrypoint};
use drigs_core::model::{
    JobSpec, counted,
    exports::LeftBehind,
    submit_context::{self, CONDA_PREFIX, SUBMIT_DIR, VIRTUAL_ENV},
};

/// The job settings that `drigs submit --dry-run` leaves out of its generic list of non-default settings, because its summary
/// already covers them. Keep `execution.env` here: otherwise the values of environment variables, which may be secret, would be
/// printed.
const SUMMARIZED: &str = "name queue nodes time_limit execution.entrypoint execution.env execution.working_dir \
    runtime.container_image resources.cpus resources.memory_bytes resources.gpus resources.gpu resources.gpu_memory_bytes \
    resources.gpu_sharing resources.min_compute_capability files_handle files_times";

/// The output of a dry run: the controller's response and the job's final settings. Omits the values of environment variables.
#[derive(Serialize)]
pub struct DryRun<'a> {
    #[serde(flatten)]
    submitted: &'a Submitted,
    command: Vec<&'a str>,
    /// `None` unless the job is a script that runs as under `sbatch`.
    script_mode: Option<Mode>,
    resources: String,
    /// The job's working directory. `None` if the job runs in a copy of its uploaded files or in its container image's default
    /// directory.
    directory: Option<&'a String>,
    python_environment: Option<&'a String>,
    variables: Vec<&'a str>,
    not_exported: LeftBehind,
    /// The job's non-default settings that the dry-run summary does not already show, keyed by their names in a job file.
    options: BTreeMap<&'static str, serde_json::Value>,
    #[serde(skip_serializing_if = "Option::is_none")]
    files: Option<Listing>,
    #[serde(skip)]
    spec: &'a JobSpec,
}

impl<'a> DryRun<'a> {
    pub fn new(spec: &'a JobSpec, submitted: &'a Submitted) -> Self {
        let on_host = |name| spec.env.get(name).filter(|_| !spec.uses_container());
        let submit_dir =
            on_host(SUBMIT_DIR).filter(|_| !spec.has_files() && !spec.has_empty_directory());
        let mut options = changed_keys(spec);
        options.retain(|key, _| !SUMMARIZED.split(' ').any(|shown| shown == *key));
        DryRun {
            submitted,
            command: submit_context::display_command(spec),
            script_mode: spec
                .env
                .get(submit_context::SCRIPT)
                .and(spec.batch().steps.as_ref())
                .map(|_| Mode::Sbatch),
            resources: resources(spec),
            directory: spec.working_dir.as_ref().or(submit_dir),
            python_environment: on_host(VIRTUAL_ENV).or(on_host(CONDA_PREFIX)),
            variables: submit_context::variable_names(spec),
            not_exported: LeftBehind::of_job(spec),
            options,
            files: None,
            spec,
        }
    }

    pub fn with_files(self, selection: Option<&Selection>) -> Self {
        DryRun { files: selection.map(Listing::new), ..self }
    }

    pub fn text(&self) -> String {
        let spec = self.spec;
        let entrypoint = shell_entrypoint(&spec.command);
        let command = entrypoint
            .map_or_else(|| quoted(&self.command), |(script, _)| script.trim_end().to_owned());
        let arguments = entrypoint.map(|(_, args)| quoted(args)).filter(|args| !args.is_empty());
        let directory = match (self.directory, &spec.files) {
            (Some(directory), _) => directory.clone(),
            (None, Some(files)) => format!("a copy of --files ({} compressed)", files.size),
            (None, None) => match spec.remote().files {
                Some(tree) => format!("a copy of --files ({})", tree.size),
                None if spec.uses_container() => String::from("the image's working directory"),
                None => String::from("a new, empty one"),
            },
        };
        let variables =
            if self.variables.is_empty() { String::from("none") } else { self.variables.join(" ") };
        let options: Vec<_> =
            self.options.iter().map(|(key, value)| format!("{key}: {value}")).collect();
        let rows = [
            ("Name", Some(spec.name.clone())),
            ("Command", Some(command)),
            ("Arguments", arguments),
            (
                "Shell",
                entrypoint
                    .map(|_| String::from("the job's shell exits at the first failing command")),
            ),
            ("Image", spec.container.as_ref().map(|container| container.image.clone())),
            ("Resources", Some(self.resources.clone())),
            ("Time limit", spec.time_limit.map(|limit| limit.to_string())),
            ("Directory", Some(directory)),
            ("Output file", spec.batch().stdio.stdout.clone()),
            ("Error file", spec.batch().stdio.stderr.clone()),
            (
                "Script mode",
                self.script_mode.map(|_| {
                    String::from(
                        "sbatch: the script runs once, on the first node, and can start steps",
                    )
                }),
            ),
            ("Python env", self.python_environment.cloned()),
            ("Variables", Some(variables)),
            (
                "Not exported",
                Some(self.not_exported.lines().join("\n")).filter(|it| !it.is_empty()),
            ),
            ("Options", (!options.is_empty()).then(|| options.join("\n"))),
            ("Files", self.files.as_ref().map(Listing::sent)),
            ("Left out", self.files.as_ref().and_then(Listing::left_out)),
        ];
        let tasks = counted(self.submitted.tasks, "task");
        let mut text = format!("dry run: would submit {tasks} to queue {}\n", spec.queue);
        for (label, value) in rows {
            if let Some(value) = value {
                let value = value.replace('\n', &format!("\n{:13}", ""));
                let _ = writeln!(text, "{label:<12} {value}");
            }
        }
        text
    }
}

fn quoted(words: &[impl AsRef<str>]) -> String {
    let quote = |word| shlex::try_quote(word).unwrap_or(Cow::Borrowed(word));
    words.iter().map(AsRef::as_ref).map(quote).collect::<Vec<_>>().join(" ")
}

//! Translates the options of `sbatch`, `srun` and `salloc` into job settings.

use crate::Failure;
use crate::slurm::context::{CLUSTER_NAME, read_file};
use crate::slurm::inventory::{Inventory, Needs};
use crate::slurm::limits::Limits;
use crate::slurm::options::{Opt, Options, Program};
use crate::slurm::pattern::{self, BatchNames};
use crate::slurm::resources::{self, Demand, Memory, Shape};
use crate::slurm::{constraint, container, export, hostlist, timing, variables, wrapper};
use drigs_client::api::{Api, Consistency};
use drigs_client::spec::{self, Begin, Draft, Nodes, Span, sbatch::getopt::Setting};
use drigs_core::model::{
    Batch, Bytes, Collect as _, JobSpec, MAX_LISTED_WORKERS, MilliCpus, StdioFiles, Steps,
    UserName, WorkerName, is_default,
};

/// The Slurm options, such as `--comment`, that are saved as job annotations named after the option.
const ANNOTATIONS: [Opt; 5] = [Opt::Account, Opt::Comment, Opt::Wckey, Opt::Qos, Opt::Reservation];

/// Maps job spec fields to the Slurm options that set them, so that an error about a field can name the option that the user typed.
const PLACES: [(&str, Opt); 10] = [
    ("name", Opt::JobName),
    ("array", Opt::Array),
    ("depends_on", Opt::Dependency),
    ("begin", Opt::Begin),
    ("exclude", Opt::Exclude),
    ("nodes", Opt::Nodes),
    ("working_dir", Opt::Chdir),
    ("checkpoint_signal", Opt::Signal),
    ("container", Opt::ContainerImage),
    ("volumes", Opt::ContainerMounts),
];

/// Who submits a job, and from where.
#[derive(Clone, Copy)]
pub struct Submitter<'a> {
    pub api: &'a dyn Api,
    pub user: &'a UserName,
    /// The submitter's access token, which must not reach the job.
    pub token: Option<&'a str>,
    /// The submitter's working directory.
    pub directory: &'a str,
}

/// The job settings derived from the options of `sbatch`, `srun` or `salloc`. Most are in a [`Draft`] of the job spec;
/// [`complete`](Self::complete) adds the rest once the spec is built.
pub struct Translation {
    pub options: Options,
    pub draft: Draft,
    pub batch: Batch,
    pub shape: Shape,
    pub warnings: Vec<String>,
    user: UserName,
    /// The directory against which relative output file names are resolved.
    directory: String,
}

impl Translation {
    /// Translates Slurm options into job settings, and chooses the job's queue and node count. Settings that are already in the
    /// draft job spec `given` override the options.
    pub async fn new(
        submitter: Submitter<'_>,
        options: Options,
        given: Draft,
    ) -> Result<Translation, Failure> {
        check_values(&options)?;
        let demand = Demand::from_options(&options)?;
        let chdir = given.working_dir.as_deref().or(options.text(Opt::Chdir)).unwrap_or(".");
        let directory =
            spec::absolute(chdir, Some(submitter.directory)).map_err(Failure::failed)?;
        let (mut draft, mut warnings) = mail(&options)?;
        read_settings(&options, &mut draft)?;
        warnings.extend(container::translate(&options, submitter.directory, &mut draft)?);
        if let Some(names) = options.text(Opt::ContainerEnv) {
            draft.env.extend(export::for_container(names, submitter.token));
        }
        if let Some(all) = timing::dependencies(submitter.api, &options).await? {
            (draft.dependencies, draft.conditions) = (Some(all.jobs), Some(all.conditions));
        }
        draft.gpu_model.clone_from(&demand.gpu_model);
        let mut draft = given.over(draft);
        if let (Some(notice), Some(limit)) = (&mut draft.checkpoint.notice, draft.time_limit) {
            timing::fit_signal(notice, limit);
        }
        let (batch, shape) = (Batch::default(), demand.shape(1));
        let user = submitter.user.clone();
        let mut translation =
            Translation { options, draft, batch, shape, warnings, user, directory };
        translation.allocate(submitter.api, &demand).await?;
        translation.annotate();
        Ok(translation)
    }

    /// Gives the job the behaviour of a Slurm job: its command runs once, with the submitter's environment, and can start steps.
    pub fn enable_steps(&mut self, submitter: Submitter<'_>) -> Result<(), Failure> {
        // Checked here, because building the spec would first report the higher limit of other arrays.
        JobSpec::check_numbered_tasks(self.draft.array.as_ref().map_or(0, |it| it.indices.len()))
            .map_err(|it| Failure::failed(format!("{}: {it}", self.options.place(Opt::Array))))?;
        let limits = wrapper::limits_option(&Limits::read(&self.options, false)?);
        let mut words = vec!["slurm", wrapper::JOB_WRAPPER, &limits];
        if self.draft.export.is_none() {
            let mut exported = export::select(&self.options, submitter.token)?;
            exported.env.append(&mut self.draft.env);
            self.draft.env = exported.env;
            self.draft.export = Some(drigs_core::model::submit_context::Export::None);
            words.extend(exported.login.filter(|_| self.draft.container.image.is_none()));
        }
        let wrapper = words.into_iter().chain(["--"]).map(str::to_owned).collect();
        let signal = self.options.parse(Opt::Signal, timing::signal)?;
        let signal_steps = signal.is_some_and(|(_, to_script)| !to_script);
        self.batch.steps = Some(Steps { wrapper, signal_steps });
        Ok(())
    }

    /// Adds the Slurm-specific settings, such as output files, and the `SLURM_*` variables to a job spec that was built from this
    /// translation's [`draft`](Self::draft).
    pub fn complete(&self, spec: &mut JobSpec) -> Result<(), Failure> {
        let mut batch = self.batch.clone();
        batch.numbered_tasks = batch.steps.is_some() && spec.array.is_some();
        if self.options.program == Program::Sbatch {
            batch.stdio = self.stdio(spec, &batch);
        }
        if batch.steps.is_some() {
            for (name, value) in variables::of_request(&self.options, spec, self.shape.tasks) {
                spec.env.entry(name).or_insert(value);
            }
        }
        spec.batch = (!is_default(&batch)).then(|| Box::new(batch));
        spec.check().map_err(|error| Failure::failed(error.to_string()))
    }

    /// Sets the job's queue, its resources and its requirements on nodes.
    async fn allocate(&mut self, api: &dyn Api, demand: &Demand) -> Result<(), Failure> {
        let required = required_nodes(&self.options)?;
        let excluded = host_list(&self.options, Opt::Exclude)?;
        let queues =
            self.draft.queue.clone().or(self.options.text(Opt::Partition).map(str::to_owned));
        let has_choice = demand.node_counts(0)?.count() > 1;
        let names_nodes = !required.is_empty() || !excluded.is_empty();
        let needs_inventory = has_choice
            || names_nodes
            || queues.is_some()
            || self.options.text(Opt::Reservation).is_some();
        let inventory = match needs_inventory {
            true => Inventory::fetch(api, self.draft.gpu_model.is_some()).await?,
            false => Inventory::default(),
        };
        self.select_nodes(&inventory, required, excluded)?;
        self.use_reservation(api, &inventory).await?;
        let (options, nodes) = (&self.options, &mut self.batch.nodes);
        let node_counts = demand.node_counts(nodes.required.len() as u32)?;
        let parse = |is_multi_node| {
            options.parse(Opt::Constraint, |it| constraint::parse(it, is_multi_node))
        };
        nodes.features = parse(false)?.unwrap_or_default();
        if let Some(size) = tmp_disk(options)? {
            nodes.require_tmp_disk(size);
        }
        nodes.exclusive = options.has(Opt::Exclusive);
        nodes.all_memory = match demand.memory {
            Some(Memory::All) => true,
            // An exclusive job has all CPUs and GPUs, whose number differs between workers.
            Some(Memory::PerCpu(_) | Memory::PerGpu(_)) => nodes.exclusive,
            Some(Memory::PerNode(_)) | None => false,
        };
        self.shape = demand.shape(*node_counts.start());
        if needs_inventory {
            let prefers_many = options.has(Opt::SpreadJob)
                || (options.has(Opt::Nodes) && !options.has(Opt::UseMinNodes));
            let (requirements, draft, user) = (&*nodes, &self.draft, &self.user);
            let needs = Needs { demand, node_counts, prefers_many, requirements, draft, user };
            let names: Vec<&str> = queues.iter().flat_map(|list| list.split(',')).collect();
            let (queue, shape) = inventory.choose(&names, &needs)?;
            (self.draft.queue, self.shape) = (Some(queue), shape);
        }
        parse(self.shape.nodes > 1)?;
        let (draft, Shape { nodes, cpus, gpus, memory, .. }) = (&mut self.draft, self.shape);
        draft.nodes.get_or_insert(Nodes::Count(nodes));
        draft.cpus.get_or_insert(MilliCpus(cpus.saturating_mul(1000)));
        draft.memory.get_or_insert(memory);
        if draft.gpus.is_none() && gpus > 0 {
            let per_node = draft.nodes != Some(Nodes::Any);
            if per_node { &mut draft.gpus_per_node } else { &mut draft.gpus }.get_or_insert(gpus);
        }
        Ok(())
    }

    /// Converts the names from `--nodelist` and `--exclude` to workers.
    fn select_nodes(
        &mut self,
        inventory: &Inventory,
        required: Vec<String>,
        excluded: Vec<String>,
    ) -> Result<(), Failure> {
        let (required, unknown) = inventory.find_workers(required);
        if !unknown.is_empty() {
            let names = hostlist::compress(unknown.iter().take(20));
            let place = self.options.place(Opt::NodeList);
            return Err(Failure::failed(format!(
                "{place}: no node `{names}`; `sinfo -N` lists the nodes"
            )));
        }
        let (excluded, unknown) = inventory.find_workers(excluded);
        // An excluded worker may join later. The controller warns about names that it does not know.
        let excluded = excluded.into_iter().chain(unknown.into_iter().map(WorkerName::new));
        self.draft.exclude.get_or_insert_with(|| excluded.into_set());
        self.batch.nodes.required = required;
        Ok(())
    }

    /// Keeps the job on the workers of its `--reservation`, and makes it wait for the reservation's start.
    async fn use_reservation(
        &mut self,
        api: &dyn Api,
        inventory: &Inventory,
    ) -> Result<(), Failure> {
        let Some(name) = self.options.text(Opt::Reservation) else { return Ok(()) };
        let rules = api.rules(Consistency::Linearizable).await?;
        let reservation = rules.bookings.get(name).ok_or_else(|| {
            let place = self.options.place(Opt::Reservation);
            Failure::failed(format!(
                "{place}: no reservation `{name}`; `drigs reservation list` lists them"
            ))
        })?;
        let others = inventory.workers.iter().filter(|worker| {
            !worker.worker_id.parse().is_ok_and(|id| reservation.workers.contains(&id))
        });
        let others = others.map(|worker| WorkerName::new(worker.name.as_str()));
        self.draft.exclude.get_or_insert_default().extend(others);
        self.draft.begin.get_or_insert(Begin::At(reservation.from));
        Ok(())
    }

    fn annotate(&mut self) {
        let (options, batch) = (&self.options, &mut self.batch);
        batch.no_requeue = options.has(Opt::NoRequeue);
        let given =
            ANNOTATIONS.map(|option| (option.name(), options.text(option).map(str::to_owned)));
        let derived = [
            ("ntasks", self.shape.tasks.map(|tasks| tasks.to_string())),
            (
                "partitions",
                options.text(Opt::Partition).filter(|it| it.contains(',')).map(str::to_owned),
            ),
        ];
        for (key, value) in given.into_iter().chain(derived) {
            batch
                .annotations
                .extend(value.map(|value| (key.to_owned(), value.replace(char::is_control, " "))));
        }
    }

    /// Returns the files for a batch script's standard streams. Only a job with steps has a default output file.
    fn stdio(&self, spec: &JobSpec, batch: &Batch) -> StdioFiles {
        let (options, has_steps) = (&self.options, batch.steps.is_some());
        let names = BatchNames {
            job_name: &spec.name,
            user: self.user.as_str(),
            is_array: spec.array.is_some(),
            numbered_tasks: batch.numbered_tasks,
        };
        let path = |text: &str| match pattern::to_stdio_path(text, &names) {
            path if path.eq_ignore_ascii_case("none") => String::from("/dev/null"),
            path if path.starts_with('/') || self.directory.is_empty() => path,
            path => format!("{}/{path}", pattern::escape(self.directory.trim_end_matches('/'))),
        };
        let default = if names.is_array { "slurm-%A_%a.out" } else { "slurm-%j.out" };
        let [stdin, stdout, stderr] =
            [Opt::Input, Opt::Output, Opt::Error].map(|it| options.text(it));
        if stdin.or(stdout).or(stderr).is_none() && !has_steps {
            return StdioFiles::default();
        }
        StdioFiles {
            // A job that names no file also runs on a worker that does not share the submitter's directory.
            optional: stdout.or(stderr).is_none(),
            stdin: stdin.map(path),
            stdout: stdout.or(has_steps.then_some(default)).map(path),
            stderr: stderr.map(path),
            append: options.text(Opt::OpenMode).is_some_and(|mode| mode.starts_with('a')),
        }
    }

    /// Leaves output file names relative, so that the worker resolves them against the job's working directory. This is needed when
    /// the job runs in a copy of its uploaded files rather than in the submitter's directory.
    pub fn use_relative_paths(&mut self) {
        self.directory.clear();
    }
}

/// Returns the minimum size of each node's temporary disk that `--tmp` gives, or `None` if there is no minimum.
pub fn tmp_disk(options: &Options) -> Result<Option<Bytes>, Failure> {
    let parse = |text: &str| {
        resources::memory(text).map_err(|_| {
            format!("`{text}` is invalid: expected an amount of temporary disk space (such as 512M or 200G)")
        })
    };
    Ok(options.parse(Opt::Tmp, parse)?.filter(|size| size.0 > 0))
}

/// Translates the options that each set one field of the job.
fn read_settings(options: &Options, draft: &mut Draft) -> Result<(), Failure> {
    draft.name = options.text(Opt::JobName).map(str::to_owned);
    draft.priority = options.parse(Opt::Priority, spec::priority)?;
    let array = options.parse(Opt::Array, |text| spec::array(text.trim_end_matches("%0")));
    draft.array = array.map_err(|failure| Failure::failed(failure.message))?;
    draft.begin = options.parse(Opt::Begin, timing::begin)?;
    draft.held = options.has(Opt::Hold).then_some(true);
    draft.time_limit = options.parse(Opt::Time, timing::time_limit)?.flatten();
    draft.checkpoint.notice = options.parse(Opt::Signal, timing::signal)?.map(|(notice, _)| notice);
    draft.working_dir = options.text(Opt::Chdir).map(str::to_owned);
    // These amounts are computed from several options.
    for (field, name) in [("cpus", "CPUs"), ("memory", "memory"), ("gpus", "GPUs")] {
        draft.places.insert(field, Span::new(format!("{name} per node")));
    }
    for (field, option) in PLACES {
        draft.places.insert(field, Span::new(options.place(option)));
    }
    Ok(())
}

/// Translates `--mail-type` and `--mail-user`. Also returns warnings about the values that are ignored.
fn mail(options: &Options) -> Result<(Draft, Vec<String>), Failure> {
    let (mut draft, mut warnings) = (Draft::default(), Vec::new());
    for option in [Opt::MailType, Opt::MailUser] {
        let Some(value) = options.text(option) else { continue };
        let span = Span::new(options.place(option));
        let read = spec::read_mail_option(&Setting { option, value: value.to_owned() }, &span);
        let (part, ignored) = read.map_err(|error| Failure::failed(error.to_string()))?;
        draft = part.over(draft);
        // As in Slurm, the job runs even if the cluster sends no mail.
        draft.notify_optional = Some(true);
        warnings.extend(ignored);
    }
    Ok((draft, warnings))
}

/// Checks the options that DRIGS supports for only some of their values.
fn check_values(options: &Options) -> Result<(), Failure> {
    let check = |option, is_valid: &dyn Fn(&str) -> bool, advice: &str| {
        let parse = |text: &str| match is_valid(text) {
            true => Ok(()),
            false => Err(format!("`{text}` is not supported: {advice}")),
        };
        options.parse(option, parse).map(drop)
    };
    let is_local = |name: &str| name == "all" || name == CLUSTER_NAME;
    check(
        Opt::Clusters,
        &|it| it.split(',').any(is_local),
        "choose the cluster with DRIGS_CONTROLLERS",
    )?;
    let is_even =
        |text: &str| matches!(text.split([':', ',']).next(), Some("block" | "cyclic" | "*"));
    check(Opt::Distribution, &is_even, "use block or cyclic")?;
    check(
        Opt::Exclusive,
        &|it| ["user", "mcs", "exclusive"].contains(&it),
        "use --exclusive without a value",
    )?;
    let is_mode = |text: &str| "append".starts_with(text) || "truncate".starts_with(text);
    check(Opt::OpenMode, &is_mode, "use append or truncate")?;
    check(
        Opt::NtasksPerCore,
        &|it| it == "1",
        "only 1 task per core is supported; use --overcommit to share CPUs",
    )
}

/// Returns the names that `--nodelist` or `--nodefile` gives.
fn required_nodes(options: &Options) -> Result<Vec<String>, Failure> {
    host_list(options, if options.has(Opt::NodeFile) { Opt::NodeFile } else { Opt::NodeList })
}

/// Expands an option's host list, without repeated names. As in Slurm, a value with a `/` is the name of a file that holds the list.
fn host_list(options: &Options, option: Opt) -> Result<Vec<String>, Failure> {
    let expand = |text: &str| {
        let is_file = option == Opt::NodeFile || text.contains('/');
        let list = if is_file { read_file(text)? } else { text.to_owned() };
        let lines: Vec<&str> = list.lines().filter_map(|line| line.split('#').next()).collect();
        let mut names = hostlist::expand(&lines.join(",")).map_err(|error| error.to_string())?;
        let mut seen = std::collections::BTreeSet::new();
        names.retain(|name| seen.insert(name.clone()));
        let count = names.len();
        if count > MAX_LISTED_WORKERS {
            return Err(format!("{count} listed workers exceed the limit of {MAX_LISTED_WORKERS}"));
        }
        Ok(names)
    };
    let names =
        options.parse(option, expand).map_err(|failure| Failure::failed(failure.message))?;
    Ok(names.unwrap_or_default())
}

//! Fetches jobs from the cluster, and turns them into the rows that Slurm's commands show.

use std::{
    cell::{OnceCell, RefCell},
    collections::BTreeMap,
    rc::Rc,
};

use nix::unistd::{Group, Uid, User};

use super::state::{JobState, reason_code};
use super::units::Unit;
use crate::Failure;
use crate::slurm::{
    context::Context,
    hostlist,
    ids::JobRef,
    nodes::{self, Node},
};
use drigs_client::api::records::{JobRecord, RecordFilter, TaskRecord, TaskStart};
use drigs_client::api::{Api as _, ApiError, Consistency, MAX_PAGE_SIZE};
use drigs_core::model::{
    Bytes, Collect as _, IndexSet, JobId, JobSpec, MetricsSummary, MilliCpus, Millis, Timestamp,
    WaitReason, WorkerId,
};

/// How long after a job finishes `squeue` can still list it. Slurm calls this setting `MinJobAge`.
pub const MIN_JOB_AGE: Millis = Millis::from_secs(300);

/// Selects tasks. An empty list matches every task.
#[derive(Debug, Default)]
pub struct Query {
    pub ids: Vec<JobRef>,
    /// User names or numeric user ids.
    pub users: Vec<String>,
    pub names: Vec<String>,
    pub partitions: Vec<String>,
    /// Annotation keys, each with the values of which a job must have one.
    pub annotations: Vec<(&'static str, Vec<String>)>,
    /// Selects only the tasks that were placed on at least one of these workers.
    pub workers: Vec<WorkerId>,
    /// Also selects the tasks that finished at or after this time.
    pub finished_since: Option<Timestamp>,
    /// Whether to search the archive of old jobs too.
    pub archived: bool,
    /// Whether to estimate when the waiting tasks start.
    pub estimates: bool,
    /// Whether the report needs only [brief](RecordFilter::brief) specs.
    pub brief: bool,
    pub unit: Unit,
}

/// One line of a report: a task, or the tasks of an array that share a state and have never started.
#[derive(Clone)]
pub struct Row {
    pub shared: Rc<Shared>,
    /// The job that this row belongs to. Its list of tasks is empty, because the row stores its own task separately.
    pub job: Rc<JobRecord>,
    pub task: TaskRecord,
    /// Whether the row's array indices are shown in brackets.
    pub is_group: bool,
    /// Whether the row is the `batch` step in `sacct`, which stands for the script.
    pub is_step: bool,
    pub usage: MetricsSummary,
}

/// The data that all rows of a report share.
pub struct Shared {
    /// The current time on the cluster's clock.
    pub now: Timestamp,
    pub unit: Unit,
    /// The names and addresses of the workers on which the report's jobs were placed.
    nodes: Vec<Node>,
    host_names: OnceCell<BTreeMap<WorkerId, String>>,
    accounts: RefCell<BTreeMap<String, Option<Account>>>,
}

/// A user's account on this machine.
#[derive(Clone)]
pub struct Account {
    pub uid: u32,
    pub gid: u32,
    pub group: String,
}

impl Query {
    /// Returns the selected tasks, sorted by job and index.
    pub async fn rows(&self, context: &Context) -> Result<Vec<Row>, ApiError> {
        let users: Vec<String> = self.users.iter().map(|user| user_name(user)).collect();
        let only = |list: &[String]| list.first().filter(|_| list.len() == 1).cloned();
        let filter = RecordFilter {
            own: users == [context.user.as_str()],
            user: only(&users),
            name: only(&self.names),
            finished_since: self.finished_since,
            archived: self.archived,
            estimates: self.estimates,
            brief: self.brief && self.annotations.iter().all(|(_, values)| values.is_empty()),
            limit: MAX_PAGE_SIZE,
            ..RecordFilter::default()
        };
        let mut ids: BTreeMap<JobId, Vec<&JobRef>> = BTreeMap::new();
        self.ids.iter().for_each(|id| ids.entry(id.number).or_default().push(id));
        let (mut jobs, now) = fetch(context, filter, ids.keys().copied().collect()).await?;
        jobs.retain(|job| {
            (users.len() < 2 || users.iter().any(|user| user == job.user.as_str()))
                && self.matches(job)
        });
        let shared = Rc::new(Shared::new(context, &jobs, now, self.unit).await?);
        let mut rows = Vec::with_capacity(jobs.len());
        for mut job in jobs {
            let (tasks, indices) = (std::mem::take(&mut job.tasks), selected_indices(&ids, &job));
            let job = Rc::new(job);
            for mut task in tasks {
                if let Some(indices) = &indices {
                    task.indices = task.indices.intersection(indices);
                }
                // Slurm keeps the brackets around the last waiting task of an array, unless that task is asked for.
                let is_rest = task.attempt == 0 && !task.status.is_final() && indices.is_none();
                let is_group = task.indices.len() > 1 || (is_rest && job.spec.array.is_some());
                let is_on_worker = task.workers.iter().any(|it| self.workers.contains(it));
                if !task.indices.is_empty() && (self.workers.is_empty() || is_on_worker) {
                    let (shared, job, usage) = (shared.clone(), job.clone(), Default::default());
                    rows.push(Row { shared, job, task, is_group, is_step: false, usage });
                }
            }
        }
        Ok(rows)
    }

    fn matches(&self, JobRecord { spec, .. }: &JobRecord) -> bool {
        let allows =
            |list: &[String], value: &str| list.is_empty() || list.iter().any(|it| it == value);
        let annotation = |key: &str| spec.batch().annotations.get(key).map_or("", String::as_str);
        allows(&self.names, &spec.name)
            && allows(&self.partitions, spec.queue.as_str())
            && self.annotations.iter().all(|(key, values)| allows(values, annotation(key)))
    }
}

/// Maximum number of array indices in the ranges with a step, such as `12_[0-99:2]`, of one command.
const MAX_STEPPED: u64 = 500_000;

/// Parses lists of job ids.
pub fn parse_ids(lists: &[String]) -> Result<Vec<JobRef>, Failure> {
    let sets = lists
        .iter()
        .flat_map(|list| list.split(|c: char| "_[]%.".contains(c) || c.is_whitespace()));
    if sets.map(drigs_core::model::IndexSet::count_stepped).sum::<u64>() > MAX_STEPPED {
        return Err(Failure::failed(format!(
            "the job ids have more than {MAX_STEPPED} indices in ranges with a step; use several commands"
        )));
    }
    let invalid =
        |error: drigs_core::model::ParseIdError| format!("Invalid job id: {}", error.text);
    let lists = lists.iter().map(|list| JobRef::parse_list(list).map_err(invalid));
    Ok(lists.collect::<Result<Vec<_>, _>>().map_err(Failure::failed)?.concat())
}

/// Returns the workers in a host list.
pub async fn named_nodes(context: &Context, list: Option<&str>) -> Result<Vec<Node>, Failure> {
    let Some(list) = list else { return Ok(Vec::new()) };
    let names = hostlist::expand(list).map_err(|error| Failure::failed(error.to_string()))?;
    let workers = context.client.workers(Consistency::Linearizable).await?;
    let known: Vec<Node> = workers.iter().map(Node::from).collect();
    let find = |name: &String| match nodes::find(&known, name) {
        Some(position) => Ok(known[position].clone()),
        None => Err(Failure::failed(format!("Invalid node name {name}"))),
    };
    if names.is_empty() {
        return Err(Failure::failed("the node list is empty; name at least one node"));
    }
    names.iter().map(find).collect()
}

/// Fetches all pages. Returns the jobs in ascending order, and the cluster's time.
async fn fetch(
    context: &Context,
    filter: RecordFilter,
    ids: Vec<JobId>,
) -> Result<(Vec<JobRecord>, Timestamp), ApiError> {
    let (mut jobs, mut now) = (Vec::<JobRecord>::new(), Timestamp(0));
    let batches = ids.chunks(MAX_PAGE_SIZE as usize).chain(ids.is_empty().then_some(&[][..]));
    // With the highest ids first, all jobs arrive in descending order.
    for ids in batches.rev() {
        let mut filter = RecordFilter { ids: ids.to_vec(), ..filter.clone() };
        loop {
            let mut page =
                context.client.records(filter.clone(), Consistency::Linearizable).await?;
            // An array can continue on the next page, and two batches can select the same array.
            if let Some(earlier) = jobs.last_mut()
                && page.jobs.first().is_some_and(|job| job.job_id == earlier.job_id)
            {
                let mut rest = page.jobs.remove(0);
                if filter.from.is_none() {
                    earlier.tasks.clear();
                }
                earlier.tasks.append(&mut rest.tasks);
            }
            match jobs.is_empty() {
                true => jobs = page.jobs,
                false => jobs.append(&mut page.jobs),
            }
            (now, filter.from) = (page.now, page.next);
            if page.next.is_none() {
                break;
            }
        }
    }
    jobs.reverse();
    Ok((jobs, now))
}

/// Returns the array indices of `job` that `ids` select, or `None` for all.
fn selected_indices(ids: &BTreeMap<JobId, Vec<&JobRef>>, job: &JobRecord) -> Option<IndexSet> {
    if ids.is_empty() {
        return None;
    }
    let mut indices = IndexSet::new();
    for id in ids.range(job.job_id..).flat_map(|(_, ids)| ids) {
        if id.number == job.job_id {
            let named = id.indices.as_ref()?;
            job.spec.array.iter().for_each(|_| indices.extend(named));
            continue;
        }
        let Some(index) = job.spec.task_of_number(job.job_id, id.number.0) else { break };
        if id.indices.is_none() {
            indices.insert(index);
        }
    }
    Some(indices)
}

/// Returns the name of the local user with a numeric id, and any other text as it is.
fn user_name(text: &str) -> String {
    let user = text.parse().ok().and_then(|uid| User::from_uid(Uid::from_raw(uid)).ok().flatten());
    user.map_or_else(|| text.to_owned(), |user| user.name)
}

impl Shared {
    async fn new(
        context: &Context,
        jobs: &[JobRecord],
        now: Timestamp,
        unit: Unit,
    ) -> Result<Shared, ApiError> {
        let tasks = jobs.iter().flat_map(|job| &job.tasks);
        let used = tasks.flat_map(|task| &task.workers).into_set();
        let mut nodes = Vec::new();
        if !used.is_empty() {
            let workers = context.client.workers(Consistency::Linearizable).await?;
            nodes.extend(workers.iter().map(Node::from).filter(|node| used.contains(&node.worker)));
        }
        Ok(Shared { now, unit, nodes, host_names: OnceCell::new(), accounts: RefCell::default() })
    }

    /// Returns a worker's name in node lists. A worker that has been removed is shown by its id.
    pub fn host_name(&self, worker: WorkerId) -> String {
        let names = self.host_names.get_or_init(|| {
            self.nodes.iter().map(|node| node.worker).zip(nodes::host_names(&self.nodes)).into_map()
        });
        names.get(&worker).cloned().unwrap_or_else(|| worker.to_string())
    }

    /// Returns the name under which a worker is registered in DRIGS. Output file names use it, whereas node lists may show an
    /// address.
    pub fn worker_name(&self, worker: WorkerId) -> Option<&str> {
        self.nodes.iter().find(|node| node.worker == worker).map(|node| node.name.as_str())
    }
}

impl Row {
    pub fn spec(&self) -> &JobSpec {
        &self.job.spec
    }

    pub fn state(&self) -> JobState {
        JobState::of(&self.task)
    }

    pub fn reason(&self) -> &'static str {
        reason_code(&self.task, self.job.reason)
    }

    /// Returns the first of the row's array indices.
    pub fn index(&self) -> u32 {
        self.task.indices.first().unwrap_or(0)
    }

    /// Returns one row for each of this row's tasks.
    pub fn split(&self) -> impl Iterator<Item = Row> + '_ {
        let task = TaskRecord { indices: IndexSet::new(), ..self.task.clone() };
        let template = Row { task, is_group: false, ..self.clone() };
        self.task.indices.iter().map(move |index| {
            let mut row = template.clone();
            row.task.indices.insert(index);
            row
        })
    }

    /// Returns the id as `12`, `12_3` or `12_[4-9%2]`.
    pub fn id(&self) -> String {
        match (self.array_indices(), self.is_group) {
            (None, _) => self.job.job_id.to_string(),
            (Some(indices), true) => format!("{}_[{indices}]", self.job.job_id),
            (Some(index), false) => format!("{}_{index}", self.job.job_id),
        }
    }

    /// Returns the job id that Slurm shows for this row. As in Slurm, each array task has a job id of its own; a row that covers
    /// several tasks uses the id of the whole array.
    pub fn number(&self) -> u64 {
        if self.is_group { self.job.job_id.0 } else { self.first_number() }
    }

    /// Returns the job id of the first task in this row. As in Slurm, each array task has a job id of its own.
    pub fn first_number(&self) -> u64 {
        self.spec().task_number(self.job.job_id, self.index())
    }

    /// Formats the row's array indices, such as `3` or `4-9%2` (at most 2 running at once). Returns `None` if the job is not an
    /// array.
    pub fn array_indices(&self) -> Option<String> {
        let limit = self.spec().array.as_ref()?.max_running.filter(|_| self.is_group);
        let indices = &self.task.indices;
        Some(limit.map_or_else(|| indices.to_string(), |limit| format!("{indices}%{limit}")))
    }

    pub fn annotation(&self, key: &str) -> Option<String> {
        self.spec().batch().annotations.get(key).cloned()
    }

    pub fn account(&self) -> Option<Account> {
        let look_up = || {
            let user = User::from_name(self.job.user.as_str()).ok()??;
            let group = Group::from_gid(user.gid).ok().flatten();
            let group = group.map_or_else(|| user.gid.to_string(), |group| group.name);
            Some(Account { uid: user.uid.as_raw(), gid: user.gid.as_raw(), group })
        };
        let mut accounts = self.shared.accounts.borrow_mut();
        accounts.entry(self.job.user.to_string()).or_insert_with(look_up).clone()
    }

    /// Returns the workers on which the task runs or ran. For the `batch` step's row, returns only the first, which runs the
    /// script.
    pub fn workers(&self) -> &[WorkerId] {
        let workers = &self.task.workers[..];
        match self.state() {
            JobState::Pending => &[],
            _ if self.is_step => &workers[..workers.len().min(1)],
            _ => workers,
        }
    }

    pub fn node_list(&self) -> String {
        hostlist::compress(self.workers().iter().map(|worker| self.shared.host_name(*worker)))
    }

    pub fn batch_host(&self) -> Option<String> {
        self.workers().first().map(|worker| self.shared.host_name(*worker))
    }

    pub fn requested(&self) -> Resources {
        let (request, nodes) = (&self.spec().request, u64::from(self.spec().nodes()));
        Resources {
            nodes,
            cpus: whole_cpus(request.cpus).saturating_mul(nodes),
            memory: Bytes(request.memory.0.saturating_mul(nodes)),
            gpus: u64::from(request.gpus.count) * nodes,
        }
    }

    /// Returns the resources that the task has or had, or `None` if it has not started.
    pub fn allocated(&self) -> Option<Resources> {
        let (task, nodes) = (&self.task, self.workers().len() as u64);
        let share = |total: u64| total / (task.workers.len() as u64 / nodes);
        (nodes > 0).then(|| Resources {
            nodes,
            cpus: whole_cpus(MilliCpus(share(task.cpus.0))),
            memory: Bytes(share(task.memory.0)),
            gpus: share(task.gpus.into()),
        })
    }

    /// Returns the allocated resources, or else the requested ones.
    pub fn resources(&self) -> Resources {
        self.allocated().unwrap_or_else(|| self.requested())
    }

    /// Returns the number of tasks in Slurm's sense, which are the processes of a default `srun`.
    pub fn ntasks(&self) -> u64 {
        let given: Option<u64> = self.annotation("ntasks").and_then(|count| count.parse().ok());
        given.unwrap_or(self.spec().nodes().into()).max(1)
    }

    pub fn cpus_per_task(&self) -> u64 {
        let tasks_per_node = self.ntasks().div_ceil(self.spec().nodes().max(1).into());
        (whole_cpus(self.spec().request.cpus) / tasks_per_node).max(1)
    }

    pub fn is_held(&self) -> bool {
        self.state() == JobState::Pending && self.job.reason == Some(WaitReason::Held)
    }

    /// Returns when the task could first start, or `None` while it is held or waits for a dependency.
    pub fn eligible_at(&self) -> Option<Timestamp> {
        let is_blocked = matches!(self.reason(), "JobHeldUser" | "Dependency");
        self.spec().begin.max(Some(self.job.submitted_at)).filter(|_| !is_blocked)
    }

    pub fn started_at(&self) -> Option<Timestamp> {
        self.task.started_at.or(self.task.placed_at)
    }

    /// Returns the first estimated start among the row's tasks.
    pub fn start_estimate(&self) -> Option<&TaskStart> {
        let (starts, indices) = (&self.job.starts, &self.task.indices);
        let from = starts.partition_point(|it| it.index < self.index());
        let within = starts[from..].iter().take_while(|it| Some(it.index) <= indices.last());
        within.filter(|it| indices.contains(it.index)).min_by_key(|it| it.at)
    }

    /// Returns when the task started. For a waiting task, returns the estimated start, or else the begin time that it asks for.
    pub fn expected_start(&self) -> Option<Timestamp> {
        let begin = self.spec().begin.filter(|begin| *begin > self.shared.now);
        let estimate = self.start_estimate().map(|it| it.at);
        self.started_at().or(self.task.ended_at).or(estimate).or(begin)
    }

    /// Returns when the task ended, or when its time limit will end it.
    pub fn expected_end(&self) -> Option<Timestamp> {
        self.task.ended_at.or_else(|| Some(self.expected_start()? + self.spec().time_limit?))
    }

    pub fn elapsed(&self) -> Millis {
        let end = self.task.ended_at.unwrap_or(self.shared.now);
        self.started_at().map_or(Millis(0), |start| end.since(start))
    }

    /// Returns how long the task waited between its submission and its start, or how long it has waited so far.
    pub fn waited(&self) -> Millis {
        let end = self.started_at().or(self.task.ended_at).unwrap_or(self.shared.now);
        end.since(self.job.submitted_at)
    }

    /// Returns the exit code and the signal, like `3:0`.
    pub fn exit_code(&self) -> String {
        match self.task.signal {
            Some(signal) => format!("0:{signal}"),
            None => {
                let unknown = i32::from(self.state() == JobState::Failed);
                format!("{}:0", self.task.exit_code.unwrap_or(unknown))
            }
        }
    }
}

/// Resources over all nodes of a task, or of a set of workers.
#[derive(Clone, Copy, Default)]
pub struct Resources {
    pub nodes: u64,
    pub cpus: u64,
    pub memory: Bytes,
    pub gpus: u64,
}

impl Resources {
    /// Returns the entries of Slurm's list of trackable resources, such as `cpu=4`. Amounts of zero are left out.
    pub fn tres(&self, unit: Unit, with_billing: bool) -> Vec<String> {
        let entries = [
            ("cpu", self.cpus.to_string()),
            ("mem", unit.mebibytes(self.memory)),
            ("node", self.nodes.to_string()),
            ("billing", (self.cpus * u64::from(with_billing)).to_string()),
            ("gres/gpu", self.gpus.to_string()),
        ];
        let entries = entries.into_iter().filter(|(_, amount)| amount != "0");
        entries.map(|(name, amount)| format!("{name}={amount}")).collect()
    }
}

/// Rounds up, because Slurm has only whole CPUs.
pub fn whole_cpus(cpus: MilliCpus) -> u64 {
    cpus.0.div_ceil(1000)
}

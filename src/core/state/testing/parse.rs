//! Parses test script lines into commands. Panics on invalid lines.

mod blobs;

use std::{
    collections::{BTreeMap, BTreeSet},
    str::FromStr,
};

use uuid::Uuid;

use crate::{
    model::{
        Array, AttemptId, Backend, BlobHash, Bytes, Capabilities, DatasetChange, DatasetRef,
        DatasetSource, DatasetUse, Dependency, DependencyKind, Distribution, EndReason, Ending,
        Environment, Epoch, Files, Gpu, GpuGrant, GpuHealth, GpuUuid, Grant, IdempotencyKey, Input,
        JobId, JobSpec, JobUpdate, Layout, LostAfter, MilliCpus, Millis, NewDataset, Placement,
        Policy, Queue, QueueName, Reservation, Results, RetryCause, Role, RuleChange, SecretChange,
        SecretId, Setting, Slice, TaskId, Tenancy, Timestamp, TokenChange, TokenHash, TokenName,
        TreeRef, UserName, UserRule, WorkerId, WorkerName,
    },
    state::{Command, RegisterWorker, State, SubmitJob, Target},
};

/// The features of a `capable` worker, whose attempts are not coordinated. A worker with `gangs` has all.
const BEFORE_GANGS: Capabilities = Capabilities(Capabilities::ALL.0 & !Capabilities::GANGS.0);

pub(super) enum Line {
    /// A command to apply. Accepted setup commands print nothing.
    Command {
        command: Box<Command>,
        is_setup: bool,
    },
    Time(Timestamp),
    Show,
    /// Prints the usage recorded so far.
    Usage,
    /// Prints the cluster events that have not been printed yet.
    ClusterEvents,
}

/// The remaining words of a script line.
struct Words<'a> {
    line: &'a str,
    rest: std::iter::Peekable<std::str::SplitWhitespace<'a>>,
}

impl<'a> Words<'a> {
    fn next(&mut self) -> &'a str {
        self.rest.next().unwrap_or_else(|| panic!("`{}` is incomplete", self.line))
    }

    fn parse<T: FromStr>(&mut self) -> T {
        let word = self.next();
        word.parse().unwrap_or_else(|_| panic!("invalid value `{word}` in `{}`", self.line))
    }

    fn take(&mut self, word: &str) -> bool {
        self.rest.next_if(|next| *next == word).is_some()
    }

    fn bytes(&mut self) -> Bytes {
        Bytes::parse(self.next(), Bytes(1 << 20)).expect("an amount of memory")
    }

    fn millis(&mut self) -> Millis {
        Millis::parse(self.next(), Millis(1000)).expect("a duration")
    }

    fn cpus(&mut self) -> MilliCpus {
        MilliCpus((self.parse::<f64>() * 1000.0) as u64)
    }

    /// Parses the name and size of a directory snapshot. Equal names give equal hashes.
    fn tree(&mut self) -> TreeRef {
        TreeRef { root: BlobHash::of(self.next().as_bytes()), size: self.bytes() }
    }

    fn names(&mut self) -> BTreeSet<WorkerName> {
        self.next().split(',').map(WorkerName::from).collect()
    }

    fn secret_id(&mut self) -> SecretId {
        SecretId { user: self.next().into(), name: self.parse() }
    }

    fn worker(&mut self, state: &State) -> WorkerId {
        let name = self.next();
        match state.worker_named(name) {
            Some((id, _)) => id,
            None => name.parse().unwrap_or_else(|_| panic!("no worker {name}: `{}`", self.line)),
        }
    }
}

pub(super) fn line(line: &str, state: &State, now: Timestamp) -> Line {
    let mut words = Words { line, rest: line.split_whitespace().peekable() };
    let verb = words.next();
    if let Some(length) = verb.strip_prefix('+') {
        return Line::Time(now + Millis::parse(length, Millis(1000)).expect("a time"));
    }
    let is_setup = matches!(verb, "worker" | "job" | "queue" | "policy" | "user" | "book");
    let command = match verb {
        "show" => return Line::Show,
        "usage" => return Line::Usage,
        "told" => return Line::ClusterEvents,
        "at" => return Line::Time(Timestamp(words.millis().0)),
        "worker" => worker(&mut words, state),
        "job" => job(&mut words, state),
        "queue" => queue(&mut words),
        "place" => place(&mut words, state),
        "start" => {
            let attempt = words.parse();
            let (worker, epoch) = part(&mut words, state, attempt);
            Command::StartPart { attempt, worker, epoch }
        }
        "uploading" => {
            let attempt = words.parse();
            let (worker, epoch) = part(&mut words, state, attempt);
            Command::ReleasePart { attempt, worker, epoch }
        }
        "stage" => {
            let stage =
                crate::model::AttemptStage::from_name(&words.parse::<String>()).expect("a stage");
            let attempt = words.parse();
            Command::SetStage { attempt, worker: part(&mut words, state, attempt).0, stage }
        }
        "reach" => {
            let barrier = crate::model::Barrier::from_name(words.next()).expect("a barrier");
            let progress = crate::model::Progress { barrier, paused_for: words.millis() };
            let attempt = words.parse();
            Command::SetProgress { attempt, worker: part(&mut words, state, attempt).0, progress }
        }
        "resolved" => {
            let (key, lines) = (words.next().to_owned(), vec![words.next().to_owned()]);
            let list = crate::model::PackageList { key, lines, is_fallback: false };
            Command::RecordPackages { attempt: words.parse(), list }
        }
        "deleted" => {
            let attempt = words.parse();
            Command::RecordDeletion { attempt, worker: part(&mut words, state, attempt).0 }
        }
        "end" => {
            let attempt = words.parse();
            let (worker, epoch) = part(&mut words, state, attempt);
            let mut ending = ending(&mut words);
            ending.lacks_room = words.take("no-room");
            ending.has_output = words.take("has-output");
            ending.has_newer_files = words.take("newer");
            ending.needed_room = words.take("needs-memory").then(|| {
                Box::new(crate::model::Room { memory: Bytes::from_gib(1), ..Default::default() })
            });
            ending.ran_for = words.take("ran").then(|| words.millis());
            if words.take("result") {
                let values = [(words.parse(), words.parse())].into();
                ending.results = Some(Results { values, error: None }.into());
            }
            if words.take("until") {
                ending.at = Timestamp(words.millis().0);
            }
            Command::EndPart { attempt, worker, epoch, ending }
        }
        "failover" => {
            let timeout = (!words.take("off")).then(|| words.millis());
            Command::ChangeRules(RuleChange::Set(Setting::Failover { timeout }))
        }
        "renewers" => {
            let worker = words.worker(state);
            let ids = words.next().split(',').map(|id| id.parse().expect("a controller id"));
            let controllers = ids.collect();
            let confirmed = if words.take("confirmed") { words.parse() } else { 0 };
            Command::SetRenewers { worker, controllers, confirmed }
        }
        "silence" => {
            let worker = words.worker(state);
            Command::SilenceWorker { worker, epoch: epoch(&mut words, state, worker) }
        }
        "back" => {
            let worker = words.worker(state);
            Command::ReconnectWorker { worker, epoch: epoch(&mut words, state, worker) }
        }
        "gpus" => {
            let worker = words.worker(state);
            let row = state.workers.get(&worker);
            let gpus = match words.take("quarantined") {
                true => quarantine(&mut words, row.expect("the worker exists").gpus.clone()),
                false if words.take("waiting") => {
                    let mut gpus = row.expect("the worker exists").gpus.clone();
                    gpus[words.parse::<usize>()].wait("the driver is slow");
                    gpus
                }
                false => {
                    let name = row.map_or("none", |row| row.name.as_str()).to_owned();
                    gpus(&mut words, &name)
                }
            };
            Command::UpdateGpus { worker, epoch: epoch(&mut words, state, worker), gpus }
        }
        "giveup" => {
            let attempt = words.parse();
            let (worker, _) = part(&mut words, state, attempt);
            Command::GiveUpAttempt { attempt, worker }
        }
        "unpausable" => {
            let attempt = words.parse();
            let (worker, _) = part(&mut words, state, attempt);
            Command::DropRunLease { attempt, worker }
        }
        "recall" => Command::RecallAttempt { attempt: words.parse() },
        "forget" => Command::ForgetWorker { worker: words.worker(state) },
        "drain" => Command::DrainWorker {
            worker: words.worker(state),
            reason: words.rest.by_ref().collect::<Vec<_>>().join(" "),
        },
        "resume" => Command::ResumeWorker { worker: words.worker(state) },
        "hold" => Command::HoldJob { job: words.parse(), by: UserName::from("ann") },
        "release" => Command::ReleaseJob { job: words.parse() },
        "cancel" => {
            let target = target(&mut words);
            once(&mut words, target, Command::CancelTasks { target, by: UserName::from("ann") })
        }
        "cancel-in" => Command::CancelInStates {
            target: target(&mut words),
            states: words.parse(),
            by: UserName::from("ann"),
        },
        "requeue" => {
            let target = target(&mut words);
            once(&mut words, target, Command::RequeueTasks { target })
        }
        "requeue-in" => {
            Command::RequeueInStates { target: target(&mut words), states: words.parse() }
        }
        "update" => update(&mut words),
        "delete-queue" => Command::DeleteQueue { name: QueueName::from(words.next()) },
        "prio" => Command::SetPriority { job: words.parse(), priority: words.parse() },
        "preempt" => Command::PreemptAttempt { attempt: words.parse() },
        "policy" => {
            let text = words.rest.by_ref().collect::<Vec<_>>().join(" ");
            Command::ChangeRules(RuleChange::Policy(policy(&text, state.policy())))
        }
        "user" => Command::ChangeRules(user(&mut words)),
        "book" => Command::ChangeRules(booking(&mut words, state)),
        "role" => Command::ChangeRules(RuleChange::Role {
            name: UserName::from(words.next()),
            role: words.parse(),
        }),
        "unbook" => Command::ChangeRules(RuleChange::Unbook { name: words.next().to_owned() }),
        "token" | "join" => Command::ChangeTokens(token(&mut words, verb)),
        "enrol" => Command::ChangeTokens(TokenChange::Enrol {
            worker: Uuid::from_u128(words.parse()),
            by: TokenName::from(words.next()),
            hash: TokenHash::of(words.next()),
        }),
        "revoke" => {
            Command::ChangeTokens(TokenChange::Revoke { name: TokenName::from(words.next()) })
        }
        "retire" => Command::RetireJobs {
            jobs: words.rest.by_ref().map(|id| id.parse().expect("a job")).collect(),
        },
        "anew" => Command::BeginGeneration { adopted: None },
        "vacate" => {
            let worker = words.worker(state);
            Command::VacateWorker { worker, epoch: epoch(&mut words, state, worker) }
        }
        "settle" => {
            let worker = words.worker(state);
            Command::SettleWorker { worker, epoch: epoch(&mut words, state, worker) }
        }
        "blob" => Command::ChangeBlobs(blobs::blob_change(&mut words, state)),
        "dataset" => Command::ChangeDatasets(dataset_change(&mut words, state)),
        "remove-user" => Command::RemoveUser { user: words.next().into() },
        verb @ ("grant" | "ungrant") => {
            let (job, owner, reader) = (words.parse(), words.next().into(), words.next().into());
            Command::SetReader { job, owner, reader, allow: verb == "grant" }
        }
        "end-data-wait" => Command::EndDataWait { job: words.parse() },
        "add-directory-workers" => {
            Command::AddDirectoryWorkers { job: words.parse(), workers: words.parse() }
        }
        verb @ ("sleep" | "wake") => {
            Command::SetAsleep { job: words.parse(), tasks: words.parse(), asleep: verb == "sleep" }
        }
        "stop-asleep" => Command::StopAsleep { attempt: words.parse() },
        "secret" => Command::ChangeSecrets(secret_change(&mut words)),
        "set" => Command::ChangeRules(RuleChange::Set(setting(&mut words))),
        "upgrade" => {
            let worker = words.worker(state);
            let epoch = epoch(&mut words, state, worker);
            Command::SetCapabilities { worker, epoch, capabilities: BEFORE_GANGS }
        }
        "level" => Command::RaiseFeatureLevel { level: words.parse() },
        _ => panic!("unknown command `{line}`"),
    };
    assert_eq!(words.rest.next(), None, "extra words in `{line}`");
    Line::Command { command: Box::new(command), is_setup }
}

/// Wraps the command in [`Command::Once`] if `key KEY` follows.
fn once(words: &mut Words, target: Target, command: Command) -> Command {
    match words.take("key") {
        true => Command::Once {
            key: IdempotencyKey::from(words.next()),
            job: target.job(),
            command: Box::new(command),
        },
        false => command,
    }
}

fn worker(words: &mut Words, state: &State) -> Command {
    let name = words.next();
    let known = state.worker_named(name).map(|(_, worker)| worker);
    let mut registration = RegisterWorker {
        uuid: Uuid::from_u128(name.bytes().fold(0, |sum, byte| sum << 8 | u128::from(byte))),
        name: WorkerName::from(name),
        epoch: known.map_or(Epoch(1), |worker| worker.epoch),
        address: format!("{name}:7071"),
        version: String::from("0.2.0"),
        cpus: MilliCpus::from_cores(8),
        memory: Bytes::from_gib(16),
        gpus: Vec::new(),
        labels: BTreeMap::new(),
        backends: [Backend::Native].into(),
        ephemeral: false,
        lease: None,
        topology: None,
        leaves_at: None,
        capabilities: Capabilities::NONE,
        tenancy: Default::default(),
    };
    while words.rest.peek().is_some() {
        match words.next() {
            "cpus" => registration.cpus = words.cpus(),
            "mem" => registration.memory = words.bytes(),
            "gpus" => registration.gpus.extend(gpus(words, name)),
            "label" => registration.labels.extend([label(words)]),
            "docker" => drop(registration.backends.insert(Backend::Docker)),
            "capable" => registration.capabilities = BEFORE_GANGS,
            "gangs" => registration.capabilities = Capabilities::ALL,
            "layers" => registration.capabilities = Capabilities::ALL | Capabilities::LAYERS,
            "ephemeral" => registration.ephemeral = true,
            "owner" => registration.tenancy = Tenancy::Owned(words.next().into()),
            "personal" => registration.tenancy = Tenancy::Unclaimed,
            // Rows of a lower triangular matrix, such as `NV2/SYS,PIX`.
            "topology" => {
                let chart = words.next().replace('/', "\n").replace(',', " ");
                registration.topology = Some(chart.parse().expect("a topology"));
            }
            "leaves" => registration.leaves_at = Some(Timestamp(words.millis().0)),
            "epoch" => registration.epoch = Epoch(words.parse()),
            "lease" => registration.lease = Some(words.millis()),
            "uuid" => registration.uuid = Uuid::from_u128(words.parse()),
            word => panic!("unknown worker option `{word}`"),
        }
    }
    Command::RegisterWorker(registration)
}

/// Parses GPUs such as `2xA100:80G`. A following `of NAME` reuses that worker's GPU UUIDs.
fn gpus(words: &mut Words, name: &str) -> Vec<Gpu> {
    let text = words.next();
    let name = if words.take("of") { words.next() } else { name };
    let (count, kind) = text.split_once('x').expect("such as 2xA100:80G");
    let (model, memory) = kind.split_once(':').expect("such as 2xA100:80G");
    let capability = match model {
        "H100" => "9.0",
        "A100" => "8.0",
        "V100" => "7.0",
        _ => "7.5",
    };
    let prefix = if model.contains("_MIG") { "MIG" } else { "GPU" };
    (0..count.parse().expect("a number"))
        .map(|index| Gpu {
            uuid: GpuUuid::from(format!("{prefix}-{name}-{model}-{index}").as_str()),
            index,
            model: format!("NVIDIA {model}").replace('_', " "),
            memory: Bytes::parse(memory, Bytes(1)).expect("an amount of memory"),
            compute_capability: capability.parse().ok(),
            health: GpuHealth::Healthy,
        })
        .collect()
}

fn quarantine(words: &mut Words, mut gpus: Vec<Gpu>) -> Vec<Gpu> {
    for index in words.next().split(',') {
        let index: usize = index.parse().expect("a GPU index");
        gpus[index].health = GpuHealth::Quarantined { reason: String::from("Xid 79") };
    }
    gpus
}

fn job(words: &mut Words, state: &State) -> Command {
    let name = words.next();
    let mut spec = JobSpec { name: name.to_owned(), ..JobSpec::default() };
    let mut user = UserName::from("ann");
    let mut key = format!("key-{}", state.counters.jobs_submitted + 1);
    let mut gc_epoch = state.counters.gc_epoch;
    let (mut preferred, mut fallback) = Default::default();
    while words.rest.peek().is_some() {
        match words.next() {
            "user" => user = UserName::from(words.next()),
            "gc" => gc_epoch = words.parse(),
            "data-on" => (preferred, fallback) = (words.parse(), Some(Default::default())),
            "directory-on" => {
                preferred = words.parse();
                spec.env.insert(
                    crate::model::submit_context::NEEDS_DIRECTORY.to_owned(),
                    String::new(),
                );
            }
            "key" => key = words.next().to_owned(),
            word => job_option(&mut spec, word, words),
        }
    }
    let key = IdempotencyKey::new(key);
    spec.depend_on_inputs();
    let submission = Box::new(SubmitJob { spec, user, key, preferred, fallback });
    match submission.spec.remote().files {
        Some(_) => Command::SubmitJobWithFiles { submission, gc_epoch },
        None => Command::SubmitJob(submission),
    }
}

fn job_option(spec: &mut JobSpec, word: &str, words: &mut Words) {
    let request = &mut spec.request;
    match word {
        "array" => spec.array = Some(Box::new(array(words.next()))),
        "cpus" => request.cpus = words.cpus(),
        "mem" => request.memory = words.bytes(),
        "gpus" => request.gpus.count = words.parse(),
        "vram" => request.gpus.memory = Some(words.bytes()),
        "shared" => request.gpus.sharing = true,
        "model" => request.gpus.model = Some(words.next().to_owned()),
        "cc" => request.gpus.min_compute_capability = Some(words.parse()),
        "prio" => spec.priority = words.parse(),
        "queue" => spec.queue = QueueName::from(words.next()),
        "nodes" => spec.layout = Layout::Nodes(words.parse()),
        "anywhere" => spec.layout = Layout::Anywhere,
        "world" => {
            spec.distribution = Some(Box::new(Distribution {
                mode: String::from("torchrun"),
                world_size: words.parse(),
                ..Distribution::default()
            }));
        }
        "docker" => spec.backend = Backend::Docker,
        "limit" => spec.time_limit = Some(words.millis()),
        "grace" => spec.stop.grace = words.millis(),
        "retry" => spec.retry.max = words.parse(),
        "more-vram" => spec.retry.vram_percent = Some(words.parse()),
        "on" => drop(spec.retry.on.insert(cause(words.next()))),
        "begin" => spec.begin = Some(Timestamp(words.millis().0)),
        "inline" => {
            spec.files = Some(Box::new(Files::new(vec![0; words.bytes().0 as usize].into())))
        }
        "files" => spec.remote_mut().files = Some(words.tree()),
        "synced" => spec.remote_mut().checkpoint_sync = true,
        "artifacts" => spec.remote_mut().artifacts.push(String::from("out")),
        "input" => {
            let (job, task) = (words.parse(), words.take("task").then(|| words.parse()));
            spec.remote_mut().inputs.push(Input { job, task, path: None, dest: None });
        }
        "resume" => {
            let (job, task) = (words.parse(), words.take("task").then(|| words.parse()));
            spec.remote_mut().resume = Some(crate::model::Resume { job, task });
            spec.remote_mut().resume_output =
                words.take("output").then(|| crate::model::ResumeOutput {
                    from_snapshot: words.take("from-snapshot"),
                    ..Default::default()
                });
        }
        "resumable" => {
            spec.checkpoint.get_or_insert_default();
            spec.remote_mut().checkpoint_sync = true;
            spec.remote_mut().resumable = true;
        }
        "secret" => spec.remote_mut().secrets.push(words.parse()),
        "service" => spec.remote_mut().service.get_or_insert_default().name = words.parse(),
        "serves" => spec.remote_mut().service.get_or_insert_default().model = Some(words.parse()),
        "sleeps" => {
            spec.remote_mut().service.get_or_insert_default().sleep_after = Some(words.millis());
        }
        "when" => spec.constraints.get_or_insert_default().conditions.push(words.parse()),
        "exclude" => spec.constraints.get_or_insert_default().exclude = words.names(),
        "notify" => {
            let event = |name| crate::model::NotifyEvent::from_name(name).expect("an event");
            spec.notify.get_or_insert_default().on = words.next().split(',').map(event).collect();
        }
        "to" => spec.notify.get_or_insert_default().to.extend([words.next().to_owned()]),
        "steps" => drop(spec.batch_mut().steps.get_or_insert_default()),
        "numbered" => spec.batch_mut().numbered_tasks = true,
        "no-requeue" => spec.batch_mut().no_requeue = true,
        "exclusive" => spec.batch_mut().nodes.exclusive = true,
        "all-memory" => spec.batch_mut().nodes.all_memory = true,
        "require" => spec.batch_mut().nodes.required = words.names(),
        "features" => {
            let all = words.next().split('&').map(str::to_owned).collect();
            spec.batch_mut().nodes.features.push(crate::model::Features { all });
        }
        "cuda" => spec.project_mut().min_cuda = Some(words.parse()),
        "project" => {
            let environment = Environment { file: Some(words.parse()), ..Environment::default() };
            spec.project_mut().environment = Some(environment);
        }
        "dataset" => {
            let used = DatasetUse { reference: words.parse(), dir: None, resolved: None };
            spec.project_mut().datasets.push(used);
        }
        "held" => spec.held = true,
        "preemptible" => spec.preemptible = true,
        "label" => spec.labels.extend([label(words)]),
        "lost" if words.take("keep") => spec.lost_after = Some(LostAfter::Keep),
        "lost" => spec.lost_after = Some(LostAfter::After(words.millis())),
        "after" => spec.dependencies.push(dependency(words)),
        word => panic!("unknown job option `{word}`"),
    }
}

/// Parses `update 1 limit 1h queue night gpus 2 after ok 3 when singleton`. `free` removes all dependencies.
fn update(words: &mut Words) -> Command {
    let (job, mut update) = (words.parse(), Box::<JobUpdate>::default());
    while words.rest.peek().is_some() {
        match words.next() {
            "limit" => update.time_limit = Some(words.millis()),
            "name" => update.name = Some(words.next().to_owned()),
            "prio" => update.priority = Some(words.parse()),
            "queue" => update.queue = Some(QueueName::from(words.next())),
            "max-running" => update.max_running = Some(words.parse()),
            "exclude" => update.exclude = Some(words.names()),
            "cpus" => update.resources.cpus = Some(words.cpus()),
            "gpus" => update.resources.gpus = Some(words.parse()),
            "nodes" => update.resources.layout = Some(Layout::Nodes(words.parse())),
            "resumable" => update.resumable = true,
            "artifacts" => update.artifacts.push(words.parse()),
            "free" => update.dependencies = Some(Default::default()),
            "after" => update.dependencies.get_or_insert_default().jobs.push(dependency(words)),
            "when" => update.dependencies.get_or_insert_default().conditions.push(words.parse()),
            word => panic!("unknown update option `{word}`"),
        }
    }
    Command::UpdateJob { job, update, by: UserName::from("ann") }
}

fn dependency(words: &mut Words) -> Dependency {
    let kind =
        DependencyKind::from_name(&format!("after{}", words.next())).expect("ok, any or notok");
    Dependency { kind, job: words.parse() }
}

fn array(text: &str) -> Array {
    let (indices, max) = match text.split_once('%') {
        Some((indices, max)) => (indices, Some(max.parse().expect("a number"))),
        None => (text, None),
    };
    Array { indices: indices.parse().expect("a set of indices"), max_running: max }
}

fn cause(word: &str) -> RetryCause {
    match word {
        "failure" => RetryCause::Failure,
        "signal" => RetryCause::Signal,
        "oom" => RetryCause::OutOfMemory,
        "vram-limit" => RetryCause::VramLimit,
        "timeout" => RetryCause::Timeout,
        "start" => RetryCause::StartFailed,
        code => RetryCause::ExitCode(code.parse().expect("a cause or an exit code")),
    }
}

fn label(words: &mut Words) -> (String, String) {
    let (key, value) = words.next().split_once('=').expect("key=value");
    (key.to_owned(), value.to_owned())
}

fn queue(words: &mut Words) -> Command {
    let name = QueueName::from(words.next());
    let mut queue = Queue::default();
    while words.rest.peek().is_some() {
        match words.next() {
            "prio" => queue.priority = words.parse(),
            "max-gpus" => queue.max_gpus = Some(words.parse()),
            "guaranteed" => queue.guaranteed_gpus = words.parse(),
            "weight" => queue.weight = words.parse(),
            "closed" => queue.open = false,
            "default-time" => {
                queue.limits.get_or_insert_default().default_time = Some(words.millis())
            }
            "max-time" => queue.limits.get_or_insert_default().max_time = Some(words.millis()),
            "max-prio" => queue.limits.get_or_insert_default().max_priority = Some(words.parse()),
            "on" => queue.limits.get_or_insert_default().workers = words.names(),
            "unlimited" => queue.limits = Some(Default::default()),
            "for" => queue.users = words.next().split(',').map(UserName::from).collect(),
            word => panic!("unknown queue option `{word}`"),
        }
    }
    Command::PutQueue { name, queue }
}

/// Parses `token ann SECRET for 1h` or `join box SECRET for 1h uses 2 owner ann`.
fn token(words: &mut Words, verb: &str) -> TokenChange {
    let (name, secret) = (words.next(), words.next());
    let lifetime = words.take("for").then(|| words.millis());
    let grant = match verb {
        "join" => Grant::Join {
            uses: words.take("uses").then(|| words.parse()),
            owner: words.take("owner").then(|| words.next().into()),
        },
        _ => Grant::Person { user: UserName::from(name), role: Role::User },
    };
    let (name, hash) = (TokenName::from(name), TokenHash::of(secret));
    TokenChange::Create { name, hash, grant, lifetime }
}

/// Parses `policy drf, bin-pack ageing 1h preemptions 5`.
fn policy(text: &str, old: Policy) -> Policy {
    let mut policy = old;
    let mut words = text.split([' ', ',']).filter(|word| !word.is_empty());
    while let Some(word) = words.next() {
        match word {
            "ageing" => {
                let length = words.next().expect("a time");
                policy.ageing = Some(Millis::parse(length, Millis(1000)).expect("a time"));
            }
            "half-life" => {
                let length = words.next().expect("a time");
                policy.half_life = Some(Millis::parse(length, Millis(1000)).expect("a time"));
            }
            "preemptions" => {
                policy.preemptions = words.next().and_then(|it| it.parse().ok()).expect("a number");
            }
            word => policy = policy.with(word).expect("a policy"),
        }
    }
    policy
}

fn user(words: &mut Words) -> RuleChange {
    let name = UserName::from(words.next());
    let mut rule = UserRule::default();
    while words.rest.peek().is_some() {
        match words.next() {
            "max-gpus" => rule.max_gpus = Some(words.parse()),
            "weight" => rule.weight = words.parse(),
            word => panic!("unknown user option `{word}`"),
        }
    }
    RuleChange::User { name, rule }
}

/// Parses a reservation: `book demo a,b for ann from 13:00:00 until 14:00:00`.
fn booking(words: &mut Words, state: &State) -> RuleChange {
    let name = words.next().to_owned();
    let id = |name: &str| state.worker_named(name).expect("a worker").0;
    let workers = words.next().split(',').map(id).collect();
    let mut booking = Reservation {
        workers,
        users: BTreeSet::new(),
        from: Timestamp(0),
        until: Timestamp(u64::MAX),
    };
    while words.rest.peek().is_some() {
        match words.next() {
            "for" => booking.users = words.next().split(',').map(UserName::from).collect(),
            "from" => booking.from = Timestamp(words.millis().0),
            "until" => booking.until = Timestamp(words.millis().0),
            word => panic!("unknown reservation option `{word}`"),
        }
    }
    RuleChange::Book { name, booking }
}

/// Parses `place 1.0 on a gpu 0,1 on b gpu 2 prefetch`. CPUs and memory default to the job's request.
fn place(words: &mut Words, state: &State) -> Command {
    let task: TaskId = words.parse();
    let request = state.jobs.get(&task.job).map(|job| job.spec.request.clone()).unwrap_or_default();
    let mut slices: Vec<Slice> = Vec::new();
    let (mut prefetch, mut pinned) = (false, BTreeSet::new());
    let mut revision = state.jobs.get(&task.job).map_or(0, |job| job.revision);
    while words.rest.peek().is_some() {
        let word = words.next();
        if word == "on" {
            let worker = words.worker(state);
            slices.push(Slice {
                worker,
                epoch: state.workers.get(&worker).map_or(Epoch(1), |row| row.epoch),
                cpus: request.cpus,
                memory: request.memory,
                gpus: Vec::new(),
                first_rank: slices.len() as u32,
                ranks: 1,
            });
            continue;
        }
        if word == "prefetch" {
            prefetch = true;
            continue;
        }
        let slice = slices.last_mut().expect("`on WORKER` comes first");
        match word {
            "epoch" => slice.epoch = Epoch(words.parse()),
            "cpus" => slice.cpus = words.cpus(),
            "mem" => slice.memory = words.bytes(),
            "pinned" => drop(pinned.insert(slice.worker)),
            "revision" => revision = words.parse(),
            "gpu" => {
                let worker = state.workers.get(&slice.worker).expect("a known worker");
                let uuid = |place: &str| {
                    worker.gpus[place.parse::<usize>().expect("a GPU index")].uuid.clone()
                };
                let grants = words.next().split(',');
                slice.gpus =
                    grants.map(|place| GpuGrant { gpu: uuid(place), share: None }).collect();
            }
            "share" => {
                let share = Some(words.bytes());
                slice.gpus.iter_mut().for_each(|grant| grant.share = share);
            }
            word => panic!("unknown placement option `{word}`"),
        }
    }
    Command::PlaceTask(Placement { task, slices, prefetch, revision, pinned, lender: None })
}

/// Parses an optional `on WORKER` and `epoch N`. Defaults to the first worker on which the attempt has not ended.
fn part(words: &mut Words, state: &State, attempt: AttemptId) -> (WorkerId, Epoch) {
    let live = state.live_attempt(attempt).and_then(|it| it.parts.iter().find(|it| it.is_live()));
    let worker = match words.take("on") {
        true => words.worker(state),
        false => live.map_or(WorkerId(1), |part| part.slice.worker),
    };
    (worker, epoch(words, state, worker))
}

fn epoch(words: &mut Words, state: &State, worker: WorkerId) -> Epoch {
    match words.take("epoch") {
        true => Epoch(words.parse()),
        false => state.workers.get(&worker).map_or(Epoch(1), |worker| worker.epoch),
    }
}

fn ending(words: &mut Words) -> Ending {
    let ending = |reason| Ending::new(reason, Timestamp(0));
    match words.next() {
        "ok" => Ending { exit_code: Some(0), ..ending(EndReason::Success) },
        "exit" => Ending { exit_code: Some(words.parse()), ..ending(EndReason::Exit) },
        "signal" => Ending { signal: Some(words.parse()), ..ending(EndReason::Signal) },
        word => {
            let reason = EndReason::from_name(word).expect("an end reason");
            Ending { blameless: words.take("blameless"), ..ending(reason) }
        }
    }
}

/// Parses `delete USER NAME[@VERSION]`, or `create USER NAME KEY (command WORD | path DIR | stored TREE SIZE) [shared]`.
fn dataset_change(words: &mut Words, state: &State) -> DatasetChange {
    let (action, owner) = (words.next(), UserName::from(words.next()));
    let DatasetRef { name, version, .. } = words.parse();
    if action == "delete" {
        return DatasetChange::Delete { owner, name, version };
    }
    let key = IdempotencyKey::from(words.next());
    let source = match words.next() {
        "command" => DatasetSource::Command(words.parse()),
        "path" => DatasetSource::Path(words.parse()),
        _ => DatasetSource::Stored { tree: words.tree(), path: String::new() },
    };
    let dataset =
        NewDataset { name, source, shared: words.take("shared"), key, contents: String::new() };
    DatasetChange::Create { owner, dataset, gc_epoch: Some(state.counters.gc_epoch) }
}

fn target(words: &mut Words) -> Target {
    let word = words.next();
    match word.contains('.') {
        true => Target::Task(word.parse().expect("a task")),
        false => Target::Job(JobId(word.parse().expect("a job"))),
    }
}

/// Parses `key NEW [OLD]`, `put USER NAME KEY` or `delete USER NAME`.
fn secret_change(words: &mut Words) -> SecretChange {
    match words.next() {
        "key" => SecretChange::SetKey {
            id: words.parse(),
            replaces: words.rest.next().map(str::to_owned),
        },
        "put" => SecretChange::Put {
            id: words.secret_id(),
            key_id: words.parse(),
            ciphertext: String::from("c2VhbGVk"),
        },
        "delete" => SecretChange::Delete { id: words.secret_id() },
        word => panic!("unknown secret command `{word}`"),
    }
}

fn setting(words: &mut Words) -> Setting {
    match words.next() {
        "quota" => Setting::StorageQuota {
            quota: (!words.take("none")).then(|| words.bytes()),
            user: words.rest.next().map(UserName::from),
        },
        "retention" => Setting::Retention(words.millis()),
        "files" => Setting::MaxFilesSize(words.bytes()),
        "private" => Setting::PrivateJobs(words.parse()),
        "cuda-check" => Setting::CudaCheck(words.parse()),
        "withhold" => {
            Setting::WithholdGpu { gpu: words.parse(), reason: words.rest.next().map(String::from) }
        }
        "protection" => Setting::Protection(words.parse()),
        "release-model" => Setting::ReleaseModel(words.next().to_owned()),
        word => panic!("unknown setting `{word}`"),
    }
}

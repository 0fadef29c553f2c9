//! Proposes what workers and the blob store would, because the simulation has neither.

use anyhow::Context as _;
use drigs_client::api::new_key;
use drigs_core::{
    model::{
        Backend, BlobHash, Bytes, Capabilities, Epoch, Grant, JobId, JobSpec, LostAfter, MilliCpus,
        Millis, Placement, Role, Slice, TaskId, TokenChange, TokenHash, TokenName, TreeRef,
        WorkerId,
    },
    state::{Command, RegisterWorker, State, SubmitJob, Target},
};

use crate::world::{SECOND, World};

pub const WORKER: &str = "silent";
/// How long `WORKER` keeps running its attempt without contact with a leader, in microseconds.
pub const LOST_AFTER: u64 = 150 * SECOND;
const TASK: TaskId = TaskId { job: JobId(1), index: 0 };

/// Places the cluster's first job on a worker that never reports.
pub fn place_attempt(world: &mut World) -> anyhow::Result<()> {
    let spec = JobSpec {
        lost_after: Some(LostAfter::After(Millis(LOST_AFTER / 1000))),
        ..JobSpec::default()
    };
    let (epoch, cpus, memory) = (Epoch(1), spec.request.cpus, spec.request.memory);
    let worker = RegisterWorker {
        uuid: uuid::Uuid::new_v4(),
        name: WORKER.into(),
        epoch,
        address: String::from("10.0.1.1"),
        version: String::from("simulated"),
        cpus: MilliCpus(8000),
        memory: Bytes::from_gib(64),
        gpus: Vec::new(),
        labels: Default::default(),
        backends: [Backend::Native].into(),
        ephemeral: false,
        lease: None,
        topology: None,
        leaves_at: None,
        capabilities: Capabilities::ALL,
        tenancy: Default::default(),
    };
    let slices = vec![Slice {
        worker: WorkerId(1),
        epoch,
        cpus,
        memory,
        gpus: Vec::new(),
        first_rank: 0,
        ranks: 1,
    }];
    let placement = Placement {
        task: TASK,
        slices,
        prefetch: false,
        revision: 0,
        pinned: Default::default(),
        lender: None,
    };
    propose_all(
        world,
        vec![
            Command::RegisterWorker(worker),
            Command::SubmitJob(submission(spec)),
            Command::PlaceTask(placement),
        ],
    )
}

/// Returns true unless a replica has given up the attempt of [`place_attempt`].
pub fn is_attempt_live(world: &World) -> bool {
    let is_given_up =
        |state: &State| state.jobs.contains(&TASK.job) && state.active_of(TASK.job) == 0;
    !world.machines.values().any(|it| it.inspect(|raft| raft.read(is_given_up)) == Some(true))
}

/// Returns a new, finished job with stored files.
pub fn store_result(world: &mut World) -> anyhow::Result<JobId> {
    let mut spec = JobSpec::default();
    spec.remote_mut().files = Some(TreeRef { root: BlobHash::of(b"result"), size: Bytes(6) });
    let (job, gc_epoch) =
        read(world, |it| (JobId(it.counters.jobs_submitted + 1), it.counters.gc_epoch))?;
    let submit = Command::SubmitJobWithFiles { submission: submission(spec), gc_epoch };
    propose_all(
        world,
        vec![submit, Command::CancelTasks { target: Target::Job(job), by: "ada".into() }],
    )?;
    Ok(job)
}

pub fn create_login(world: &mut World, round: u64, lifetime: Millis) -> anyhow::Result<String> {
    let name = TokenName::new(format!("login-{round}"));
    let (token, grant) =
        (name.token([0; 32]), Grant::Person { user: "ada".into(), role: Role::User });
    let change =
        TokenChange::Create { name, hash: TokenHash::of(&token), grant, lifetime: Some(lifetime) };
    propose(world, Command::ChangeTokens(change))?;
    Ok(token)
}

/// Reads the leader's state.
pub fn read<T>(world: &World, read: impl FnOnce(&State) -> T) -> anyhow::Result<T> {
    let leader = world.leader().map(|id| &world.machines[&id]);
    leader.and_then(|it| it.inspect(|raft| raft.read(read))).context("there is no leader")
}

pub fn propose(world: &mut World, command: Command) -> anyhow::Result<()> {
    propose_all(world, vec![command])
}

fn propose_all(world: &mut World, commands: Vec<Command>) -> anyhow::Result<()> {
    world.run_until(world.now + 10 * SECOND, World::has_leader).map_err(anyhow::Error::msg)?;
    let leader = world.leader().context("there is no leader")?;
    let raft = world.machines[&leader].inspect(Clone::clone).expect("the leader runs");
    world.complete(Some(leader), async move {
        Ok(raft.propose(commands).await?.outcomes.into_iter().try_for_each(|it| it.map(drop))?)
    })
}

fn submission(spec: JobSpec) -> Box<SubmitJob> {
    Box::new(SubmitJob {
        spec,
        user: "ada".into(),
        key: new_key(),
        preferred: Default::default(),
        fallback: None,
    })
}

//! An example of each write, in a situation where a second execution would be visible.

use std::time::Duration;

use anyhow::Context as _;
use drigs_client::{
    api::{
        ActRequest, Api as _, Call, ErrorKind, JobAction, MemberAction, SecretOwner, SecretValue,
        SubmitRequest, TargetRef, UpdateRequest, WorkerAction, new_key,
    },
    rpc::client::Client,
};
use drigs_core::model::{
    BlobKind, Bytes, DatasetSource, DestinationSettings, Grant, JobId, JobSpec, JobUpdate,
    MilliCpus, NewDataset, Queue, Role, RuleChange, Setting, TokenChange, TokenHash, TokenName,
    UserName,
};

use crate::Cluster;

pub struct Case {
    pub before: Vec<Call>,
    pub write: Call,
    pub reversal: Vec<Call>,
}

/// What the writes of one round act on.
pub struct Subjects {
    round: u64,
    /// A job that no worker can run.
    waiting: JobId,
    result: JobId,
    runs_jobs: bool,
    worker: String,
    /// The leader, and another voter if there is one.
    voters: Option<(u64, u64)>,
    /// Releases up to 0.5.0 lack that call, and `SetReader`.
    resets_time: bool,
}

pub const DRAIN_REASON: &str = "late copy";

pub fn owner() -> SecretOwner {
    SecretOwner { user: UserName::new("late"), explicit: true }
}

impl Subjects {
    pub async fn create(cluster: &Cluster, api: &Client, round: u64) -> anyhow::Result<Subjects> {
        let waiting = api.submit(submission()).await?.job_id.context("the job has no id")?;
        let view = api.cluster().await?;
        let mut others = view.members.iter().filter(|it| Some(it.id) != view.leader);
        let voters = view.leader.zip(others.find(|it| it.role != "LEARNER").map(|it| it.id));
        let Cluster { worker, result, runs_jobs, .. } = cluster.clone();
        let resets_time = !api.reset_time().await.is_err_and(|it| it.kind == ErrorKind::Invalid);
        Ok(Subjects { round, waiting, result, runs_jobs, worker, voters, resets_time })
    }

    pub fn unrelated_write(&self) -> Call {
        Call::PutQueue { name: self.name("unrelated"), queue: Queue::default() }
    }

    pub fn cases(&self) -> Vec<Case> {
        // The reset comes first, because it deletes the secrets of the other cases.
        let mut cases = vec![case(Call::ResetSecretKey {}, [])];
        for calls in [queue, token, secret, dataset, destination] {
            let [create, delete] = calls(self.name("deleted"));
            cases.push(case(create, [delete]));
            let [[create, delete], [again, _]] = [(); 2].map(|()| calls(self.name("kept")));
            cases.push(Case { before: vec![create], ..case(delete, [again]) });
        }
        cases.extend(self.of_jobs());
        cases.extend(self.of_admins());
        cases
    }

    fn of_jobs(&self) -> [Case; 6] {
        let (job, by) = (self.waiting, || owner().user);
        let act = |job, action| Call::ActOnJob {
            request: ActRequest {
                target: TargetRef::Job(job),
                action,
                by: by(),
                key: Some(new_key()),
            },
        };
        let update = |priority| {
            let update = JobUpdate { priority: Some(priority), ..JobUpdate::default() };
            Call::UpdateJob { request: UpdateRequest { job, update, by: by(), key: new_key() } }
        };
        let wait = Call::Wait { jobs: vec![self.result], timeout: Duration::from_secs(60) };
        // A job needs its uploaded files to run again.
        let kind = self.runs_jobs.then_some(BlobKind::Artifacts);
        let rerun = [act(self.result, JobAction::Requeue), wait].into_iter();
        [
            case(
                Call::CancelJobs { owner: by(), jobs: vec![job], by: by() },
                [act(job, JobAction::Requeue)],
            ),
            case(act(job, JobAction::SetPriority(1)), [update(2)]),
            case(update(3), [update(4)]),
            case(Call::Submit { request: submission() }, []),
            case(Call::SubmitBatch { requests: vec![submission()] }, []),
            case(Call::DeleteBlobs { job: self.result, kind }, rerun.filter(|_| self.runs_jobs)),
        ]
    }

    fn of_admins(&self) -> Vec<Case> {
        let on_worker = |action| Call::ActOnWorker { worker: self.worker.clone(), action };
        let drain = WorkerAction::Drain { reason: DRAIN_REASON.to_owned() };
        let quota = |size| {
            let (user, quota) =
                (Some(UserName::new(self.name("limited"))), Some(Bytes::from_gib(size)));
            Call::ChangeRules { change: RuleChange::Set(Setting::StorageQuota { user, quota }) }
        };
        let user = self.name("returning");
        let [[login, _], [new_login, _]] = [(); 2].map(|()| token(user.clone()));
        let removal = Call::RemoveUser { user: UserName::new(user) };
        let mut cases = vec![
            case(on_worker(drain), [on_worker(WorkerAction::Resume)]),
            case(quota(1), [quota(2)]),
            Case { before: vec![login], ..case(removal, [new_login]) },
        ];
        cases.extend(self.resets_time.then(|| case(Call::ResetTime {}, [])));
        let reader = |allow| Call::SetReader { job: self.waiting, reader: "*".into(), allow };
        cases.extend(self.resets_time.then(|| case(reader(true), [reader(false)])));
        let transfer =
            |to| Call::ActOnMembers { action: MemberAction::TransferLeader { to: Some(to) } };
        cases.extend(self.voters.map(|(leader, other)| case(transfer(other), [transfer(leader)])));
        cases
    }

    fn name(&self, prefix: &str) -> String {
        format!("{prefix}{}", self.round)
    }
}

fn case(write: Call, reversal: impl IntoIterator<Item = Call>) -> Case {
    Case { before: Vec::new(), write, reversal: reversal.into_iter().collect() }
}

fn submission() -> SubmitRequest {
    let mut spec = JobSpec { name: String::from("waiting"), ..JobSpec::default() };
    spec.request.cpus = MilliCpus(500_000);
    let (user, key) = (owner().user, new_key());
    SubmitRequest { spec, user, key, strict: false, dry_run: false, user_is_meant: true }
}

// Each of these returns the calls that create and delete an object.

fn queue(name: String) -> [Call; 2] {
    [Call::PutQueue { name: name.clone(), queue: Queue::default() }, Call::DeleteQueue { name }]
}

fn token(name: String) -> [Call; 2] {
    let grant = Grant::Person { user: UserName::new(name.clone()), role: Role::User };
    let (name, hash) = (TokenName::new(name), TokenHash::of(&new_key().to_string()));
    let create = TokenChange::Create { name: name.clone(), hash, grant, lifetime: None };
    [create, TokenChange::Revoke { name }].map(|change| Call::ChangeTokens { change })
}

fn secret(name: String) -> [Call; 2] {
    let value = SecretValue(b"value".to_vec());
    [
        Call::SetSecret { owner: owner(), name: name.clone(), value },
        Call::DeleteSecret { owner: owner(), name },
    ]
}

fn dataset(name: String) -> [Call; 2] {
    let source = DatasetSource::Command(String::from("true"));
    let dataset = NewDataset {
        name: name.clone(),
        source,
        shared: false,
        key: new_key(),
        contents: String::new(),
    };
    [
        Call::CreateDataset { owner: owner(), dataset },
        Call::DeleteDataset { owner: owner(), name, version: None },
    ]
}

/// The destination has no alerts, and no job names it, so nothing is sent.
fn destination(name: String) -> [Call; 2] {
    let settings = DestinationSettings { all_users: true, ..DestinationSettings::default() };
    let url = SecretValue(b"https://hooks.invalid/".to_vec());
    [Call::SetDestination { name: name.clone(), settings, url }, Call::DeleteDestination { name }]
}

#[cfg(test)]
mod tests {
    use drigs_client::api::Method;

    use super::*;

    /// The calls that are declared as writes, but store nothing.
    const WITHOUT_STATE: [Method; 3] =
        [Method::ReportTraffic, Method::TestDestination, Method::Backup];

    /// Only a call with arguments has a `CallInfo`, so this reads the declaration.
    fn is_write(method: Method) -> bool {
        let source = include_str!("../../../src/client/api/calls.rs");
        let start = format!(" {} for {:?}: fn ", method.name(), method.role());
        let declaration = source.split_once(&start).unwrap().1.split_once("\n    }\n").unwrap().0;
        !declaration.contains("CallInfo::read(") || declaration.contains("CallInfo::write(")
    }

    #[test]
    fn every_write_has_a_case() {
        let (waiting, result, worker) = (JobId(1), JobId(2), String::new());
        let subjects = Subjects {
            round: 1,
            waiting,
            result,
            runs_jobs: true,
            worker,
            voters: Some((1, 2)),
            resets_time: true,
        };
        let covered: Vec<Method> = subjects.cases().iter().map(|it| it.write.method()).collect();
        for method in Method::ALL.iter().filter(|it| !WITHOUT_STATE.contains(it)) {
            assert_eq!(
                covered.contains(method),
                is_write(*method),
                "{method:?}: each write needs a case, and a line in `Cluster::contents`"
            );
        }
    }
}

//! Handles API calls from this controller's own state. Nothing is forwarded here: the `router` module has already chosen the
//! controller.

mod blobs;
mod changes;
mod datasets;
mod estimates;
mod jobs;
mod records;
mod tasks;
mod updates;
mod writes;

use std::{
    collections::BTreeSet,
    sync::{Arc, OnceLock},
    time::Duration,
};

use futures::{StreamExt as _, TryStreamExt as _};
use parking_lot::Mutex;
use tokio_stream::wrappers::ReceiverStream;

use self::{changes::Changes, jobs::JobQueries};
use crate::{
    auth::audit::AuditLog,
    blobs::Storage,
    calls::{
        replica::{Replica, database_error, unavailable},
        views,
    },
    gateway::registry::Registry,
    history::{events::EventFeed, history_file::HistoryFile, usage, utilization},
    leadership::{leader::SharedPlanner, time},
    logs::{curves, output::OutputReader},
    machines::Autopilot,
    monitoring::{problems, resource_problems},
    notify::Notifications,
    output_files::OutputFiles,
    secrets::Secrets,
    workers::hub::Sessions,
};
use drigs_client::api::{
    Answer, ApiError, BackupStream, Call, ErrorKind, GpuView, Reply, SharedHandler, StatusView,
    WorkerView,
};
use drigs_core::model::{Collect as _, Problem};
use drigs_core::scheduler::standings;

#[derive(Debug)]
pub struct LocalApi {
    pub replica: Replica,
    pub service_registry: Arc<Registry>,
    pub events: EventFeed,
    /// Set if the controller is managed.
    pub autopilot: OnceLock<Arc<Autopilot>>,
    /// Set if the controller stores job data.
    pub(crate) output_files: OnceLock<Arc<OutputFiles>>,
    /// The controllers' problems with their optional ports, unless machine agents report them.
    pub(crate) port_problems: Arc<Mutex<Vec<Problem>>>,
    sessions: Arc<Sessions>,
    secrets: Secrets,
    notifications: Notifications,
    changes: Changes,
    jobs: JobQueries,
    output: OutputReader,
}

impl SharedHandler for LocalApi {
    fn handle_shared(self: Arc<Self>, call: Call) -> Answer<Reply> {
        let (method, reply) = (call.method(), Box::pin(self.clone().serve(call)));
        Box::pin(async move { writes::guard(&self.replica, method, reply).await })
    }

    fn controller_addresses(&self) -> Vec<String> {
        self.replica.raft.members().borrow().values().cloned().collect()
    }
}

impl LocalApi {
    pub fn new(
        replica: Replica,
        sessions: Arc<Sessions>,
        planner: SharedPlanner,
        audit: AuditLog,
        storage: Storage,
        secrets: Secrets,
    ) -> Arc<LocalApi> {
        let events = EventFeed { raft: replica.raft.clone(), audit, file: HistoryFile::default() };
        Arc::new(LocalApi {
            notifications: Notifications { replica: replica.clone(), secrets: secrets.clone() },
            secrets,
            service_registry: Arc::default(),
            autopilot: OnceLock::new(),
            output_files: OnceLock::new(),
            port_problems: Arc::default(),
            changes: Changes {
                replica: replica.clone(),
                sessions: sessions.clone(),
                storage: storage.clone(),
            },
            jobs: JobQueries {
                sessions: sessions.clone(),
                replica: replica.clone(),
                planner,
                estimates: Default::default(),
                events: events.clone(),
            },
            output: OutputReader {
                storage: storage.clone(),
                raft: replica.raft.clone(),
                sessions: sessions.clone(),
            },
            events,
            replica,
            sessions,
        })
    }

    fn output_files(&self) -> Result<&Arc<OutputFiles>, ApiError> {
        self.output_files.get().ok_or_else(drigs_client::api::blob::unsupported)
    }

    #[deny(
        clippy::wildcard_enum_match_arm,
        reason = "`Call` is non-exhaustive, so only this lint finds a missing arm"
    )]
    async fn serve(self: Arc<Self>, call: Call) -> Result<Reply, ApiError> {
        let LocalApi { replica, sessions, changes, jobs, output, events, .. } = &*self;
        let raft = &replica.raft;
        if call.info().read_barrier {
            replica.read_barrier().await?;
        }
        Ok(match call {
            Call::Submit { request } => Reply::Submit(changes.submit(request).await?),
            Call::SubmitBatch { requests } => {
                Reply::SubmitBatch(Box::pin(changes.submit_batch(requests)).await?)
            }
            Call::ListJobs { filter, .. } => Reply::ListJobs(jobs.list(filter).await?),
            Call::GetJob { id, .. } => {
                let mut detail = jobs.describe(id).await?;
                // Without the key, the job is shown without its exported variables.
                if let Ok(Some(opened)) =
                    Box::pin(sessions.variables.open(&detail.job.user, &detail.spec)).await
                {
                    detail.spec = opened;
                }
                Reply::GetJob(detail)
            }
            Call::ListTasks { filter, .. } => {
                let (job, mut page) = (filter.job, jobs.list_tasks(filter).await?);
                if let Some(files) = self.output_files.get() {
                    Box::pin(files.results.overlay(job, &mut page.tasks)).await?;
                }
                Reply::ListTasks(page)
            }
            Call::ListRecords { filter, .. } => {
                Reply::ListRecords(Box::pin(records::list(jobs, filter)).await?)
            }
            Call::Explain { target, .. } => Reply::Explain(jobs.explain(target).await?),
            Call::ActOnJob { request } => Reply::ActOnJob(changes.act_on_job(request).await?),
            Call::CancelJobs { owner, jobs, by } => {
                Reply::CancelJobs(Box::pin(changes.cancel_jobs(owner, jobs, by)).await?)
            }
            Call::SetReader { job, reader, allow } => {
                let owner = Box::pin(jobs.describe(job)).await?.job.user;
                Reply::SetReader(Box::pin(changes.set_reader(job, owner, reader, allow)).await?)
            }
            Call::RemoveUser { user } => {
                Reply::RemoveUser(Box::pin(changes.remove_user(user)).await?)
            }
            Call::FindAccounts { user } => {
                let send = |worker, message| sessions.send(worker, message);
                Reply::FindAccounts(Box::pin(sessions.paths.accounts(raft, &user, &send)).await)
            }
            Call::UpdateJob { request } => Reply::UpdateJob(
                Box::pin(updates::update_job(replica, self.output_files.get(), request)).await?,
            ),
            Call::Wait { jobs: ids, timeout } => Reply::Wait(jobs.wait(ids, timeout).await?),
            Call::ReadLog { request } => Reply::ReadLog(output.open_logs(request).await?),
            Call::ListWorkers { .. } => Reply::ListWorkers(self.list_workers()),
            Call::ActOnWorker { worker, action } => {
                Reply::ActOnWorker(changes.act_on_worker(worker, action).await?)
            }
            Call::ListGpus { .. } => Reply::ListGpus(self.list_gpus()),
            Call::ListServices { .. } => Reply::ListServices(self.service_registry.list(raft)),
            Call::ReportTraffic { report } => {
                let term = replica.term().ok_or_else(|| unavailable("not the leader"))?;
                term.record_traffic(report);
                Reply::ReportTraffic(())
            }
            Call::ListQueues { .. } => Reply::ListQueues(raft.read(views::queues)),
            Call::PutQueue { name, queue } => {
                Reply::PutQueue(changes.put_queue(name, queue).await?)
            }
            Call::DeleteQueue { name } => {
                Reply::DeleteQueue(updates::delete_queue(replica, name).await?)
            }
            Call::GetRules { .. } => Reply::GetRules(raft.read(|state| state.rules().clone())),
            Call::ChangeRules { change } => Reply::ChangeRules(changes.change_rules(change).await?),
            Call::ListTokens { .. } => Reply::ListTokens(raft.read(views::tokens)),
            Call::ChangeTokens { change } => {
                Reply::ChangeTokens(changes.change_tokens(change).await?)
            }
            Call::ListBlobs { filter, .. } => {
                Reply::ListBlobs(raft.read(|state| blobs::list(state, &filter))?)
            }
            Call::DeleteBlobs { job, kind } => {
                Reply::DeleteBlobs(blobs::delete(replica, job, kind).await?)
            }
            Call::ListStorageUsage { .. } => Reply::ListStorageUsage(raft.read(blobs::usage)),
            Call::PreviewRetention { retention } => {
                Reply::PreviewRetention(blobs::preview_retention(replica, retention))
            }
            Call::ListOutput { filter } => {
                Reply::ListOutput(Box::pin(self.output_files()?.list(filter)).await?)
            }
            Call::StoreOutput { request } => {
                Reply::StoreOutput(Box::pin(self.output_files()?.request(request)).await?)
            }
            Call::ListSecrets { owner, .. } => Reply::ListSecrets(self.secrets.list(&owner.user)),
            Call::SetSecret { owner, name, value } => {
                Reply::SetSecret(Box::pin(self.secrets.set(owner.user, name, value)).await?)
            }
            Call::DeleteSecret { owner, name } => {
                Reply::DeleteSecret(self.secrets.delete(owner.user, name).await?)
            }
            Call::ResetSecretKey {} => {
                Reply::ResetSecretKey(Box::pin(self.secrets.reset_key()).await?)
            }
            Call::ResetTime {} => Reply::ResetTime(Box::pin(time::reset(replica)).await?),
            Call::ListDatasets { owner, .. } => {
                Reply::ListDatasets(raft.read(|state| datasets::list(state, &owner.user)))
            }
            Call::CreateDataset { owner, dataset } => Reply::CreateDataset(
                Box::pin(datasets::create(replica, &changes.storage, owner.user, dataset)).await?,
            ),
            Call::DeleteDataset { owner, name, version } => {
                Reply::DeleteDataset(datasets::delete(replica, owner.user, name, version).await?)
            }
            Call::GetMetrics { filter, .. } => {
                Reply::GetMetrics(Box::pin(sessions.metrics.of_job(replica, filter)).await?)
            }
            Call::GetCurves { filter } => {
                let named = self.output_files.get().map(|it| &it.results);
                Reply::GetCurves(Box::pin(curves::read(output, named, filter)).await?)
            }
            Call::GetJobUsage { filter, .. } => {
                Reply::GetJobUsage(Box::pin(sessions.metrics.by_job(replica, filter)).await?)
            }
            Call::GetShares { .. } => {
                Reply::GetShares(raft.read(|state| standings(state, replica.clock.now())))
            }
            Call::ListDestinations { .. } => Reply::ListDestinations(self.notifications.list()),
            Call::SetDestination { name, settings, url } => {
                Reply::SetDestination(Box::pin(self.notifications.set(name, settings, url)).await?)
            }
            Call::DeleteDestination { name } => {
                Reply::DeleteDestination(self.notifications.delete(name).await?)
            }
            Call::TestDestination { name, to } => {
                Reply::TestDestination(Box::pin(self.notifications.test(name, to)).await?)
            }
            Call::GetUsage { filter, .. } => {
                Reply::GetUsage(usage::report(replica, &sessions.meter, filter).await?)
            }
            Call::GetEvents { filter, consistency } => {
                Reply::GetEvents(Box::pin(events.poll(filter, consistency)).await)
            }
            Call::GetUtilization { filter, .. } => Reply::GetUtilization(
                utilization::report(&events.file, filter, &replica.clock).await?,
            ),
            Call::GetStatus { .. } => Reply::GetStatus(self.summarize().await),
            Call::GetCluster {} => Reply::GetCluster(raft.cluster_view().await),
            // Boxed, so that this rare call's large future is not allocated for every call.
            Call::ActOnMembers { action } => {
                Box::pin(self.secrets.prepare_member_change(&action)).await?;
                Reply::ActOnMembers(Box::pin(changes.act_on_members(action)).await?)
            }
            Call::Backup {} => Reply::Backup(Box::pin(self.start_backup()).await?),
            _ => unreachable!("every call has an arm"),
        })
    }

    fn list_workers(&self) -> Vec<WorkerView> {
        let now = self.replica.clock.now();
        let leases = self.replica.term().map(|term| term.leases());
        self.replica.raft.read(|state| {
            let view =
                |id, row| views::worker(state, id, row, &self.sessions, leases.as_deref(), now);
            state.workers.iter().map(|(id, row)| view(*id, row)).collect()
        })
    }

    fn list_gpus(&self) -> Vec<GpuView> {
        let leases = self.replica.term().map(|term| term.leases());
        self.replica.raft.read(|state| views::gpus(state, leases.as_deref()))
    }

    async fn summarize(&self) -> StatusView {
        let (raft, now) = (&self.replica.raft, self.replica.clock.now());
        let status = raft.read(|state| views::status(state, now));
        let cluster = raft.cluster_view().await;
        let reachable = cluster.members.iter().filter(|it| it.reachable == Some(true)).count();
        let down = cluster.members.iter().filter(|it| it.reachable == Some(false));
        StatusView {
            problems: self.problems(&down.map(|it| it.id).into_set(), &self.list_gpus()),
            leader: raft.living_leader().await,
            cluster_id: cluster.cluster_id,
            controllers: cluster.members.len() as u32,
            controllers_reachable: reachable as u32,
            ..status
        }
    }

    /// Returns the cluster's problems, given the controllers that do not answer.
    pub fn problems(&self, down: &BTreeSet<u64>, gpus: &[GpuView]) -> Vec<Problem> {
        let (members, lab) = (self.replica.raft.status().members, self.autopilot.get());
        let mut others = resource_problems::list(&self.replica, &self.changes.storage);
        others.extend(time::problems(&self.replica, lab.is_some()));
        others.extend(self.port_problems.lock().clone());
        problems::list((&members, down), &self.list_workers(), gpus, lab.map(Arc::as_ref), others)
    }

    /// Streams a backup with every acknowledged write. Without a leader, the backup has what this controller has applied.
    async fn start_backup(&self) -> Result<BackupStream, ApiError> {
        const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(2);
        let (raft, id) = (&self.replica.raft, self.replica.raft.id());
        if raft.living_leader().await.is_some() && !raft.catch_up(CATCH_UP_TIMEOUT).await {
            return Err(unavailable(format!(
                "controller {id} is behind the leader, so its backup would lack recent changes: retry, or use another controller"
            )));
        }
        let Some(chunks) = raft.backup() else {
            let message = format!(
                "controller {id} is already making a backup: retry later or use another controller"
            );
            return Err(ApiError::new(ErrorKind::Overloaded, message));
        };
        let chunks = ReceiverStream::new(chunks);
        Ok(chunks.map_err(|error| database_error(ErrorKind::Internal, error)).boxed())
    }
}

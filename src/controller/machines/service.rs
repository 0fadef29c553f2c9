//! Authorizes and handles the calls about machines.

use std::{fs, io, path::Path, sync::Arc};

use anyhow::Context as _;
use tokio_util::sync::CancellationToken;
use tracing::warn;
use uuid::Uuid;

use super::{Autopilot, contender::stored_work, downloads::Downloads, programs};
use crate::{
    ControllerServices,
    auth::{
        admission::{Admission, Identity},
        audit::audit,
        principal::Principal,
    },
    calls::{
        replica::{Replica, unavailable},
        router::Router,
    },
    secrets::Secrets,
};
use drigs_client::api::{
    Api as _, ApiError, Consistency, ErrorKind, SecretValue, WorkerAction,
    machines::{
        ChoiceEffects, ClusterChoice, HttpPortOrder, KeyFiles, MachineJoin, MachineJoined,
        MachineOrders, MachineReport, MachineView, MachineWorker, Management, ProgramChunk,
        ProgramDownload, SetAsideId, UpgradeOrder, files,
    },
};
use drigs_client::durable;
use drigs_client::rpc::{
    admit::Credentials, known_cluster, machines::MachineHandler, server::Http1Handler,
};
use drigs_core::model::{
    Collect as _, Grant, Millis, Role, Sort as _, TokenChange, TokenHash, TokenName,
};

pub struct MachineService {
    replica: Replica,
    admission: Admission,
    router: Arc<Router>,
    secrets: Secrets,
    managed: Option<Managed>,
}

struct Managed {
    autopilot: Arc<Autopilot>,
    /// The bytes of the [`Management`] file.
    file: SecretValue,
    permit_key: [u8; 32],
    downloads: Arc<Downloads>,
}

/// Maximum difference between the clocks of a joining machine and the cluster.
const MAX_CLOCK_OFFSET: Millis = Millis::from_secs(300);

impl MachineService {
    /// Starts the autopilot if the data directory has a [`Management`] file. Fails if that is unreadable.
    pub fn start(
        services: &ControllerServices,
        stopping: &CancellationToken,
    ) -> anyhow::Result<MachineService> {
        let path = services.replica.raft.dir().join(Management::FILE);
        let start = || {
            let file = SecretValue(fs::read(&path)?);
            let Management { ca_key, replace_after, backup_every, .. } =
                serde_json::from_slice(&file.0)?;
            let autopilot =
                services.start_autopilot(replace_after.to_duration(), backup_every, stopping);
            let permit_key = blake3::derive_key("DRIGS join permits", ca_key.as_bytes());
            let downloads =
                Downloads::new(autopilot.host.root.clone(), autopilot.host.program.clone());
            anyhow::Ok(Managed { autopilot, file, permit_key, downloads })
        };
        let managed = path.symlink_metadata().is_ok().then(start).transpose();
        Ok(MachineService {
            managed: managed.with_context(|| format!("cannot read {}", path.display()))?,
            replica: services.replica.clone(),
            admission: services.admission.clone(),
            router: services.router.clone(),
            secrets: services.secrets.clone(),
        })
    }

    pub fn is_managed(&self) -> bool {
        self.managed.is_some()
    }

    pub fn client_check(&self) -> Option<known_cluster::Check> {
        let autopilot = self.managed.as_ref()?.autopilot.clone();
        Some(Arc::new(move |known| autopilot.check_client(known)))
    }

    pub fn downloads(&self) -> Option<Http1Handler> {
        let downloads = self.managed.as_ref()?.downloads.clone();
        Some(Arc::new(move |request| Box::pin(downloads.clone().respond(request))))
    }

    /// Tells the agent all that this controller may have acknowledged. Raft must have stopped.
    pub async fn save_final_work(&self) {
        let raft = &self.replica.raft;
        if self.is_managed()
            && let Some(work) = stored_work(raft, &raft.cluster_id()).await
        {
            let path = raft.dir().join(files::FINAL_WORK);
            let save = move || durable::replace(&path, &serde_json::to_vec(&work)?, 0o600);
            if let Err(error) = raft.executor().blocking(save).await.flatten() {
                warn!(%error, "cannot save the number of writes");
            }
        }
    }

    fn managed(&self) -> Result<&Managed, ApiError> {
        let message = "this controller was not set up by `drigs init` or `drigs join`; `drigs init --adopt` takes over an existing cluster";
        self.managed.as_ref().ok_or_else(|| ApiError::new(ErrorKind::NotFound, message))
    }

    async fn admin(&self, caller: &Credentials) -> Result<Principal, ApiError> {
        let principal = self.admission.authenticate(caller).await?;
        principal.require(Role::Admin, "manage machines").map(|()| principal)
    }

    async fn views(&self, only: Option<Uuid>) -> Result<Vec<MachineView>, ApiError> {
        let workers = self.router.workers(Consistency::Linearizable).await?;
        let mut views = self.managed()?.autopilot.views(only);
        for view in &mut views {
            let id = self.worker_id(view.report.machine);
            let worker = workers.iter().find(|it| Some(&it.worker_id) == id.as_ref());
            view.worker = worker.map(|it| MachineWorker {
                heard_ms_ago: it.heard_ms_ago.filter(|_| it.status != "UNREACHABLE"),
                running: it.running,
                fault: it.reason.clone().filter(|_| it.status == "UNHEALTHY"),
            });
            // Two machines that join at once both pass the check of their name.
            let MachineReport { name, leaving, .. } = &view.report;
            if id.is_none() && !leaving && workers.iter().any(|it| it.name == *name) {
                let fault = Some(name_is_taken(name));
                view.worker = Some(MachineWorker { heard_ms_ago: None, running: 0, fault });
            }
        }
        views.order_by(|a, b| a.report.name.cmp(&b.report.name));
        Ok(views)
    }

    fn worker_id(&self, machine: Uuid) -> Option<String> {
        self.replica.raft.read(|state| state.worker_of(machine).map(|(id, _)| id.to_string()))
    }

    async fn admit(
        &self,
        by: &TokenName,
        token: &str,
        join: &MachineJoin,
    ) -> Result<MachineJoined, ApiError> {
        let managed = self.managed()?;
        if join.permit.is_some_and(|permit| permit != managed.sign(TokenHash::of(token))) {
            return Err(denied("this join line does not allow a machine to run a controller"));
        }
        let cluster_id = managed.autopilot.check_cluster(join.cluster_id.as_ref())?;
        let offset = Millis::from_secs(self.replica.clock.now().0.abs_diff(join.now.0) / 1000);
        if offset > MAX_CLOCK_OFFSET {
            return Err(conflict(format!(
                "this machine's clock differs from the cluster's by {offset}, and the limit is {MAX_CLOCK_OFFSET}; run `timedatectl set-ntp true` on the machine whose clock is wrong; if all are right, see `drigs status`"
            )));
        }
        let (name, own) = (&join.name, self.worker_id(join.machine));
        let workers = self.router.workers(Consistency::Linearizable).await?;
        if workers.iter().any(|it| it.name == *name && Some(&it.worker_id) != own.as_ref()) {
            return Err(conflict(name_is_taken(name)));
        }
        let (worker, hash) = (join.machine, join.token_hash);
        self.router.change_tokens(TokenChange::Enrol { by: by.clone(), worker, hash }).await?;
        Ok(MachineJoined { cluster_id, management: join.permit.map(|_| managed.file.clone()) })
    }

    async fn on_disk<T: Send + 'static>(
        &self,
        work: impl FnOnce(&Path) -> io::Result<T> + Send + 'static,
    ) -> Result<T, ApiError> {
        self.managed()?;
        let (raft, dir) = (&self.replica.raft, self.replica.raft.dir().to_owned());
        raft.executor().blocking(move || work(&dir)).await.flatten().map_err(|error| {
            let is_missing = error.kind() == io::ErrorKind::NotFound;
            let kind = if is_missing { ErrorKind::NotFound } else { ErrorKind::Conflict };
            ApiError::new(kind, format!("the new program on controller {}: {error}", raft.id()))
        })
    }
}

#[tonic::async_trait]
impl MachineHandler for MachineService {
    async fn join(
        &self,
        caller: Credentials,
        join: MachineJoin,
    ) -> Result<MachineJoined, ApiError> {
        let token = caller.token.as_deref();
        let Identity::Token(by, Grant::Join { uses, .. }) =
            self.admission.identify(token, caller.peer).await?
        else {
            return Err(denied("joining needs a line from `drigs cluster invite`"));
        };
        // Enrolling a known worker again succeeds even with a spent token, which must not yield the cluster's keys.
        let joined = match uses {
            Some(0) => Err(denied("the join line is used up")),
            Some(_) | None => self.admit(&by, token.unwrap_or_default(), &join).await,
        };
        let what = if join.permit.is_some() { "let a candidate in" } else { "let a worker in" };
        audit(&by, caller.peer.address, what, &join.name, &joined);
        joined
    }

    async fn report(
        &self,
        caller: Credentials,
        report: MachineReport,
    ) -> Result<MachineOrders, ApiError> {
        let (principal, machine) = (self.admission.authenticate(&caller).await?, report.machine);
        principal.require_acts_for(machine)?;
        if !principal.is_cluster() && (report.address.is_some() || report.controller.is_some()) {
            return Err(denied("a machine that joined as a worker cannot run a controller"));
        }
        let autopilot = &self.managed()?.autopilot;
        let mut orders = autopilot.report(report.clone()).await?;
        if report.health.is_some() && report.cluster_id != orders.cluster_id {
            return Ok(orders);
        }
        // While a cluster is being adopted, its leader may not answer reports. A learner also remembers a dead leader.
        let leader = self.replica.raft.living_leader().await;
        let is_unmanaged = leader.is_some()
            && autopilot.registry.lock().all().all(|it| it.report.controller != leader);
        if orders.is_leader || is_unmanaged {
            orders.view = self.views(Some(machine)).await?.pop();
        }
        // No program would pass its trial on a machine whose worker is unhealthy.
        let worker = orders.view.as_ref().and_then(|it| it.worker.as_ref());
        if orders.is_leader
            && orders.upgrade.is_none()
            && worker.is_none_or(|it| it.fault.is_none())
        {
            orders.upgrade = autopilot.missed_upgrade(&report);
        }
        Ok(orders)
    }

    async fn leave(&self, caller: Credentials, machine: Uuid) -> Result<(), ApiError> {
        let principal = self.admission.authenticate(&caller).await?;
        principal.require_acts_for(machine)?;
        self.managed()?;
        let unless_gone = |error: ApiError| match error.kind {
            ErrorKind::NotFound => Ok(()),
            _ => Err(unavailable(error.message)),
        };
        if let Some(id) = self.worker_id(machine) {
            self.router.act_on_worker(id, WorkerAction::Forget).await.or_else(unless_gone)?;
        }
        let revoke = TokenChange::Revoke { name: TokenName::of_worker(machine) };
        let result = self.router.change_tokens(revoke).await.or_else(unless_gone);
        principal.audit("remove machines", machine.to_string(), &result);
        result
    }

    async fn get_program(
        &self,
        caller: Credentials,
        chunk: ProgramChunk,
    ) -> Result<ProgramChunk, ApiError> {
        self.admission.authenticate(&caller).await?.require_worker()?;
        let machine_dir = self.managed()?.autopilot.host.root.clone();
        self.on_disk(move |dir| programs::read(dir, &machine_dir, chunk)).await
    }

    async fn get_keys(&self, caller: Credentials, (): ()) -> Result<KeyFiles, ApiError> {
        if !self.admission.authenticate(&caller).await?.is_cluster() {
            return Err(denied("only machines that may run a controller get the cluster's keys"));
        }
        self.managed()?;
        self.replica.read_barrier().await?;
        Ok(KeyFiles { files: self.secrets.key_file().await?.into_map() })
    }

    async fn list(&self, caller: Credentials, (): ()) -> Result<Vec<MachineView>, ApiError> {
        self.admin(&caller).await?;
        self.managed()?;
        self.replica.read_barrier().await?;
        let mut views = self.views(None).await?;
        // A machine that has left still counts as online for a while.
        views.retain(|it| {
            !it.report.leaving || it.worker.is_some() || it.report.controller.is_some()
        });
        Ok(views)
    }

    async fn permit(&self, caller: Credentials, token: TokenHash) -> Result<TokenHash, ApiError> {
        let principal = self.admin(&caller).await?;
        let permit = self.managed().map(|it| it.sign(token));
        principal.audit("invite machines", String::new(), &permit);
        permit
    }

    async fn put_program(&self, caller: Credentials, chunk: ProgramChunk) -> Result<(), ApiError> {
        self.admin(&caller).await?;
        self.on_disk(move |dir| programs::write(dir, &chunk)).await
    }

    async fn describe_program(
        &self,
        caller: Credentials,
        (): (),
    ) -> Result<ProgramDownload, ApiError> {
        self.admin(&caller).await?;
        self.managed()?.downloads.describe().await.map_err(|error| {
            let id = self.replica.raft.id();
            unavailable(format!("controller {id} cannot read its program: {error}; run `drigs join --program FILE` on its machine"))
        })
    }

    async fn choose(
        &self,
        caller: Credentials,
        choice: ClusterChoice,
    ) -> Result<ChoiceEffects, ApiError> {
        let principal = self.admin(&caller).await?;
        let effects = self.managed()?.autopilot.choose(&choice);
        if !choice.losers.is_empty() {
            principal.audit("choose a cluster", choice.cluster_id, &effects);
        }
        effects
    }

    async fn delete_set_aside(&self, caller: Credentials, id: SetAsideId) -> Result<(), ApiError> {
        let (principal, autopilot) = (self.admin(&caller).await?, &self.managed()?.autopilot);
        self.replica.read_barrier().await?;
        let mut registry = autopilot.registry.lock();
        let machine = registry.get_mut(id.machine).filter(|it| it.is_online());
        let machine = machine.ok_or_else(|| unavailable("the machine is offline; start it"))?;
        principal.audit(
            "delete set-aside data",
            format!("{} on {}", id.name, machine.report.name),
            &Ok(()),
        );
        machine.order_deletion(id.name);
        Ok(())
    }

    async fn move_http_port(
        &self,
        caller: Credentials,
        order: HttpPortOrder,
    ) -> Result<(), ApiError> {
        let (principal, autopilot) = (self.admin(&caller).await?, &self.managed()?.autopilot);
        self.replica.read_barrier().await?;
        let (mut registry, port) = (autopilot.registry.lock(), order.port);
        let machine = registry.get_mut(order.machine).filter(|it| it.is_online());
        let machine = machine.ok_or_else(|| unavailable("the machine is offline; start it"))?;
        let MachineReport { name, address, .. } = &machine.report;
        let Some(address) = address else {
            return Err(conflict(format!(
                "{name} never runs a controller, so it has no HTTP port"
            )));
        };
        if port < HttpPortOrder::MIN_PORT || address.ends_with(&format!(":{port}")) {
            return Err(conflict(format!(
                "{name} cannot serve HTTP on port {port}; choose one from {} up, other than that of {address}",
                HttpPortOrder::MIN_PORT
            )));
        }
        principal.audit("move the HTTP port", format!("{name} to {port}"), &Ok(()));
        machine.order_http_port(port);
        Ok(())
    }

    async fn upgrade(
        &self,
        caller: Credentials,
        order: UpgradeOrder,
    ) -> Result<MachineView, ApiError> {
        let (principal, autopilot) = (self.admin(&caller).await?, &self.managed()?.autopilot);
        self.replica.read_barrier().await?;
        let unknown = || unavailable("the machine has not reported to the leader");
        let view = self.views(Some(order.machine)).await?.pop().ok_or_else(unknown)?;
        let target = format!("{} to {}", view.report.name, order.program);
        let mut registry = autopilot.registry.lock();
        if registry.get_mut(order.machine).ok_or_else(unknown)?.order_upgrade(order)? {
            principal.audit("upgrade machines", target, &Ok(()));
        }
        Ok(view)
    }
}

impl Managed {
    fn sign(&self, token: TokenHash) -> TokenHash {
        TokenHash::from_bytes(blake3::keyed_hash(&self.permit_key, token.as_bytes()).into())
    }
}

fn name_is_taken(name: &str) -> String {
    format!(
        "the cluster already has a machine named {name}; choose another --name, or run `drigs worker delete {name}` if that machine is gone"
    )
}

fn denied(message: &str) -> ApiError {
    ApiError::new(ErrorKind::Denied, message)
}

fn conflict(message: String) -> ApiError {
    ApiError::new(ErrorKind::Conflict, message)
}

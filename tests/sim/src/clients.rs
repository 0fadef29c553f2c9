//! Simulated clients that submit, read and cancel jobs. They retry a submission with the same key until it is acknowledged.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU32, Ordering},
    },
    time::Duration,
};

use drigs_client::{
    api::{
        Api as _, ApiError, Consistency, ErrorKind, JobAction, JobFilter, SubmitRequest, TargetRef,
    },
    rpc::client::{Client, ClientConfig},
};
use drigs_core::model::{IdempotencyKey, JobId, JobSpec, UserName};
use tokio::time::sleep;

use crate::grpc;
use crate::journal::Journal;
use crate::network::{HostId, Network};
use crate::oracle::Oracle;
use crate::planted::PlantedBug;
use crate::rng::Rng;

/// State shared by all clients.
#[derive(Clone)]
pub struct Clients {
    pub network: Network,
    pub oracle: Oracle,
    pub journal: Journal,
    pub plant: Option<PlantedBug>,
    /// The longest pause between a client's requests, in milliseconds.
    pub max_pause: u64,
    /// Tells the clients to start no new requests.
    pub stopping: Arc<AtomicBool>,
    /// Number of clients still running.
    pub busy: Arc<AtomicU32>,
}

struct SimulatedClient {
    shared: Clients,
    number: u64,
    client: Client,
    rng: Rng,
    submitted: u64,
}

const FIRST_HOST: HostId = 100;
const DEADLINE: Duration = Duration::from_secs(4);

impl Clients {
    /// Spawns a client on the current runtime.
    pub fn spawn(&self, number: u64, mut rng: Rng, mut controllers: Vec<String>) {
        for last in (1..controllers.len()).rev() {
            controllers.swap(last, rng.below(last as u64 + 1) as usize);
        }
        let connector = grpc::connector(&self.network, FIRST_HOST + number);
        let config = ClientConfig {
            controllers,
            token: Some(String::from(crate::node::TOKEN)),
            deadline: DEADLINE,
        };
        let client = Client::over(connector, config).expect("the addresses are valid");
        let simulated = SimulatedClient { shared: self.clone(), number, client, rng, submitted: 0 };
        self.busy.fetch_add(1, Ordering::SeqCst);
        tokio::spawn(simulated.run());
    }
}

impl SimulatedClient {
    async fn run(mut self) {
        while !self.shared.stopping.load(Ordering::SeqCst) {
            match self.rng.below(100) {
                0..55 => self.submit().await,
                55..85 => self.read().await,
                85..95 => self.cancel().await,
                _ => self.read_stale().await,
            }
            let pause = self.rng.between(5, self.shared.max_pause);
            sleep(Duration::from_millis(pause)).await;
        }
        self.shared.busy.fetch_sub(1, Ordering::SeqCst);
    }

    async fn submit(&mut self) {
        self.submitted += 1;
        let name = format!("job-{}-{}", self.number, self.submitted);
        self.shared.oracle.sent(&name);
        let held = self.rng.percent(30);
        let mut tries = 0;
        loop {
            let key = match self.shared.plant {
                Some(PlantedBug::NewKeyForARetry) => format!("{name}-{tries}"),
                _ => name.clone(),
            };
            let request = SubmitRequest {
                // A retry under the same idempotency key must be identical.
                spec: JobSpec { name: name.clone(), held, ..JobSpec::default() },
                user: UserName::new(format!("person-{}", self.number)),
                key: IdempotencyKey::new(key),
                strict: false,
                dry_run: false,
                user_is_meant: false,
            };
            match self.client.submit(request).await {
                Ok(submitted) => {
                    let job = submitted.job_id.expect("only a dry run has no job id");
                    self.shared.journal.trace(format!("{name} was acknowledged as {job}"));
                    self.shared.journal.count(if tries > 0 {
                        "retried submission"
                    } else {
                        "submission"
                    });
                    return self.shared.oracle.acknowledged(&name, job);
                }
                Err(error) => self.check_error(&name, &error),
            }
            if self.shared.plant == Some(PlantedBug::AcknowledgedUnheard) {
                return self.shared.oracle.promised(&name);
            }
            tries += 1;
            let pause = self.rng.between(10, 500);
            sleep(Duration::from_millis(pause)).await;
        }
    }

    async fn read(&mut self) {
        let newest = self.shared.oracle.newest();
        let consistency = match self.shared.plant {
            Some(PlantedBug::StaleReads) => Consistency::Stale,
            _ => Consistency::Linearizable,
        };
        let filter = JobFilter { finished: true, limit: 1, ..JobFilter::default() };
        match self.client.jobs(filter, consistency).await {
            Ok(page) => {
                let shown = page.jobs.first().map_or(0, |job| job.job_id.0);
                self.shared.journal.trace(format!("client {} reads {shown}", self.number));
                self.shared.journal.count("read");
                self.shared.oracle.check_read(newest, shown);
            }
            Err(error) => self.check_error("a read", &error),
        }
    }

    async fn read_stale(&mut self) {
        let filter = JobFilter { limit: 3, ..JobFilter::default() };
        let _ = self.client.jobs(filter, Consistency::Stale).await;
    }

    async fn cancel(&mut self) {
        let jobs = self.shared.oracle.acknowledged_jobs();
        if jobs.is_empty() {
            return;
        }
        let job: JobId = self.rng.pick(&jobs);
        let target = match self.shared.plant {
            Some(PlantedBug::CancelMisdirected) => JobId(job.0.saturating_sub(1).max(1)),
            _ => job,
        };
        let by = UserName::new(format!("person-{}", self.number));
        match self.client.act(TargetRef::Job(target), JobAction::Cancel, by).await {
            Ok(_) => {
                self.shared.journal.trace(format!("{job} is cancelled"));
                self.shared.journal.count("cancel");
                self.shared.oracle.cancelled(job);
            }
            Err(error) => {
                if self.shared.plant == Some(PlantedBug::CancelUnheard) {
                    self.shared.oracle.cancelled(job);
                }
                self.check_error("a cancel", &error);
            }
        }
    }

    /// Accepts the errors that faults can cause, and reports any other error as a violation.
    fn check_error(&self, operation: &str, error: &ApiError) {
        match error.kind {
            ErrorKind::Unavailable | ErrorKind::Overloaded => {
                self.shared.journal.count("unavailable");
            }
            // The job was already cancelled.
            ErrorKind::Conflict => {}
            ErrorKind::Invalid | ErrorKind::NotFound | ErrorKind::Denied | ErrorKind::Internal => {
                self.shared
                    .journal
                    .report_violation(format!("{operation} failed unexpectedly: {error}"));
            }
        }
    }
}

//! Simulated clients that submit, read and cancel jobs. They retry a submission with the same key until it is acknowledged.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU32, Ordering},
    },
    time::Duration,
};

use drigs::{
    model::{IdempotencyKey, JobId, JobSpec, UserName},
    rpc::{
        api::{
            Api as _, ApiError, Consistency, ErrorKind, JobAction, JobFilter, SubmitRequest,
            TargetRef,
        },
        client::{Client, ClientConfig},
        connector::Connector,
    },
};
use tokio::time::sleep;

use crate::dice::Dice;
use crate::journal::Journal;
use crate::network::{HostId, Network};
use crate::oracle::Oracle;
use crate::planted::Plant;

/// State shared by all clients.
#[derive(Clone)]
pub struct People {
    pub network: Network,
    pub oracle: Oracle,
    pub journal: Journal,
    pub plant: Option<Plant>,
    /// Tells the clients to start no new requests.
    pub closing: Arc<AtomicBool>,
    /// Number of clients still running.
    pub busy: Arc<AtomicU32>,
}

struct Person {
    people: People,
    number: u64,
    client: Client,
    dice: Dice,
    submitted: u64,
}

const FIRST_HOST: HostId = 100;
const DEADLINE: Duration = Duration::from_secs(4);

impl People {
    /// Spawns a client on the current runtime.
    pub fn send_in(&self, number: u64, mut dice: Dice, mut controllers: Vec<String>) {
        for last in (1..controllers.len()).rev() {
            controllers.swap(last, dice.below(last as u64 + 1) as usize);
        }
        let ways = Connector::Simulated(self.network.outlet(FIRST_HOST + number));
        let config = ClientConfig {
            controllers,
            token: Some(String::from(crate::node::TOKEN)),
            deadline: DEADLINE,
        };
        let client = Client::over(ways, config).expect("the addresses are valid");
        let person = Person { people: self.clone(), number, client, dice, submitted: 0 };
        self.busy.fetch_add(1, Ordering::SeqCst);
        tokio::spawn(person.live());
    }
}

impl Person {
    async fn live(mut self) {
        while !self.people.closing.load(Ordering::SeqCst) {
            match self.dice.below(100) {
                0..55 => self.submit().await,
                55..85 => self.read().await,
                85..95 => self.cancel().await,
                _ => self.read_anything().await,
            }
            let pause = self.dice.between(5, 250);
            sleep(Duration::from_millis(pause)).await;
        }
        self.people.busy.fetch_sub(1, Ordering::SeqCst);
    }

    async fn submit(&mut self) {
        self.submitted += 1;
        let name = format!("job-{}-{}", self.number, self.submitted);
        self.people.oracle.sent(&name);
        let held = self.dice.percent(30);
        let mut tries = 0;
        loop {
            let key = match self.people.plant {
                Some(Plant::NewKeyForARetry) => format!("{name}-{tries}"),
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
                    self.people.journal.note(format!("{name} is {job}"));
                    self.people.journal.met(if tries > 0 {
                        "retried submission"
                    } else {
                        "submission"
                    });
                    return self.people.oracle.acknowledged(&name, job);
                }
                Err(error) => self.heed(&name, &error),
            }
            if self.people.plant == Some(Plant::AcknowledgedUnheard) {
                return self.people.oracle.promised(&name);
            }
            tries += 1;
            let pause = self.dice.between(10, 500);
            sleep(Duration::from_millis(pause)).await;
        }
    }

    async fn read(&mut self) {
        let newest = self.people.oracle.newest();
        let consistency = match self.people.plant {
            Some(Plant::StaleReads) => Consistency::Stale,
            _ => Consistency::Linearizable,
        };
        let filter = JobFilter { finished: true, limit: 1, ..JobFilter::default() };
        match self.client.jobs(filter, consistency).await {
            Ok(page) => {
                let shown = page.jobs.first().map_or(0, |job| job.job_id.0);
                self.people.journal.note(format!("client {} reads {shown}", self.number));
                self.people.journal.met("read");
                self.people.oracle.has_read(newest, shown);
            }
            Err(error) => self.heed("a read", &error),
        }
    }

    async fn read_anything(&mut self) {
        let filter = JobFilter { limit: 3, ..JobFilter::default() };
        let _ = self.client.jobs(filter, Consistency::Stale).await;
    }

    async fn cancel(&mut self) {
        let jobs = self.people.oracle.acknowledged_jobs();
        if jobs.is_empty() {
            return;
        }
        let job: JobId = self.dice.pick(&jobs);
        let meant = match self.people.plant {
            Some(Plant::CancelMisdirected) => JobId(job.0.saturating_sub(1).max(1)),
            _ => job,
        };
        let by = UserName::new(format!("person-{}", self.number));
        match self.client.act(TargetRef::Job(meant), JobAction::Cancel, by).await {
            Ok(_) => {
                self.people.journal.note(format!("{job} is cancelled"));
                self.people.journal.met("cancel");
                self.people.oracle.cancelled(job);
            }
            Err(error) => {
                if self.people.plant == Some(Plant::CancelUnheard) {
                    self.people.oracle.cancelled(job);
                }
                self.heed("a cancel", &error);
            }
        }
    }

    /// Accepts the errors that faults can cause, and reports any other error as a violation.
    fn heed(&self, what: &str, error: &ApiError) {
        match error.kind {
            ErrorKind::Unavailable | ErrorKind::Overloaded => {
                self.people.journal.met("unavailable");
            }
            // The job was already cancelled.
            ErrorKind::Conflict => {}
            ErrorKind::Invalid | ErrorKind::NotFound | ErrorKind::Denied | ErrorKind::Internal => {
                self.people.journal.violate(format!("{what} failed unexpectedly: {error}"));
            }
        }
    }
}

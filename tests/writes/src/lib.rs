//! Makes every write of the API with the real client, keeps a copy of each request, and delivers the copies later.
//! No copy may change the cluster.

mod cases;
mod recorder;

use std::collections::BTreeSet;

use anyhow::Context as _;
use drigs_client::{
    api::{Api as _, BlobFilter, Consistency::Linearizable, JobFilter, MAX_PAGE_SIZE, Method},
    rpc::{
        client::{Client, ClientConfig},
        connector::Connector,
    },
};
use drigs_core::model::{Grant, JobId};

use self::{
    cases::{Case, DRAIN_REASON, Subjects},
    recorder::{Recorder, Request},
};

/// A working cluster, with an admin's credentials.
#[derive(Clone, Debug)]
pub struct Cluster {
    pub connector: Connector,
    pub config: ClientConfig,
    pub worker: String,
    /// A finished job with stored data, which may be deleted.
    pub result: JobId,
    /// Whether a requeue of that job stores its data again.
    pub runs_jobs: bool,
}

/// What happens to a write before its copy arrives.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Original {
    /// It is acknowledged, and another client reverses it.
    Reversed,
    /// It does not arrive. Its client gives up, and makes another write.
    Abandoned,
}

#[derive(Clone, Debug)]
pub struct LateCopy {
    pub method: Method,
    pub request: Request,
}

/// What a [`LateCopy`] did.
#[derive(Debug)]
pub struct Delivery {
    pub method: Method,
    /// The lines of [`Cluster::contents`] that went (`-`) or came (`+`).
    pub changes: Vec<String>,
}

impl Cluster {
    /// Makes every write, and returns the copies, newest first. Each `round` uses other names. Deletes all earlier secrets.
    ///
    /// # Errors
    /// A write fails.
    pub async fn write_all(&self, round: u64, original: Original) -> anyhow::Result<Vec<LateCopy>> {
        let (other, recorder) = (self.client()?, Recorder::new(self.connector.clone()));
        let (subjects, mut copies) = (Subjects::create(self, &other, round).await?, Vec::new());
        for Case { before, write, reversal } in subjects.cases() {
            let method = write.method();
            let context = || format!("the case of {}", method.name());
            let own = Client::over(recorder.connector(), self.config.clone())?;
            for call in before {
                other.dispatch(call).await.with_context(context)?;
            }
            // A submission has its own key, with which its sender may repeat it at any time.
            let is_submission = matches!(method, Method::Submit | Method::SubmitBatch);
            let request = if original == Original::Abandoned && !is_submission {
                let request = recorder.withhold(own.dispatch(write)).await.with_context(context)?;
                own.dispatch(subjects.unrelated_write()).await.with_context(context)?;
                request
            } else {
                let request = recorder.copy(own.dispatch(write)).await.with_context(context)?;
                for call in reversal {
                    other.dispatch(call).await.with_context(context)?;
                }
                request
            };
            copies.insert(0, LateCopy { method, request });
        }
        Ok(copies)
    }

    /// Sends the copies to the controllers in turn.
    ///
    /// # Errors
    /// The cluster does not answer.
    pub async fn deliver(&self, copies: &[LateCopy]) -> anyhow::Result<Vec<Delivery>> {
        let (client, recorder) = (self.client()?, Recorder::new(self.connector.clone()));
        let (mut before, mut deliveries) = (self.read(&client).await?, Vec::new());
        for (copy, address) in copies.iter().zip(self.config.controllers.iter().cycle()) {
            let method = copy.method;
            // Elections also happen by themselves, so the leader is compared only around its transfer.
            let leader = async || match method {
                Method::ActOnMembers => client.status(Linearizable).await.map(|it| it.leader),
                _ => Ok(None),
            };
            let old_leader = leader().await?;
            let sent = recorder.send(&copy.request, address, self.config.deadline).await;
            sent.with_context(|| format!("the copy of {}", method.name()))?;
            let new_leader = leader().await?.filter(|it| old_leader.is_some_and(|old| old != *it));
            let after = self.read(&client).await?;
            let changes = (before.difference(&after).map(|it| format!("- {it}")))
                .chain(after.difference(&before).map(|it| format!("+ {it}")))
                .chain(new_leader.map(|it| format!("+ leader {it}")));
            deliveries.push(Delivery { method, changes: changes.collect() });
            before = after;
        }
        Ok(deliveries)
    }

    /// Describes everything that the writes can change, without times, as one line for each object.
    ///
    /// # Errors
    /// The cluster does not answer.
    pub async fn contents(&self) -> anyhow::Result<BTreeSet<String>> {
        self.read(&self.client()?).await
    }

    /// # Errors
    /// An address is invalid.
    pub fn client(&self) -> anyhow::Result<Client> {
        Ok(Client::over(self.connector.clone(), self.config.clone())?)
    }

    async fn read(&self, api: &Client) -> anyhow::Result<BTreeSet<String>> {
        let user = Some(cases::owner().user.to_string());
        let own = JobFilter { user, finished: true, limit: MAX_PAGE_SIZE, ..JobFilter::default() };
        let (jobs, workers, queues, rules, tokens, blobs, secrets, datasets, destinations) = futures::try_join!(
            api.jobs(own, Linearizable),
            api.workers(Linearizable),
            api.queues(Linearizable),
            api.rules(Linearizable),
            api.tokens(Linearizable),
            api.list_blobs(BlobFilter::new(self.result, None), Linearizable),
            api.secrets(cases::owner(), Linearizable),
            api.datasets(cases::owner(), Linearizable),
            api.destinations(Linearizable),
        )?;
        let mut lines =
            BTreeSet::from([format!("quotas {:?}", rules.settings.user_storage_quotas)]);
        let drained = workers
            .iter()
            .filter(|it| it.reason.as_ref().is_some_and(|it| it.contains(DRAIN_REASON)));
        let logins = tokens.iter().filter(|it| matches!(it.grant, Grant::Person { .. }));
        lines.extend(
            jobs.jobs
                .iter()
                .map(|it| format!("job {} {} priority {}", it.job_id, it.status, it.priority)),
        );
        let granted = jobs.jobs.iter().filter(|it| !it.readers.is_empty());
        lines.extend(granted.map(|it| format!("readers of job {}", it.job_id)));
        lines.extend(drained.map(|it| format!("drain of {}", it.name)));
        lines.extend(queues.iter().map(|it| format!("queue {}", it.name)));
        lines.extend(logins.map(|it| format!("token {}", it.name)));
        lines.extend(blobs.blobs.iter().map(|it| format!("{:?}", it.key)));
        lines.extend(secrets.iter().map(|it| format!("secret {}", it.name)));
        lines.extend(datasets.iter().map(|it| format!("{:?}", it.id)));
        lines.extend(destinations.iter().map(|it| format!("destination {}", it.name)));
        Ok(lines)
    }
}

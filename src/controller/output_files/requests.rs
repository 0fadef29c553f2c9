//! Serves the requests to store output files. A transfer can outlast a call, so it runs in a task for as long as clients ask about it.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use parking_lot::Mutex;
use tokio::{
    sync::watch,
    time::{sleep, timeout},
};

use super::{
    artifacts,
    keeper::{self, Keeper, Obstacle},
    sources,
};
use crate::{calls::replica::invalid, history::runs};
use drigs_client::api::{
    ApiError, ErrorKind,
    output_files::{StoreProgress, StoreRequest},
};
use drigs_client::blob;

/// How long a call waits for the end of the work.
const WAIT: Duration = Duration::from_secs(2);
/// The work ends if no client has asked about it for this long.
const MAX_IDLE: Duration = Duration::from_secs(30);
const RETRY_DELAY: Duration = Duration::from_secs(1);
const MAX_REQUESTS: usize = 256;
const MAX_PATHS: usize = 64;
const MAX_WARNINGS: usize = 20;

type Status = Result<StoreProgress, ApiError>;

#[derive(Default)]
pub struct Requests(Mutex<BTreeMap<StoreRequest, Work>>);

struct Work {
    status: watch::Receiver<Status>,
    asked: watch::Sender<()>,
}

impl Requests {
    pub async fn poll(&self, keeper: &Arc<Keeper>, request: StoreRequest) -> Status {
        let mut status = self.join(keeper, &request)?;
        let is_over = |it: &Status| !it.as_ref().is_ok_and(|it| it.pending.is_some());
        let _ = timeout(WAIT, status.wait_for(is_over)).await;
        let status = status.borrow().clone();
        if is_over(&status) {
            self.0.lock().remove(&request);
        }
        status
    }

    fn join(
        &self,
        keeper: &Arc<Keeper>,
        request: &StoreRequest,
    ) -> Result<watch::Receiver<Status>, ApiError> {
        if request.paths.len() > MAX_PATHS || (request.as_artifacts && request.paths.is_empty()) {
            return Err(invalid(format!("give 1 to {MAX_PATHS} paths")));
        }
        request.paths.iter().try_for_each(|it| blob::relative_path(it.as_ref()).map(drop))?;
        let mut all = self.0.lock();
        all.retain(|_, it| !it.asked.is_closed());
        if all.len() >= MAX_REQUESTS && !all.contains_key(request) {
            return Err(ApiError::new(
                ErrorKind::Overloaded,
                "too many output files are being stored; retry later",
            ));
        }
        let work =
            all.entry(request.clone()).or_insert_with(|| start(keeper.clone(), request.clone()));
        work.asked.send_replace(());
        Ok(work.status.clone())
    }
}

fn start(keeper: Arc<Keeper>, request: StoreRequest) -> Work {
    let pending = |text: String| Ok(StoreProgress { pending: Some(text), warnings: Vec::new() });
    let job = request.job;
    let (report, status) = watch::channel(pending(format!("storing files of job {job}")));
    let (asked, mut questions) = watch::channel(());
    let work = async move {
        let result = loop {
            match run(&keeper, &request).await {
                Ok(warnings) => break Ok(StoreProgress { pending: None, warnings }),
                Err(Obstacle::Temporary(cause)) => {
                    let _ = report.send(pending(format!(
                        "waiting for the files of job {job}, because {cause}"
                    )));
                }
                Err(obstacle) => {
                    let kind = if matches!(obstacle, Obstacle::Gone(_)) {
                        ErrorKind::NotFound
                    } else {
                        ErrorKind::Conflict
                    };
                    break Err(ApiError::new(
                        kind,
                        format!("cannot store the files of job {job}: {}", obstacle.cause()),
                    ));
                }
            }
            sleep(RETRY_DELAY).await;
        };
        let _ = report.send(result);
        // The result is kept for the next call.
        std::future::pending::<()>().await;
    };
    drigs_client::spawn(async move {
        let until_idle =
            async { while let Ok(Ok(())) = timeout(MAX_IDLE, questions.changed()).await {} };
        tokio::select! {
            () = Box::pin(work) => {}
            () = until_idle => {}
        }
    });
    Work { status, asked }
}

/// Returns warnings.
async fn run(keeper: &Keeper, request: &StoreRequest) -> Result<Vec<String>, Obstacle> {
    let StoreRequest { job: id, task, paths, as_artifacts } = request;
    let job = runs::job(&keeper.replica.raft, *id).await?;
    if !as_artifacts {
        return sources::store(keeper, *id, &job, *task, paths).await.map(|()| Vec::new());
    }
    if job.is_finished() && job.started_at.is_none() {
        return Err(Obstacle::Permanent(String::from("it never started")));
    }
    let tasks = sources::tasks(*id, &job, *task)?;
    let work = tasks.iter().map(|it| artifacts::add(keeper, *it, &job.user, paths));
    let omissions = keeper::all(work.collect()).await?;
    if let Some(path) =
        paths.iter().find(|path| omissions.iter().all(|it| it.missing.contains(path)))
    {
        let rest = if paths.len() > 1 { "; the paths that exist were stored" } else { "" };
        return Err(Obstacle::Gone(format!(
            "`{path}` does not exist; `drigs artifacts --output-files {id}` lists them{rest}"
        )));
    }
    let warnings = tasks.iter().zip(omissions).flat_map(|(task, it)| {
        let missing =
            it.missing.into_iter().map(move |path| format!("task {task} has no `{path}`"));
        missing.chain(it.notes)
    });
    Ok(warnings.take(MAX_WARNINGS).collect())
}

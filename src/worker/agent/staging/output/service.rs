//! Answers the controllers' requests about output files, and stores those of a worker that will not keep them.

use std::{
    path::Path,
    sync::Arc,
    time::{Duration, UNIX_EPOCH},
};

use tokio::sync::watch;
use tokio_util::task::AbortOnDropHandle;
use tracing::{info, warn};

use super::send::send;
use crate::agent::staging::capture::look::list_output;
use crate::agent::staging::{
    artifacts,
    cache::Cache,
    client::Client,
    files_stream::Location,
    plan::Plan,
    restore::{local_outputs::StoredOutputs, reclaim},
};
use crate::data::attempt_dir::{
    AttemptDir, DataDir, create_private,
    given::{GivenFiles, loan::Loan},
    is_full, output_files,
};
use crate::data::checkpoint_dir::listing::Version;
use crate::data::handover::Status;
use crate::system::{clock::file_clock, space::Space};
use drigs_client::api::{
    ApiError, ErrorKind,
    output_files::{Description, MAX_LISTED_FILES, OutputFile, Uploaded, WorkerRequest},
    stream::Duplex,
};
use drigs_client::blob::{self, Progress, Sink};
use drigs_client::spawn_blocking;
use drigs_core::model::{AttemptId, BlobKind, Bytes, Millis, Sort as _};

/// Name of an empty file that marks an attempt whose output files were stored at its end.
const STORED: &str = "output.stored";
/// How long a handover waits until the last attempts are archived.
const ARCHIVE_TIMEOUT: Duration = Duration::from_secs(2);

#[derive(Clone)]
pub struct OutputService {
    pub(in crate::agent::staging) dir: DataDir,
    /// Its attempt is replaced for each upload.
    pub(in crate::agent::staging) client: Client,
    pub(in crate::agent::staging) cache: Arc<Cache>,
    pub(in crate::agent::staging) outputs: Arc<StoredOutputs>,
    /// The worker's `--keep-output`.
    pub(in crate::agent::staging) max_age: Option<Millis>,
}

/// Stores the output files of all finished attempts, newest first, because the worker leaves the cluster.
pub struct Handover(AbortOnDropHandle<()>);

impl OutputService {
    /// Answers `request` on `stream`. An upload ends when the stream is aborted.
    pub async fn serve(
        self,
        attempt: AttemptId,
        location: Location,
        request: WorkerRequest,
        stream: Duplex,
    ) -> Result<(), ApiError> {
        let answer = async {
            let paths = match &request {
                WorkerRequest::UploadArtifacts { paths } => Some(paths.clone()),
                WorkerRequest::ReadResults(_)
                | WorkerRequest::Describe { .. }
                | WorkerRequest::Upload { .. } => None,
            };
            let _held = self.hold(attempt, &location, paths).await?;
            let json = match request {
                WorkerRequest::ReadResults(_) => unreachable!("it has a target of its own"),
                WorkerRequest::Describe { max_files, path } => {
                    let describe =
                        move || Ok(self.describe(attempt, &location, max_files, Path::new(&path)));
                    serde_json::to_vec(&blob::on_thread(describe).await?)
                }
                WorkerRequest::Upload { paths } => {
                    serde_json::to_vec(&self.upload(attempt, location, paths).await?)
                }
                WorkerRequest::UploadArtifacts { paths } => {
                    serde_json::to_vec(&self.upload_artifacts(attempt, location, paths).await?)
                }
            };
            stream.send(json.expect("the answers have a JSON form").into()).await
        };
        let aborted = async {
            while stream.error().is_none() {
                tokio::time::sleep(Duration::from_secs(1)).await;
            }
        };
        tokio::select! {
            result = answer => result,
            () = aborted => Ok(()),
        }
    }

    /// Keeps the attempt from lending files until the result is dropped. First restores its lent files, if any is below `paths`.
    pub async fn hold(
        &self,
        attempt: AttemptId,
        location: &Location,
        paths: Option<Vec<String>>,
    ) -> blob::Result<Option<Arc<Loan>>> {
        let store = self.cache.wrap(&location.owner, self.client(attempt).store());
        match reclaim::hold(&self.dir, attempt, paths.map(|it| (it, store))).await {
            // A full disk would have cost the attempt those files anyway, and must not block its output files.
            Err(blob::Error::Io { source, .. }) if is_full(&source) => {
                reclaim::hold(&self.dir, attempt, None).await
            }
            held => held,
        }
    }

    /// Stores all output files of an attempt that has exited, unless it has none to keep or they are stored.
    pub async fn store(&self, attempt: AttemptId) -> blob::Result<()> {
        let (data, _held) = (self.dir.clone(), reclaim::hold(&self.dir, attempt, None).await?);
        let find = move || {
            let dir = data
                .find(attempt)
                .filter(|it| it.files().exists() && !it.path().join(STORED).exists());
            let Some(dir) = dir.filter(output_files::has_any) else { return Ok(None) };
            let node = Plan::read(&dir).ok().flatten().map_or(0, |it| it.node);
            Location::find(&data, (attempt, node), None).map(Some)
        };
        let Some(location) = blob::on_thread(find).await? else { return Ok(()) };
        let marker = location.dir.path().join(STORED);
        let Uploaded { root, .. } = self.upload(attempt, location, Vec::new()).await?;
        self.client(attempt).commit(BlobKind::Output, root, true).await?;
        info!(%attempt, "output files stored");
        // A new file in a finished attempt's directory would reset its age.
        if marker.starts_with(self.dir.attempts()) {
            let _ = spawn_blocking(move || create_private(&marker)).await;
        }
        Ok(())
    }

    fn describe(
        &self,
        attempt: AttemptId,
        location: &Location,
        max_files: u32,
        below: &Path,
    ) -> Description {
        let dir = &location.dir;
        let mut found = Description {
            has_exited: dir.exit().is_some(),
            max_age: self.max_age,
            ..Description::default()
        };
        let top = match location.own_dir() {
            Ok(top) => top,
            Err(path) => {
                return Description {
                    shared_dir: Some(path.to_string_lossy().into_owned()),
                    ..found
                };
            }
        };
        let listed = list_output(top, &GivenFiles::read(dir));
        for (path, &Version { size, .. }) in listed.iter().flatten().filter(|it| it.1.is_file()) {
            (found.file_count, found.size) = (found.file_count + 1, found.size + Bytes(size));
            if path.starts_with(below)
                && found.files.len() < max_files.min(MAX_LISTED_FILES) as usize
            {
                found.files.push(OutputFile {
                    path: path.to_string_lossy().into_owned(),
                    size: Bytes(size),
                });
            }
        }
        // The rest is for the job's upload, datasets and environment.
        found.can_copy = found.size.0 < Space::spare_bytes(self.dir.root()) / 4;
        found.has_changes = !listed.is_ok_and(|it| it.values().all(Version::is_dir));
        found.is_expendable = output_files::is_expendable(dir) || found.file_count == 0;
        found.age = Millis(self.dir.archive().age_of(attempt).as_millis() as u64);
        found
    }

    async fn upload(
        &self,
        attempt: AttemptId,
        location: Location,
        paths: Vec<String>,
    ) -> blob::Result<Uploaded> {
        if location.own_dir().is_err() {
            return Err(ApiError::new(
                ErrorKind::Invalid,
                "the attempt has no directory of its own",
            )
            .into());
        }
        let (fill, began) = (move |sink: &mut dyn Sink| send(location, paths, sink), file_clock());
        let (summary, ()) =
            blob::upload(&self.client(attempt).store(), &Progress::default(), fill).await?;
        self.outputs.add(summary.root, attempt, UNIX_EPOCH + began);
        Ok(Uploaded { root: summary.root, missing: Vec::new(), notes: Vec::new() })
    }

    async fn upload_artifacts(
        &self,
        attempt: AttemptId,
        location: Location,
        paths: Vec<String>,
    ) -> blob::Result<Uploaded> {
        let fill = move |sink: &mut dyn Sink| artifacts::read_in(&location.enter()?, &paths, sink);
        let (summary, walked) =
            blob::upload(&self.client(attempt).store(), &Progress::default(), fill).await?;
        if let Some(problem) = artifacts::summarize(&walked.refused) {
            return Err(blob::Error::Refused(problem));
        }
        let missing = walked.missing.iter().map(|it| it.to_string_lossy().into_owned()).collect();
        Ok(Uploaded { root: summary.root, missing, notes: walked.skipped })
    }

    fn client(&self, attempt: AttemptId) -> Client {
        let retry_for = watch::Sender::new(*self.client.retry_for.borrow());
        Client { attempt, retry_for, ..self.client.clone() }
    }
}

impl Handover {
    /// With `is_requested`, reports its [`Status`].
    pub fn start(service: OutputService, is_requested: bool) -> Handover {
        let work = async move {
            let report = |status: Status| is_requested.then(|| status.write(service.dir.root()));
            report(Status::Running);
            let data = service.dir.clone();
            let mut failed = 0;
            for attempt in
                spawn_blocking(move || finished_with_output(&data)).await.unwrap_or_default()
            {
                if let Err(error) = Box::pin(service.store(attempt)).await {
                    warn!(%attempt, %error, "cannot store the output files before the worker leaves");
                    failed += 1;
                }
            }
            report(Status::Done { failed });
        };
        Handover(AbortOnDropHandle::new(drigs_client::spawn(work)))
    }

    pub fn is_finished(&self) -> bool {
        self.0.is_finished()
    }
}

/// Newest first. Blocks.
fn finished_with_output(data: &DataDir) -> Vec<AttemptId> {
    let began = std::time::Instant::now();
    while began.elapsed() < ARCHIVE_TIMEOUT
        && data.attempts().read_dir().is_ok_and(|mut it| it.next().is_some())
    {
        std::thread::sleep(ARCHIVE_TIMEOUT / 20);
    }
    let mut all = data.archive().list().unwrap_or_default();
    all.order_by_key(|it| std::cmp::Reverse(it.modified));
    let id = |dir: &AttemptDir| dir.path().file_name()?.to_str()?.parse().ok();
    all.iter().filter(|it| it.has_output).filter_map(|it| id(&it.dir)).collect()
}

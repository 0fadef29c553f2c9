//! Submits jobs that turn two uploaded files into an artifact, and reads the artifacts back.

use std::{fs, path::PathBuf, sync::Arc};

use anyhow::Context as _;
use serde_json::Value;

use super::{target::Target, witness::Behavior};
use crate::history::{BlobRead, HistoryEvent, Op, Outcome};

pub struct ArtifactJobs {
    target: Arc<dyn Target>,
    /// Holds the uploads and downloads.
    dir: PathBuf,
}

/// The seeds of the contents of a job's two files.
pub type Seeds = [u64; 2];

/// The client number of these submissions in the history. The other clients count from 1.
const CLIENT: u32 = 0;
/// Size of each uploaded file: several chunks.
const FILE_BYTES: usize = 600_000;
/// The job's script. The artifact has chunks that the upload has too, and chunks that only the worker uploads.
const SCRIPT: &str = r#"cat upload/1 upload/0 >result && exec "$@""#;

impl ArtifactJobs {
    pub fn new(target: Arc<dyn Target>, dir: PathBuf) -> ArtifactJobs {
        ArtifactJobs { target, dir }
    }

    /// Submits a job with `name` as its key. Returns its id, or `None` if the submission was not acknowledged.
    ///
    /// # Errors
    /// Fails if the files to upload cannot be written.
    pub async fn submit(
        &self,
        name: &str,
        seeds: Seeds,
        flags: &[&str],
    ) -> anyhow::Result<Option<u64>> {
        let upload = self.dir.join("upload");
        fs::create_dir_all(&upload).context("cannot create the upload directory")?;
        for (index, seed) in seeds.into_iter().enumerate() {
            fs::write(upload.join(index.to_string()), contents(seed))?;
        }
        let (upload, journal) = (upload.display().to_string(), self.target.journal());
        let witness = self.target.witness(Behavior::default());
        let mut args = vec!["submit", "-o", "json", "--name", name, "--key", name];
        args.extend(flags);
        args.extend(["--cpus", "0.25", "--priority", "100", "--files", &upload]);
        args.extend(["--artifacts", "result", "--", "sh", "-c", SCRIPT, "sh"]);
        args.extend(witness.iter().map(String::as_str));

        let call = journal.next_call();
        let op = Op::Submit { key: name.to_owned(), name: name.to_owned(), tasks: 1 };
        journal.record(HistoryEvent::Invoke { call, client: CLIENT, node: 0, op });
        let printed = self.drigs(&args).await;
        // The CLI prints no log position, so the checkers of the log cannot use the answer.
        let message = printed.clone().unwrap_or_else(|error| error);
        journal.record(HistoryEvent::Return { call, outcome: Outcome::Unknown { message } });
        let Ok(printed) = printed else { return Ok(None) };
        Ok(serde_json::from_str::<Value>(&printed)?["job_id"].as_u64())
    }

    /// Downloads a job's artifact from the store, and compares it with the expected contents.
    pub async fn read(&self, job: u64, seeds: Seeds) -> BlobRead {
        let copy = self.dir.join("result");
        let _ = fs::remove_file(&copy);
        let copied = self
            .drigs(&["cp", "--from=store", &format!("{job}:result"), &copy.to_string_lossy()])
            .await;
        let expected = [contents(seeds[1]), contents(seeds[0])].concat();
        match copied {
            Err(message) => BlobRead::Failed { message },
            Ok(_) if fs::read(&copy).is_ok_and(|bytes| bytes == expected) => BlobRead::Correct,
            Ok(_) => BlobRead::Different,
        }
    }

    async fn drigs(&self, args: &[&str]) -> Result<String, String> {
        let target = self.target.clone();
        let args: Vec<String> = args.iter().map(|arg| (*arg).to_owned()).collect();
        let run = move || target.run_drigs(&args.iter().map(String::as_str).collect::<Vec<_>>());
        let result = tokio::task::spawn_blocking(run).await.map_err(|error| error.to_string())?;
        result.map_err(|error| format!("{error:#}"))
    }
}

/// Returns incompressible file contents that depend only on `seed`.
fn contents(seed: u64) -> Vec<u8> {
    let mut bytes = vec![0; FILE_BYTES];
    blake3::Hasher::new().update(&seed.to_le_bytes()).finalize_xof().fill(&mut bytes);
    bytes
}

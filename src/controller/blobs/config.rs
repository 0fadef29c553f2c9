//! The controller's `--storage` flags.

use std::{sync::Arc, time::Duration};

use anyhow::{Context as _, ensure};
use clap::Args;
use object_store::{
    RetryConfig,
    aws::{AmazonS3, AmazonS3Builder},
    path::Path,
};

use drigs_core::model::{Bytes, Millis};

const HEADING: &str = "Job data";
const DISK: &str = "disk";

#[derive(Args, Clone, Debug)]
pub struct StorageArgs {
    /// Where to store uploaded files, artifacts, checkpoints and logs: `disk` (the controllers' data directories) or
    /// s3://BUCKET/PREFIX, configured by the AWS_* variables. Must be the same on all controllers
    #[arg(long, env = "DRIGS_STORAGE", help_heading = HEADING, value_name = "LOCATION", default_value = DISK)]
    storage: String,
    /// Maximum size of the stored job data, such as 200G [default: half of the disk; unlimited for S3]
    #[arg(long, env = "DRIGS_STORAGE_MAX_SIZE", help_heading = HEADING, value_name = "SIZE", value_parser = size)]
    storage_max_size: Option<Bytes>,
    /// Disk space that job data must leave free for the Raft log [default: a fifth of the disk, at most 2G]
    #[arg(long, env = "DRIGS_STORAGE_RESERVE", help_heading = HEADING, value_name = "SIZE", value_parser = size)]
    storage_reserve: Option<Bytes>,
    /// Interval between deletions of data that no job refers to
    #[arg(long, env = "DRIGS_STORAGE_GC_INTERVAL", help_heading = HEADING, value_name = "TIME", default_value = "10m", value_parser = interval)]
    storage_gc_interval: Duration,
    /// Interval between checks for missing data, which is then copied from other controllers
    #[arg(long, env = "DRIGS_STORAGE_REPAIR_INTERVAL", help_heading = HEADING, value_name = "TIME", default_value = "10m", value_parser = interval)]
    storage_repair_interval: Duration,
    /// Interval between checksum verifications of all job data on the disk
    #[arg(long, env = "DRIGS_STORAGE_SCRUB_INTERVAL", help_heading = HEADING, value_name = "TIME", default_value = "7d", value_parser = interval)]
    storage_scrub_interval: Duration,
    /// How long an unfinished upload is kept, so that it can resume
    #[arg(long, env = "DRIGS_STORAGE_UPLOAD_GRACE", help_heading = HEADING, value_name = "TIME", default_value = "6h", value_parser = interval)]
    storage_upload_grace: Duration,
}

/// Validated settings of blob storage.
#[derive(Clone, Debug)]
pub struct StorageConfig {
    /// The normalized value of `--storage`. Controllers compare it to check that they all use the same storage.
    pub(super) location: String,
    pub(super) bucket: Option<Bucket>,
    pub(super) max_size: Option<Bytes>,
    pub(super) reserve: Option<Bytes>,
    pub(super) gc_interval: Duration,
    pub(super) repair_interval: Duration,
    pub(super) scrub_interval: Duration,
    pub(super) upload_grace: Duration,
}

#[derive(Clone, derive_more::Debug)]
pub struct Bucket {
    #[debug(skip)]
    pub client: Arc<AmazonS3>,
    pub prefix: Path,
}

impl StorageArgs {
    /// Validates the flags, without contacting S3.
    ///
    /// # Errors
    /// `--storage` or an `AWS_*` variable is invalid.
    pub fn check(&self) -> anyhow::Result<StorageConfig> {
        let location = self.storage.trim_end_matches('/').to_owned();
        let bucket = (location != DISK).then(|| Bucket::new(&location)).transpose();
        Ok(StorageConfig {
            bucket: bucket.with_context(|| format!("--storage {} is invalid", self.storage))?,
            location,
            max_size: self.storage_max_size,
            reserve: self.storage_reserve,
            gc_interval: self.storage_gc_interval,
            repair_interval: self.storage_repair_interval,
            scrub_interval: self.storage_scrub_interval,
            upload_grace: self.storage_upload_grace,
        })
    }
}

impl Bucket {
    fn new(url: &str) -> anyhow::Result<Bucket> {
        let rest = url.strip_prefix("s3://").context("expected `disk` or s3://BUCKET/PREFIX")?;
        let (name, prefix) = rest.split_once('/').unwrap_or((rest, ""));
        let is_allowed = |c: char| c.is_ascii_alphanumeric() || "-._/".contains(c);
        ensure!(
            !name.is_empty() && rest.chars().all(is_allowed),
            "the bucket and prefix may contain only letters, digits and `-._/`"
        );
        let prefix = Path::parse(prefix)?;
        // This fails only if a provider is already installed.
        #[expect(deprecated, reason = "the post-quantum provider needs cmake to build")]
        let _ = rustls::crypto::ring::default_provider().install_default();
        // Clients retry too, so report an outage early.
        let retry = RetryConfig {
            max_retries: 3,
            retry_timeout: Duration::from_secs(10),
            ..RetryConfig::default()
        };
        let client =
            AmazonS3Builder::from_env().with_bucket_name(name).with_retry(retry).build()?;
        Ok(Bucket { client: Arc::new(client), prefix })
    }
}

fn size(text: &str) -> Result<Bytes, &'static str> {
    Bytes::parse(text, Bytes::from_mib(1)).map_err(|_| "expected a size such as 512M or 200G")
}

fn interval(text: &str) -> Result<Duration, String> {
    let time = Millis::parse(text, Millis::from_secs(1)).map_err(|error| error.to_string())?;
    match (Millis(10)..=Millis::from_hours(24 * 365)).contains(&time) {
        true => Ok(time.to_duration()),
        false => Err(String::from("expected a time from 10ms to 365d")),
    }
}

//! Explains a failed download, and decides who is at fault.

use std::io;

use super::{client::is_store_failure, plan::Plan};
use drigs_client::blob;

/// A failed download, classified by who is at fault, with a message for the user. Only a failure that is the job's own fault counts
/// against its retry limit.
pub enum Failure {
    Job(String),
    /// The cluster's file store has failed, or a file system has timed out.
    Cluster(String),
    /// The job's data does not fit on this worker's disk. Other jobs can still start here.
    NoRoom(String),
    Worker(String),
}

pub fn classify(error: &anyhow::Error) -> Failure {
    let message = error.chain().take(2).map(ToString::to_string).collect::<Vec<_>>().join(": ");
    let machine_errors =
        [libc::EIO, libc::EAGAIN, libc::ENOMEM, libc::ENFILE, libc::EMFILE, libc::ESTALE];
    match error.downcast_ref() {
        Some(blob::Error::Io { source, .. }) if is_disk_full(source) => Failure::NoRoom(message),
        Some(blob::Error::Io { source, .. })
            if source.raw_os_error().is_some_and(|it| machine_errors.contains(&it)) =>
        {
            Failure::Worker(message)
        }
        Some(error) if is_store_failure(error) => Failure::Cluster(message),
        None if error.is::<tokio::time::error::Elapsed>() => Failure::Cluster(message),
        None if error.is::<io::Error>() => Failure::Worker(message),
        Some(_) | None => Failure::Job(message),
    }
}

/// Whether a full disk has caused `error`.
pub fn lacks_room(error: &anyhow::Error) -> bool {
    match error.downcast_ref() {
        Some(blob::Error::Io { source, .. }) => is_disk_full(source),
        Some(_) | None => error.downcast_ref().is_some_and(is_disk_full),
    }
}

/// If `error` says that the working directory is not writable, adds the job's Unix user and a suggested fix to it.
pub fn explain_denial(error: blob::Error, plan: &Plan) -> blob::Error {
    let denials = [io::ErrorKind::PermissionDenied, io::ErrorKind::ReadOnlyFilesystem];
    if !matches!(&error, blob::Error::Io { source, .. } if denials.contains(&source.kind())) {
        return error;
    }
    let user = plan.account.as_ref().map_or("the worker's own user", |it| it.name.as_str());
    blob::Error::Refused(format!(
        "{error}; the job runs as {user}: use --files to give the job its own working directory, or --chdir to choose a writable directory"
    ))
}

/// Whether `error` means that the disk is full. An exceeded user quota does not count.
fn is_disk_full(error: &io::Error) -> bool {
    error.kind() == io::ErrorKind::StorageFull
}

//! A Rust client written against release 36a32717. Frozen: do not edit.

use std::time::Duration;

use drigs::api::{
    Api, ApiError, BlobFilter, Consistency::Linearizable, ErrorKind, JobAction, LogRequest,
    SecretOwner, SecretValue, SubmitRequest, TargetRef, UpdateRequest, new_key,
    records::RecordFilter,
};
use drigs::model::{
    BlobKind, JobSpec, JobUpdate, Millis, Queue, TaskId, TaskState, Timestamp, UserName,
};
use drigs::rpc::client::{Client, ClientConfig};
use futures::TryStreamExt as _;

pub async fn run(controllers: &str, token: &str) -> Result<(), ApiError> {
    let client = Client::new(ClientConfig {
        controllers: controllers.split(',').map(str::to_owned).collect(),
        token: Some(token.to_owned()),
        deadline: Duration::from_secs(60),
    })?;
    let (user, secret, queue) = (UserName::from("ada"), "RUST_KEY", "rust-updates");
    let owner = SecretOwner { user: user.clone(), explicit: true };
    client.set_secret(owner.clone(), secret.into(), SecretValue(b"hunter2".to_vec())).await?;
    assert_eq!(client.secrets(owner.clone(), Linearizable).await?[0].name, secret);

    let command = ["sh", "-c", "echo ${#RUST_KEY} | tee length"].map(String::from).to_vec();
    let mut spec = JobSpec { name: "rust".into(), command, held: true, ..JobSpec::default() };
    spec.remote_mut().secrets.push(secret.into());
    spec.remote_mut().artifacts.push("length".into());
    let request = SubmitRequest {
        spec,
        user: user.clone(),
        key: new_key(),
        strict: false,
        dry_run: false,
        user_is_meant: true,
    };
    let job = client.submit(request).await?.job_id.unwrap();

    client.put_queue(queue.into(), Queue::default()).await?;
    let time_limit = Some(Millis(3_600_000));
    let update = JobUpdate { time_limit, queue: Some(queue.into()), ..JobUpdate::default() };
    client.update_job(UpdateRequest { job, update, by: user.clone(), key: new_key() }).await?;
    assert_eq!(client.delete_queue(queue.into()).await.unwrap_err().kind, ErrorKind::Conflict);
    client.act(TargetRef::Job(job), JobAction::Release, user).await?;
    while !client.wait(vec![job], Duration::from_secs(30)).await?.done {}

    let finished_since = Some(Timestamp(0));
    let filter =
        RecordFilter { ids: vec![job], finished_since, limit: 1, ..RecordFilter::default() };
    let record = client.records(filter, Linearizable).await?.jobs.remove(0);
    assert_eq!(record.spec.time_limit, time_limit);
    assert_eq!(record.tasks[0].status, TaskState::Completed);
    let output = client.logs(LogRequest::new(TaskId { job, index: 0 })).await?;
    assert_eq!(output.map_ok(|chunk| chunk.bytes).try_concat().await?, b"7\n");

    let artifacts = BlobFilter::new(job, BlobKind::Artifacts);
    assert_eq!(client.list_blobs(artifacts.clone(), Linearizable).await?.blobs.len(), 1);
    assert!(!client.storage_usage(Linearizable).await?.is_empty());
    client.delete_blobs(job, None).await?;
    assert!(client.list_blobs(artifacts, Linearizable).await?.blobs.is_empty());
    client.delete_secret(owner, secret.into()).await?;
    client.delete_queue(queue.into()).await
}

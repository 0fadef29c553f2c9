//! A Rust client written against release 3716d08. Frozen: do not edit.

use std::time::Duration;

use drigs::model::{JobSpec, Queue, TaskId, TaskState, UserName};
use drigs::rpc::api::{
    Api, ApiError, Consistency::Linearizable, ErrorKind, JobAction, JobFilter, LogRequest,
    SubmitRequest, TargetRef, TaskFilter, WorkerAction, new_key,
};
use drigs::rpc::client::{Client, ClientConfig};
use futures::TryStreamExt as _;

pub async fn run(controllers: &str, token: &str) -> Result<(), ApiError> {
    let client = Client::new(ClientConfig {
        controllers: controllers.split(',').map(str::to_owned).collect(),
        token: Some(token.to_owned()),
        deadline: Duration::from_secs(60),
    })?;
    let user = UserName::from("ada");
    let command = vec![String::from("echo"), String::from("hello")];
    let request = SubmitRequest {
        spec: JobSpec { name: String::from("rust"), command, held: true, ..JobSpec::default() },
        user: user.clone(),
        key: new_key(),
        strict: false,
        dry_run: false,
        user_is_meant: false,
    };
    let job = client.submit(request.clone()).await?.job_id.unwrap();
    assert_eq!(client.submit(request).await?.job_id, Some(job));
    let target = TargetRef::Job(job);
    assert_eq!(client.explain(target, Linearizable).await?.state, TaskState::Pending);
    for action in [JobAction::SetPriority(3), JobAction::Cancel, JobAction::Requeue] {
        client.act(target, action, user.clone()).await?;
    }
    while !client.wait(vec![job], Duration::from_secs(30)).await?.done {}
    let detail = client.job(job, Linearizable).await?;
    assert_eq!((detail.job.status, detail.spec.priority), (TaskState::Completed, 3));
    let refused = client.act(target, JobAction::Hold, user).await.unwrap_err();
    assert_eq!(refused.kind, ErrorKind::Conflict);

    let request = LogRequest {
        task: TaskId { job, index: 0 },
        attempt: None,
        node: 0,
        rank: None,
        follow: false,
        tail: None,
        from: 0,
        times: false,
    };
    let output = client.logs(request).await?.map_ok(|chunk| chunk.bytes).try_concat().await?;
    assert_eq!(output, b"hello\n");

    let filter = JobFilter { ids: vec![job], limit: 1, ..JobFilter::default() };
    assert_eq!(client.jobs(filter, Linearizable).await?.jobs[0].name, "rust");
    let filter = TaskFilter { job, index: None, states: Vec::new(), limit: 1, after: None };
    assert_eq!(client.tasks(filter, Linearizable).await?.tasks[0].attempt, 1);
    client.put_queue(String::from("rust"), Queue::default()).await?;
    assert!(client.queues(Linearizable).await?.iter().any(|queue| queue.name == "rust"));
    let worker = client.workers(Linearizable).await?.remove(0).name;
    client.act_on_worker(worker, WorkerAction::Resume).await?;
    assert!(client.cluster().await?.leader.is_some());
    Ok(())
}

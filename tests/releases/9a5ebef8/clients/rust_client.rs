//! A Rust client written against release 9a5ebef8. Frozen: do not edit.

use std::time::Duration;

use drigs::api::{
    Api, ApiError, Consistency::Linearizable, ErrorReason, JobAction, SecretOwner, SubmitRequest,
    TargetRef, UpdateRequest, new_key,
};
use drigs::model::{JobSpec, JobUpdate, UserName};
use drigs::rpc::client::{Client, ClientConfig};

pub async fn run(controllers: &str, token: &str) -> Result<(), ApiError> {
    assert!(drigs::long_version().contains("(feature level "));
    let client = Client::new(ClientConfig {
        controllers: controllers.split(',').map(str::to_owned).collect(),
        token: Some(token.to_owned()),
        deadline: Duration::from_secs(60),
    })?;
    let user = UserName::from("ada");
    let script = r#"echo '{"loss": 0.25}' >"$DRIGS_RESULTS_FILE""#;
    let command = ["sh", "-c", script].map(String::from).to_vec();
    let accepted = SubmitRequest {
        spec: JobSpec { name: "rust".into(), command, held: true, ..JobSpec::default() },
        user: user.clone(),
        key: new_key(),
        strict: false,
        dry_run: false,
        user_is_meant: true,
    };
    let mut infeasible = SubmitRequest { key: new_key(), strict: true, ..accepted.clone() };
    infeasible.spec.labels.insert("worker".into(), "missing".into());
    let mut outcomes = client.submit_batch(vec![accepted, infeasible]).await?;
    assert_eq!(outcomes.remove(1).unwrap_err().reason, Some(ErrorReason::Infeasible));
    let job = outcomes.remove(0)?.job_id.unwrap();

    let update = JobUpdate { name: Some("renamed".into()), ..JobUpdate::default() };
    client.update_job(UpdateRequest { job, update, by: user.clone(), key: new_key() }).await?;
    client.act(TargetRef::Job(job), JobAction::Release, user.clone()).await?;
    while !client.wait(vec![job], Duration::from_secs(30)).await?.done {}
    let detail = client.job(job, Linearizable).await?;
    assert_eq!(detail.job.name, "renamed");
    assert!(!detail.job.asleep);
    assert_eq!(detail.task_list[0].results.as_ref().unwrap().values["loss"], "0.25");

    let owner = SecretOwner { user, explicit: true };
    assert!(client.datasets(owner.clone(), Linearizable).await?.iter().all(|it| it.shared));
    client.delete_dataset(owner, "missing".into(), None).await
}

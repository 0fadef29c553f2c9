//! A Rust client written against release 9044bca7. Frozen: do not edit.

use std::time::Duration;

use drigs::api::results::CurveFilter;
use drigs::api::{Api, ApiError, Consistency::Linearizable, SubmitRequest, new_key};
use drigs::model::{JobSpec, TaskState, UserName};
use drigs::rpc::client::{Client, ClientConfig};

const TRAIN: &str = r#"printf '{"step": %s, "loss": %s}\n' 1 0.5 2 0.25 >>"$DRIGS_RESULTS_FILE""#;

pub async fn run(controllers: &str, token: &str) -> Result<(), ApiError> {
    let client = Client::new(ClientConfig {
        controllers: controllers.split(',').map(str::to_owned).collect(),
        token: Some(token.to_owned()),
        deadline: Duration::from_secs(60),
    })?;
    let command = ["sh", "-c", TRAIN].map(String::from).to_vec();
    let request = SubmitRequest {
        spec: JobSpec { name: "rust".into(), command, ..JobSpec::default() },
        user: UserName::from("ada"),
        key: new_key(),
        strict: false,
        dry_run: false,
        user_is_meant: false,
    };
    let job = client.submit(request).await?.job_id.unwrap();
    for _ in 0..1200 {
        if client.job(job, Linearizable).await?.job.status == TaskState::Completed {
            break;
        }
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    let task = client.job(job, Linearizable).await?.task_list.remove(0);
    assert_eq!(task.status, TaskState::Completed);
    assert_eq!(task.numbers()["loss"].as_f64(), Some(0.25));
    assert!(task.stage.is_none() && task.latest_end.is_none());

    let found = client.curves(CurveFilter { job, tasks: vec![0], key: None }).await?.remove(0);
    assert_eq!((found.task_id, found.error), (format!("{job}.0"), None));
    let loss = found.curves.iter().find(|curve| curve.name == "loss").unwrap();
    assert_eq!((loss.axis.as_str(), loss.thinned), ("step", false));
    assert_eq!(loss.steps, [1.0, 2.0]);
    assert_eq!(loss.values, [0.5, 0.25]);
    Ok(())
}

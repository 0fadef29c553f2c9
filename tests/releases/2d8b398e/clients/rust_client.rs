//! A Rust client written against release 2d8b398e. Frozen: do not edit.

use std::time::Duration;

use drigs::api::{
    Api, ApiError, Consistency::Linearizable, SecretOwner, SecretValue, SubmitRequest, new_key,
};
use drigs::model::{JobSpec, Removal, RuleChange, Setting, TaskState, UserName};
use drigs::rpc::client::{Client, ClientConfig};

pub async fn run(controllers: &str, token: &str) -> Result<(), ApiError> {
    let client = Client::new(ClientConfig {
        controllers: controllers.split(',').map(str::to_owned).collect(),
        token: Some(token.to_owned()),
        deadline: Duration::from_secs(60),
    })?;
    assert!(client.cluster().await?.spares.is_empty());
    for problem in client.status(Linearizable).await?.problems {
        assert!(!problem.kind.is_empty() && !problem.cause.is_empty());
    }

    let uuid = client.gpus(Linearizable).await?.remove(0).uuid;
    for reason in [Some(String::from("display")), None] {
        let withhold = Setting::WithholdGpu { gpu: uuid.clone(), reason: reason.clone() };
        client.change_rules(RuleChange::Set(withhold)).await?;
        let settings = client.rules(Linearizable).await?.settings;
        assert_eq!(settings.gpus.withheld.get(&uuid), reason.as_ref());
    }
    client.change_rules(RuleChange::Set(Setting::Protection(true))).await?;
    assert!(client.rules(Linearizable).await?.settings.protection);

    let (user, admin) = (UserName::from("rust-guest"), UserName::from("ada"));
    let owner = SecretOwner { user: user.clone(), explicit: true };
    client.set_secret(owner.clone(), "RUST_KEY".into(), SecretValue(b"hunter2".to_vec())).await?;
    let command = vec![String::from("true")];
    let request = SubmitRequest {
        spec: JobSpec { name: "rust".into(), command, held: true, ..JobSpec::default() },
        user: user.clone(),
        key: new_key(),
        strict: false,
        dry_run: false,
        user_is_meant: true,
    };
    let job = client.submit(request).await?.job_id.unwrap();
    assert!(client.cancel_jobs(admin.clone(), vec![job], admin.clone()).await?.is_empty());
    assert_eq!(client.cancel_jobs(user.clone(), vec![job], admin).await?, vec![job]);

    assert!(client.find_accounts(user.clone()).await?.is_empty());
    client.remove_user(user.clone()).await?;
    assert!(client.secrets(owner, Linearizable).await?.is_empty());
    let removed = client.job(job, Linearizable).await?.job;
    assert_eq!(removed.status, TaskState::Cancelled);
    assert_eq!(removed.user, Removal::former_name(&user));
    Ok(())
}

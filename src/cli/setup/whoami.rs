//! `drigs whoami`: shows as whom the cluster authenticates this client.

use serde::Serialize;

use crate::{Failure, Session};
use drigs_client::api::Consistency;
use drigs_client::rpc::discovery::{self, Identity};
use drigs_core::model::{Role, UserName};

/// The client's [`Identity`], and the user who owns the jobs that it submits.
#[derive(Serialize)]
pub struct Caller {
    pub user: Option<UserName>,
    pub role: Role,
    credential: String,
    pub job_owner: UserName,
}

impl Caller {
    /// Whether the caller is `owner` or an admin.
    pub fn may_act_as(&self, owner: &UserName) -> bool {
        self.role == Role::Admin || self.job_owner == *owner
    }
}

pub async fn run(session: &mut Session<'_>) -> Result<(), Failure> {
    let caller = fetch(session).await?;
    let Caller { user, role, credential, job_owner } = &caller;
    let user = user.as_ref().unwrap_or(job_owner);
    let mut text = format!("User        {user}\nRole        {role}\nCredential  {credential}\n");
    if user != job_owner {
        text += &format!("Submits as  {job_owner}; set `user` in the config file to change that\n");
    }
    session.screen.show(&caller, |_| text)
}

pub async fn fetch(session: &Session<'_>) -> Result<Caller, Failure> {
    // An API call learns the other controllers, and gives the usual errors for a bad address or token.
    session.api.rules(Consistency::Stale).await?;
    let Identity { user, role, credential } =
        discovery::identity(&session.client()?.dialer()).await?;
    // The controllers let an admin's client name the owner.
    let enforced = user.as_ref().filter(|_| role < Role::Admin);
    let job_owner = enforced.unwrap_or(&session.user).clone();
    Ok(Caller { user, role, credential, job_owner })
}

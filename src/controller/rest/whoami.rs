//! `GET /v1/whoami`: as whom the cluster authenticates a request.

use axum::{Json, extract::State, http::request::Parts};
use serde::Serialize;
use utoipa::ToSchema;

use super::{
    AppState, Problem,
    extract::{Caller, credential, peer},
};
use drigs_client::rpc::{admit::Credentials, discovery::Identity};

#[derive(Debug, Serialize, ToSchema)]
pub(super) struct Account {
    /// `null` for a caller with the rights of the cluster secret.
    user: Option<String>,
    /// `viewer`, `user` or `admin`.
    role: String,
    /// What authenticated the caller, for display.
    credential: String,
    /// The owner of the jobs that the caller submits without naming one.
    job_owner: String,
}

/// Get the caller's user and role.
#[utoipa::path(get, path = "/v1/whoami", tag = "cluster", responses((status = 200, body = Account), Problem))]
pub(super) async fn whoami(
    State(app): State<AppState>,
    _: Caller,
    request: Parts,
) -> Result<Json<Account>, Problem> {
    let token = credential(&request.headers).map(String::from);
    let Identity { user, role, credential } =
        app.entrance.identify(Credentials { token, peer: peer(&request) }).await?;
    let job_owner = user.clone().unwrap_or_else(|| app.entrance.default_user()).to_string();
    let (user, role) = (user.map(|it| it.to_string()), role.to_string());
    Ok(Json(Account { user, role, credential, job_owner }))
}

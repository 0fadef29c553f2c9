//! Routes that grant and revoke read access to a job.

use axum::{
    extract::{Path, rejection::PathRejection},
    http::StatusCode,
};

use super::{
    Problem,
    extract::{Caller, Target},
};
use drigs_client::api::{Api, TargetRef};
use drigs_core::model::UserName;

type Names = Result<Path<(String, String)>, PathRejection>;

/// Let a user read one of your jobs, and use it as an input. Its variables, secrets and submitted files stay private.
#[utoipa::path(put, path = "/v1/jobs/{id}/readers/{user}", tag = "jobs",
    params(("id" = String, Path, description = "Job ID or name"), ("user" = String, Path, description = "User name, or `*` for everyone")),
    responses((status = 204, description = "The user can read the job"), Problem))]
pub(super) async fn grant(
    Caller(api): Caller,
    Target(job): Target,
    names: Names,
) -> Result<StatusCode, Problem> {
    set(&*api, job, names, true).await
}

/// Revoke a user's read access to one of your jobs.
#[utoipa::path(delete, path = "/v1/jobs/{id}/readers/{user}", tag = "jobs",
    params(("id" = String, Path, description = "Job ID or name"), ("user" = String, Path, description = "User name, or `*` for everyone")),
    responses((status = 204, description = "The name is not among the job's readers"), Problem))]
pub(super) async fn revoke(
    Caller(api): Caller,
    Target(job): Target,
    names: Names,
) -> Result<StatusCode, Problem> {
    set(&*api, job, names, false).await
}

async fn set(
    api: &dyn Api,
    target: TargetRef,
    names: Names,
    allow: bool,
) -> Result<StatusCode, Problem> {
    let Path((_, user)) = names?;
    let TargetRef::Job(job) = target else {
        return Err(Problem::invalid(format!("{target} is a task; only a whole job has readers")));
    };
    api.set_reader(job, UserName::new(user), allow).await?;
    Ok(StatusCode::NO_CONTENT)
}

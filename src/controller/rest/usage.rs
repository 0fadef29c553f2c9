//! Routes for GPU and CPU accounting.

use axum::Json;
use serde::Deserialize;
use serde_json::Value;
use utoipa::IntoParams;

use super::{
    Problem,
    extract::{Caller, Params, page_size, parse_time},
};
use drigs_client::api::{Consistency, UsageFilter, json, metrics::JobUsageFilter};
use drigs_core::model::UsageBy;

#[derive(Debug, Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
pub(super) struct UsageQuery {
    /// Group by user, queue, job name or job. The rows of jobs have their peak memory, CPU time, peak VRAM and GPU utilization.
    #[param(pattern = "^(user|queue|name|job)$", default = "user")]
    by: Option<String>,
    /// Start of the period: a duration ago (`7d`), a UTC date (`2026-01-31`) or a timestamp. Defaults to `30d`.
    #[param(pattern = "^[0-9]{1,3}[mhd]$", example = "7d")]
    since: Option<String>,
    /// End of the period, in the same formats as `since`. Defaults to now.
    #[param(pattern = "^[0-9]{1,3}[mhd]$", example = "1d")]
    until: Option<String>,
    /// Filter by user.
    user: Option<String>,
    /// Maximum number of rows, highest usage first.
    #[param(minimum = 1, maximum = 10_000, default = 100)]
    limit: Option<u32>,
}

const DEFAULT_SINCE: &str = "30d";

/// Report CPU and GPU usage in hours: time allocated, time actually used (where measured), time wasted, and time spent waiting.
#[utoipa::path(get, path = "/v1/usage", tag = "cluster", params(UsageQuery),
    responses((status = 200, body = Object), Problem))]
pub(super) async fn usage(
    Caller(api): Caller,
    Params(query): Params<UsageQuery>,
) -> Result<Json<Value>, Problem> {
    let limit = page_size(query.limit)?;
    let since = parse_time("since", query.since.as_deref().unwrap_or(DEFAULT_SINCE))?;
    let until = query.until.as_deref().map(|text| parse_time("until", text)).transpose()?;
    let by = match query.by.as_deref().unwrap_or("user") {
        "user" => UsageBy::User,
        "queue" => UsageBy::Queue,
        "name" => UsageBy::Name,
        "job" => {
            let filter = JobUsageFilter { since, until, user: query.user, limit };
            let report = api.job_usage(filter, Consistency::Linearizable).await?;
            return Ok(Json(json::to_value(&report)));
        }
        other => {
            return Err(Problem::invalid(format!(
                "cannot group usage by `{other}`; set `by` to user, queue, name or job"
            )));
        }
    };
    let filter = UsageFilter { since, until, by, user: query.user, limit };
    let report = api.usage(filter, Consistency::Linearizable).await?;
    Ok(Json(json::to_value(&report)))
}

/// Get the fair-share standings: the rank, weight and recent usage of each queue, and of each user in it.
#[utoipa::path(get, path = "/v1/share", tag = "cluster", responses((status = 200, body = Object), Problem))]
pub(super) async fn share(Caller(api): Caller) -> Result<Json<Value>, Problem> {
    Ok(Json(json::to_value(&api.shares(Consistency::Linearizable).await?)))
}

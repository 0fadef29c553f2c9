//! `GET /v1/jobs/{id}/metrics`: the resource usage of a job's attempts.

use axum::Json;
use serde::Deserialize;
use serde_json::Value;
use utoipa::IntoParams;

use super::{
    Problem,
    extract::{Caller, Params, Target},
};
use drigs_client::api::{
    Consistency, json,
    metrics::{MAX_ATTEMPTS, MetricsFilter},
};

#[derive(Debug, Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
pub(super) struct MetricsQuery {
    /// Return only attempts with this number.
    #[param(value_type = Option<u64>, maximum = 4_294_967_295_u64)]
    attempt: Option<u32>,
    /// Include up to 120 measurements over time for each attempt.
    #[param(default = false)]
    series: Option<bool>,
    /// Maximum number of rows. An attempt has one row for each of its nodes.
    #[param(minimum = 1, maximum = 1000, default = 100)]
    limit: Option<u32>,
}

/// Get the peak memory, CPU time, peak VRAM and GPU utilization of a job's running and finished attempts.
#[utoipa::path(get, path = "/v1/jobs/{id}/metrics", tag = "jobs",
    params(("id" = String, Path, description = "Job or task ID, such as 12 or 12.3"), MetricsQuery),
    responses((status = 200, body = Object), Problem))]
pub(super) async fn metrics(
    Caller(api): Caller,
    Target(target): Target,
    Params(query): Params<MetricsQuery>,
) -> Result<Json<Value>, Problem> {
    let limit = query.limit.unwrap_or(100);
    if !(1..=MAX_ATTEMPTS).contains(&limit) {
        return Err(Problem::invalid(format!(
            "limit {limit} is out of range: 1 to {MAX_ATTEMPTS}"
        )));
    }
    let (job, index, series) = (target.job(), target.index(), query.series.unwrap_or(false));
    let filter = MetricsFilter { job, index, attempt: query.attempt, series, limit };
    Ok(Json(json::to_value(&api.metrics(filter, Consistency::Linearizable).await?)))
}

//! `GET /v1/utilization`: the cluster's load over time.

use axum::Json;
use serde::Deserialize;
use serde_json::Value;
use utoipa::{IntoParams, ToSchema};

use super::{
    Problem,
    extract::{Caller, Params, parse_time},
    responses::now,
};
use drigs_client::api::{Consistency, UtilizationFilter, json};
use drigs_core::model::Millis;

#[derive(Debug, Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
pub(super) struct UtilizationQuery {
    /// Start of the period: a duration ago (`7d`), a UTC date (`2026-01-31`) or a timestamp. Defaults to `24h`.
    #[param(pattern = "^[1-9][0-9]{0,2}[mhd]$", example = "7d")]
    since: Option<String>,
    /// End of the period, in the same formats as `since`. Defaults to now.
    #[param(pattern = "^[0-9]{1,3}[mhd]$", example = "1d")]
    until: Option<String>,
    /// The interval that each point averages: whole minutes, up to `30d`. The period may have 10,000 steps. By default it has at
    /// most 720.
    #[param(pattern = "^[1-9][0-9]{0,2}[mh]$", example = "1h")]
    step: Option<String>,
}

/// The cluster's load over time.
#[derive(Debug, ToSchema)]
#[expect(dead_code, reason = "only the OpenAPI schema of `UtilizationReport`")]
pub(super) struct Utilization {
    #[schema(format = DateTime)]
    since_at: String,
    #[schema(format = DateTime)]
    until_at: String,
    step_seconds: u64,
    /// The intervals that have samples, oldest first. There are no samples while the cluster has no leader.
    points: Vec<UtilizationPoint>,
    /// Controllers whose history could not be read. Intervals that only they recorded are missing.
    unreachable: Vec<u64>,
}

/// Averages over one interval.
#[derive(Debug, ToSchema)]
#[expect(dead_code, reason = "only the OpenAPI schema of `model::UtilizationPoint`")]
pub(super) struct UtilizationPoint {
    /// The start of the interval.
    #[schema(format = DateTime)]
    at: String,
    /// GPUs of reachable workers.
    gpus: f64,
    gpus_allocated: f64,
    /// Utilization of all GPUs whose driver reports it, allocated or not; `null` if there is none.
    gpu_utilization_percent: Option<f64>,
    /// Queued tasks, without held and blocked ones.
    tasks_waiting: f64,
}

const DEFAULT_SINCE: &str = "24h";
const DEFAULT_STEPS: u64 = 720;

/// Show allocated GPUs, GPU utilization and waiting tasks over time, for up to 30 days.
#[utoipa::path(get, path = "/v1/utilization", tag = "cluster", params(UtilizationQuery),
    responses((status = 200, body = Utilization), Problem))]
pub(super) async fn history(
    Caller(api): Caller,
    Params(query): Params<UtilizationQuery>,
) -> Result<Json<Value>, Problem> {
    let since = parse_time("since", query.since.as_deref().unwrap_or(DEFAULT_SINCE))?;
    let until = query.until.as_deref().map(|text| parse_time("until", text)).transpose()?;
    let step = match query.step.as_deref() {
        Some(text) => Millis::parse(text, Millis::from_secs(60))
            .map_err(|error| Problem::invalid(format!("step: {error}")))?,
        None => {
            UtilizationFilter::default_step(until.unwrap_or_else(now).since(since), DEFAULT_STEPS)
        }
    };
    let filter = UtilizationFilter { since, until, step };
    Ok(Json(json::to_value(&api.utilization(filter, Consistency::Linearizable).await?)))
}

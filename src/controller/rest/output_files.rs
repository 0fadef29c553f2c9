//! Says where the output files of a job are.

use axum::Json;
use serde::Deserialize;
use serde_json::Value;
use utoipa::IntoParams;

use super::{
    Problem,
    extract::{Caller, Params, Target, page_size},
};
use drigs_client::api::{
    json,
    output_files::{OutputFilter, OutputReport},
};

#[derive(Debug, Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
pub(super) struct OutputQuery {
    /// How many files to name. Default: none.
    #[param(minimum = 1, maximum = 10_000)]
    limit: Option<u32>,
}

/// Say where the files are that a job has written in a working directory that DRIGS made, and until when they are kept.
#[utoipa::path(get, path = "/v1/jobs/{id}/output-files", tag = "jobs", operation_id = "list_output_files",
    params(("id" = String, Path, description = "Job ID, task ID or name, such as 12, 12.3 or train"), OutputQuery),
    responses((status = 200, body = OutputReport), Problem))]
pub(super) async fn list(
    Caller(api): Caller,
    Target(target): Target,
    Params(OutputQuery { limit }): Params<OutputQuery>,
) -> Result<Json<Value>, Problem> {
    let max_files = if limit.is_some() { page_size(limit)? } else { 0 };
    let (job, task) = (target.job(), target.index());
    let report =
        api.output_files(OutputFilter { job, task, max_files, ..OutputFilter::default() }).await?;
    Ok(Json(json::to_value(&report)))
}

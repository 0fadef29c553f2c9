//! `GET /v1/jobs/{id}/curves`: the curves of a job's tasks.

use axum::{
    Json,
    response::{IntoResponse as _, Response},
};
use serde::Deserialize;
use utoipa::IntoParams;

use super::{
    Problem,
    extract::{Caller, Params, Target},
};
use drigs_client::api::{
    Consistency, TaskFilter,
    results::{CurveFilter, MAX_TASKS},
};

#[derive(Debug, Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
pub(super) struct CurvesQuery {
    /// Return the points of only the curves with this name. The others are listed without points.
    key: Option<String>,
    /// Return only the tasks with these comma-separated indices, at most 32.
    #[param(pattern = "^[0-9]{1,9}(,[0-9]{1,9}){0,31}$")]
    tasks: Option<String>,
    /// Return only tasks with an index above this one.
    #[param(value_type = Option<u64>, maximum = 4_294_967_295_u64)]
    cursor: Option<u32>,
}

/// Get the curves that the lines in the results files of a job's tasks form, for up to 32 tasks in a page.
#[utoipa::path(get, path = "/v1/jobs/{id}/curves", tag = "jobs",
    params(("id" = String, Path, description = "Job or task ID, such as 12 or 12.3"), CurvesQuery),
    responses((status = 200, body = [Object], headers(
        ("X-Next-Cursor" = String, description = "Value of the `cursor` query parameter that fetches the next page; absent on the last page"),
    )), Problem))]
pub(super) async fn curves(
    Caller(api): Caller,
    Target(target): Target,
    Params(CurvesQuery { key, tasks, cursor }): Params<CurvesQuery>,
) -> Result<Response, Problem> {
    let job = target.job();
    let (mut tasks, next) = match (target.index(), tasks) {
        (Some(index), None) => (vec![index], None),
        (None, Some(text)) => (indices(&text)?, None),
        (Some(_), Some(_)) => {
            return Err(Problem::invalid(format!(
                "`tasks` selects tasks of a job, but {target} is a task; use /v1/jobs/{job}/curves"
            )));
        }
        (None, None) => {
            let limit = MAX_TASKS as u32;
            let filter = TaskFilter { job, index: None, states: vec![], limit, after: cursor };
            let page = api.tasks(filter, Consistency::Linearizable).await?;
            (page.tasks.iter().map(|it| it.index).collect(), page.next)
        }
    };
    tasks.retain(|index| Some(*index) > cursor);
    let mut response = Json(api.curves(CurveFilter { job, tasks, key }).await?).into_response();
    if let Some(next) = next {
        response.headers_mut().insert("x-next-cursor", next.into());
    }
    Ok(response)
}

fn indices(text: &str) -> Result<Vec<u32>, Problem> {
    let all: Option<Vec<u32>> = text.split(',').map(|it| it.parse().ok()).collect();
    all.filter(|it| it.len() <= MAX_TASKS).ok_or_else(|| {
        Problem::invalid(format!(
            "`tasks` must be a list of at most {MAX_TASKS} task indices, such as 0,3,7"
        ))
    })
}

//! The curves of a job's tasks, and comparisons of tasks.

use axum::{
    Json,
    response::{IntoResponse as _, Response},
};
use futures::TryStreamExt as _;
use serde::Deserialize;
use serde_json::{Value, json};
use utoipa::IntoParams;

use super::{
    Problem,
    extract::{Caller, Params, Target},
};
use drigs_client::api::{
    Api, Consistency, TargetRef, TaskFilter,
    results::{
        CurveFilter, MAX_TASKS,
        compare::{self, Goal, Mode, Row, View},
        groups,
    },
};
use drigs_core::model::TaskId;

/// Maximum number of tasks in a comparison.
const MAX_COMPARED: usize = 2000;

#[derive(Debug, Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
pub(super) struct CurvesQuery {
    /// Return the points of only the curves with this name or tag. The others are listed without points.
    key: Option<String>,
    /// Use this step, such as `epoch`, as the x-axis. A curve without it keeps its own.
    axis: Option<String>,
    /// Add the moving mean over this share of each curve's points.
    #[param(exclusive_minimum = 0, maximum = 1)]
    smooth: Option<f64>,
    /// Return only the tasks with these comma-separated indices, at most 32.
    #[param(pattern = "^[0-9]{1,9}(,[0-9]{1,9}){0,31}$")]
    tasks: Option<String>,
    /// Return only tasks with an index above this one.
    #[param(value_type = Option<u64>, maximum = 4_294_967_295_u64)]
    cursor: Option<u32>,
}

#[derive(Debug, Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
pub(super) struct ResultsQuery {
    /// Comma-separated job or task IDs.
    jobs: String,
    /// Sort by the lowest value of this curve.
    min: Option<String>,
    /// Sort by the highest value of this curve.
    max: Option<String>,
    /// Take this value from the curves where a task's last values lack it.
    column: Option<String>,
    /// Comma-separated parameters, results or `job`, by which to group the tasks.
    group_by: Option<String>,
}

#[derive(Debug, Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
pub(super) struct MeanCurvesQuery {
    /// Comma-separated job or task IDs.
    jobs: String,
    /// The curve's name or tag.
    key: String,
    /// Comma-separated parameters, results or `job`. Without it, all tasks form one group.
    group_by: Option<String>,
    /// Use this step, such as `epoch`, as the x-axis. A curve without it keeps its own.
    axis: Option<String>,
    /// Use each task's moving mean over this share of its points.
    #[param(exclusive_minimum = 0, maximum = 1)]
    smooth: Option<f64>,
}

/// Get the curves of a job's tasks, for up to 32 tasks in a page.
#[utoipa::path(get, path = "/v1/jobs/{id}/curves", tag = "jobs",
    params(("id" = String, Path, description = "Job or task ID, such as 12 or 12.3"), CurvesQuery),
    responses((status = 200, body = [Object], headers(
        ("X-Next-Cursor" = String, description = "Value of the `cursor` query parameter that fetches the next page; absent on the last page"),
    )), Problem))]
pub(super) async fn curves(
    Caller(api): Caller,
    Target(target): Target,
    Params(CurvesQuery { key, axis, smooth, tasks, cursor }): Params<CurvesQuery>,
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
    let (ids, view) = (
        Vec::from_iter(tasks.into_iter().map(|index| TaskId { job, index })),
        view(key, axis, smooth)?,
    );
    let found: Vec<_> = match ids.is_empty() {
        // The call also checks that the job exists, and may be read.
        true => api.curves(CurveFilter { job, ..CurveFilter::default() }).await?,
        false => compare::curves(&*api, &ids, &view).try_collect().await?,
    };
    let mut response = Json(found).into_response();
    if let Some(next) = next {
        response.headers_mut().insert("x-next-cursor", next.into());
    }
    Ok(response)
}

/// Compare the results of up to 2,000 tasks: their best values, and the mean and spread of groups.
#[utoipa::path(get, path = "/v1/results", tag = "jobs", params(ResultsQuery), responses((status = 200, body = Object), Problem))]
pub(super) async fn results(
    Caller(api): Caller,
    Params(query): Params<ResultsQuery>,
) -> Result<Json<Value>, Problem> {
    let goal = match (query.min, query.max) {
        (Some(_), Some(_)) => return Err(Problem::invalid("give `min` or `max`, but not both")),
        (Some(name), None) => Some(Goal { name, mode: Mode::Min }),
        (None, name) => name.map(|name| Goal { name, mode: Mode::Max }),
    };
    let (mut rows, mut warnings) = (rows(&*api, &query.jobs).await?, Vec::new());
    if let Some(name) = &query.column {
        compare::complete(&*api, &mut rows, name).await?;
    }
    if let Some(goal) = &goal {
        warnings = goal.rank(&*api, &mut rows).await?;
    }
    let groups = query
        .group_by
        .map(|it| groups::group(&rows, &names(&it), goal.map(|it| it.mode)))
        .transpose()?;
    let tasks = rows.into_iter().map(|Row { task, best, .. }| {
        let results = task.results.unwrap_or_default();
        let mut row = json!({
            "task_id": task.task_id, "status": task.status.to_string(), "parameters": task.parameters,
            "values": results.values, "error": results.error,
        });
        best.into_iter().for_each(|it| row["best"] = json!(it));
        row
    });
    Ok(Json(
        json!({ "tasks": Vec::from_iter(tasks), "groups": groups.unwrap_or_default(), "warnings": warnings }),
    ))
}

/// Get the mean and spread of one curve for each group of tasks.
#[utoipa::path(get, path = "/v1/curves", tag = "jobs", params(MeanCurvesQuery), responses((status = 200, body = Object), Problem))]
pub(super) async fn mean_curves(
    Caller(api): Caller,
    Params(query): Params<MeanCurvesQuery>,
) -> Result<Json<Value>, Problem> {
    let (view, rows) =
        (view(Some(query.key), query.axis, query.smooth)?, rows(&*api, &query.jobs).await?);
    let groups = groups::group(&rows, &names(&query.group_by.unwrap_or_default()), None)?;
    let (curves, warnings) = groups::mean_curves(&*api, &groups, &view).await?;
    Ok(Json(json!({ "groups": curves, "warnings": warnings })))
}

async fn rows(api: &dyn Api, jobs: &str) -> Result<Vec<Row>, Problem> {
    let targets: Option<Vec<TargetRef>> = jobs.split(',').map(|it| it.parse().ok()).collect();
    let targets = targets.filter(|it| it.len() <= MAX_COMPARED);
    let targets = targets.ok_or_else(|| {
        Problem::invalid("`jobs` must be a list of job or task IDs, such as 12,13.2")
    })?;
    Ok(compare::rows(api, &targets, Consistency::Linearizable, MAX_COMPARED).await?)
}

fn view(key: Option<String>, axis: Option<String>, smooth: Option<f64>) -> Result<View, Problem> {
    match smooth.is_none_or(|it| it > 0.0 && it <= 1.0) {
        true => Ok(View { key, axis, smooth, all_points: false }),
        false => Err(Problem::invalid("`smooth` must be above 0 and at most 1")),
    }
}

fn names(text: &str) -> Vec<String> {
    text.split(',').filter(|it| !it.is_empty()).map(String::from).collect()
}

fn indices(text: &str) -> Result<Vec<u32>, Problem> {
    let all: Option<Vec<u32>> = text.split(',').map(|it| it.parse().ok()).collect();
    all.filter(|it| it.len() <= MAX_TASKS).ok_or_else(|| {
        Problem::invalid(format!(
            "`tasks` must be a list of at most {MAX_TASKS} task indices, such as 0,3,7"
        ))
    })
}

//! Listings of jobs and tasks, which fetch each page when it is needed.

use futures::stream::{self, LocalBoxStream, StreamExt as _, TryStreamExt as _};

use drigs_client::api::{Api, ApiError, Consistency, JobFilter, JobView, TaskFilter, TaskView};

type Listing<'a, T> = LocalBoxStream<'a, Result<T, ApiError>>;

/// Lists jobs, newest first. The filter's limit is the size of a page.
pub fn jobs(api: &dyn Api, filter: JobFilter, consistency: Consistency) -> Listing<'_, JobView> {
    let pages = stream::try_unfold(Some(filter), move |filter| async move {
        let Some(filter) = filter else { return Ok::<_, ApiError>(None) };
        let page = api.jobs(filter.clone(), consistency).await?;
        let next = page.next.map(|id| JobFilter { before: Some(id), ..filter });
        Ok(Some((stream::iter(page.jobs).map(Ok), next)))
    });
    pages.try_flatten().boxed_local()
}

/// Lists tasks by index. The filter's limit is the size of a page.
pub fn tasks(api: &dyn Api, filter: TaskFilter, consistency: Consistency) -> Listing<'_, TaskView> {
    let pages = stream::try_unfold(Some(filter), move |filter| async move {
        let Some(filter) = filter else { return Ok::<_, ApiError>(None) };
        let page = api.tasks(filter.clone(), consistency).await?;
        let next = page.next.map(|index| TaskFilter { after: Some(index), ..filter });
        Ok(Some((stream::iter(page.tasks).map(Ok), next)))
    });
    pages.try_flatten().boxed_local()
}

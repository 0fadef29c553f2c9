//! Prints the output of all ranks or nodes of a task, with the rank or node number before each line.

use super::prefixed;
use crate::{Failure, Session};
use drigs_client::api::{
    LogRequest,
    output::{MAX_PARTS, Part, all_parts},
};

/// Prints the logs of a distributed task's ranks or nodes. They are interleaved while the task runs, and printed one after another
/// once it has finished. Returns the number of the attempt that they came from.
pub async fn show(
    request: LogRequest,
    part: Part,
    count: u32,
    session: &mut Session<'_>,
) -> Result<u32, Failure> {
    let Session { api, screen, .. } = session;
    let api = *api;
    if count > MAX_PARTS {
        let (task, name) = (request.task, part.name());
        screen.note(format!(
            "(showing the output of the first {MAX_PARTS} of {count} {name}s; `drigs logs {task} --{name} N` shows another one)"
        ));
    }
    prefixed::print(all_parts(api, &request, part, count), &request, screen).await
}
